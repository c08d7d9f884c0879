/** PGPOOL SET and RESET. Each change creates a new Config for the session. */

import { ConfigError, PgpoolError } from "../base/errors.ts";
import { logRank } from "../log/log.ts";
import type { ParamDef, Value } from "./parameters/param.ts";
import { type ParamName, paramNames, params } from "./parameters/params.ts";
import type { Config } from "./schema.ts";
import { targetOf } from "./settings.ts";
import { parseValue } from "./value.ts";

/** The parameter cannot be set or the value is invalid. The session continues. */
export class SettingRefused extends PgpoolError {}

class SettingDenied extends SettingRefused {
  override readonly sqlstate = "42501";
}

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

/**
 * For users other than superusers, who may not log less or idle longer than `base` allows.
 *
 * @throws SettingRefused
 */
export function refuseRelaxing(config: Config, base: Config, name: string): void {
  const { name: paramName } = findSessionParam(name);
  if (!isRelaxed(paramName, config, base)) return;
  throw new SettingDenied(`permission denied to set parameter "${paramName}"`, {
    detail: "Only superusers can log less or allow a longer idle time than the configuration does.",
  });
}

/** Reapplies the session's overrides after a reload, except those that would relax a changed value. */
export function rebase(config: Config, base: Config, reloaded: Config): Config {
  const isKept = (name: SessionName) =>
    config[name] !== base[name] &&
    (reloaded[name] === base[name] || !isRelaxed(name, config, reloaded));
  return sessionNames
    .filter(isKept)
    .reduce((result, name) => withValue(result, name, config[name]), reloaded);
}

type SessionName = {
  [N in ParamName]: (typeof params)[N] extends { readonly context: "session" } ? N : never;
}[ParamName];

const sessionNames = paramNames.filter(
  (name): name is SessionName => params[name].context === "session",
);

/** A higher number logs more or disconnects sooner. Undefined if the choice is the client's. */
const STRICTNESS: Record<SessionName, ((config: Config) => number) | undefined> = {
  log_statement: (config) => Number(config.log_statement),
  log_per_node_statement: (config) => Number(config.log_per_node_statement),
  log_client_messages: (config) => Number(config.log_client_messages),
  log_backend_messages: (config) =>
    params.log_backend_messages.values.indexOf(config.log_backend_messages),
  log_error_verbosity: (config) => Number(config.log_error_verbosity !== "terse"),
  log_min_messages: (config) => -logRank(config.log_min_messages),
  client_idle_limit: (config) => -(config.client_idle_limit || Infinity),
  client_idle_limit_in_recovery: (config) => -(config.client_idle_limit_in_recovery || Infinity),
  client_min_messages: undefined,
  notice_per_node_statement: undefined,
  allow_sql_comments: undefined,
  check_unlogged_table: undefined,
};

function isRelaxed(name: SessionName, config: Config, base: Config): boolean {
  const strictnessOf = STRICTNESS[name];
  return strictnessOf !== undefined && strictnessOf(config) < strictnessOf(base);
}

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
