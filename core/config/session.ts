/** PGPOOL SET and RESET. Each change creates a new Config for the session. */

import { ConfigError, PgpoolError } from "../base/errors.ts";
import type { Row, Value } from "./parameters/param.ts";
import { type ParamName, paramNames, params } from "./parameters/params.ts";
import type { Config } from "./schema.ts";
import { targetOf } from "./settings.ts";
import { parseValue } from "./value.ts";

/** The parameter cannot be set or the value is invalid. ERROR XX000; the session continues. */
export class SettingRefused extends PgpoolError {}

/** @throws SettingRefused */
export function setParameter(config: Config, name: string, text: string): Config {
  const { name: known, row } = changeable(name);
  return withValue(config, known, refusing(() => parseValue(name, row, text)).value);
}

/**
 * Restores the value from `base`, the configuration without session overrides. Pgpool-II instead
 * restores the startup value, even after a reload.
 *
 * @throws SettingRefused
 */
export function resetParameter(config: Config, base: Config, name: string): Config {
  const { name: known } = changeable(name);
  return withValue(config, known, base[known]);
}

/** Reapplies the session's overrides after a reload. */
export function rebase(config: Config, base: Config, reloaded: Config): Config {
  return sessionNames.reduce(
    (result, name) =>
      config[name] === base[name] ? result : withValue(result, name, config[name]),
    reloaded,
  );
}

type SessionName = {
  [N in ParamName]: (typeof params)[N] extends { readonly context: "session" } ? N : never;
}[ParamName];

const sessionNames = paramNames.filter(
  (name): name is SessionName => params[name].context === "session",
);

function changeable(name: string): { readonly name: SessionName; readonly row: Row } {
  const target = refusing(() => targetOf(name));
  if (target === undefined) {
    throw new SettingRefused(`unrecognized configuration parameter "${name}"`);
  }
  const known = sessionNames.find((candidate) => candidate === target.name);
  if (known === undefined) {
    throw new SettingRefused(`invalid Context, value for parameter "${name}" cannot be changed`);
  }
  return { name: known, row: target.row };
}

/** Converts a ConfigError to a non-fatal error. */
export function refusing<T>(read: () => T): T {
  try {
    return read();
  } catch (error) {
    if (!(error instanceof ConfigError)) throw error;
    const { message, detail, hint } = error;
    throw new SettingRefused(message, { detail, hint });
  }
}

const withValue = (config: Config, name: SessionName, value: Value): Config => ({
  ...config,
  [name]: value,
});
