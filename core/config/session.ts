/** PGPOOL SET and RESET. Each change creates a new Config for the session. */

import { ConfigError, PgpoolError } from "../base/errors.ts";
import type { ParamDef, Value } from "./parameters/param.ts";
import { type ParamName, paramNames, params } from "./parameters/params.ts";
import type { Config } from "./schema.ts";
import { targetOf } from "./settings.ts";
import { parseValue } from "./value.ts";

/** The parameter cannot be set or the value is invalid. ERROR XX000; the session continues. */
export class SettingRefused extends PgpoolError {}

/** @throws SettingRefused */
export function setParameter(config: Config, name: string, text: string): Config {
  const { name: paramName, row } = findSessionParam(name);
  return withValue(config, paramName, withSessionError(() => parseValue(name, row, text)).value);
}

/**
 * Restores the value from `base`, the configuration without session overrides. Pgpool-II instead
 * restores the startup value, even after a reload.
 *
 * @throws SettingRefused
 */
export function resetParameter(config: Config, base: Config, name: string): Config {
  const { name: paramName } = findSessionParam(name);
  return withValue(config, paramName, base[paramName]);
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

function findSessionParam(name: string): { readonly name: SessionName; readonly row: ParamDef } {
  const target = withSessionError(() => targetOf(name));
  if (target === undefined) {
    throw new SettingRefused(`unrecognized configuration parameter "${name}"`);
  }
  const paramName = sessionNames.find((candidate) => candidate === target.name);
  if (paramName === undefined) {
    throw new SettingRefused(`invalid Context, value for parameter "${name}" cannot be changed`);
  }
  return { name: paramName, row: target.row };
}

/** Converts a ConfigError to a non-fatal error. */
export function withSessionError<T>(read: () => T): T {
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
