/** The PCP login that `pgpool init` saves beside pgpool.conf. */
import { accessSync, constants, existsSync, readFileSync } from "node:fs";
import { dirname, join, resolve } from "node:path";
import { ConfigError } from "../../core/base/errors.ts";
import type { Environment } from "../../core/config/overrides.ts";
import type { Config } from "../../core/config/schema.ts";
import { defaultConfigDir } from "../cli/default_paths.ts";
import type { ConfigInput } from "../cli/load_config.ts";
import { type ConnectionValues, defaultServer, type PcpClientDeps, socketPath } from "./connect.ts";

export const LOCAL_LOGIN_NOTE = `Without -h, -p, -U, -W or $PCPPASSFILE, uses the login that "pgpool init" wrote to the current or the
default directory, or else reaches this user's pgpool that was started from URLs or in a container.
Neither applies if the default socket belongs to another server, or ~/.pcppass has a login for it.
`;

type LocalLogin = {
  readonly values: ConnectionValues & { readonly host: string; readonly port: string };
  readonly passfile: string | undefined;
};

/**
 * Adds the address and login from -f, or from the files of `pgpool init`. Options and PCPPASSFILE
 * take precedence. With `prefersInit`, the files also take precedence over the default socket.
 *
 * @throws ConfigError if the file named by -f is unreadable
 */
export async function withLocalLogin<V extends ConnectionValues>(
  values: V,
  deps: PcpClientDeps,
  { prefersInit = false } = {},
): Promise<{ readonly values: V; readonly deps: PcpClientDeps }> {
  const { PCPPASSFILE, PGPOOL_PARAMS_PORT } = deps.env;
  const named = values["config-file"];
  const isExplicit = values.host || values.port || values.username || PCPPASSFILE;
  const file = named ?? (isExplicit ? undefined : findInitConfig());
  if (file === undefined) return { values, deps };
  if (named === undefined && PGPOOL_PARAMS_PORT && (await deps.findPrivateLogin?.()))
    return { values, deps };
  const local = await localLogin(resolve(file));
  if (named === undefined && !prefersInit && keepsDefaults(values, deps, local))
    return { values, deps };
  const env = { ...deps.env, PCPPASSFILE: PCPPASSFILE || local.passfile };
  return { values: { ...local.values, ...values }, deps: { ...deps, env } };
}

/** Files in the current directory must not redirect a script's `pcp_stop_pgpool` to another server. */
function keepsDefaults(values: ConnectionValues, deps: PcpClientDeps, local: LocalLogin): boolean {
  if (values.password) return true;
  const { socket, hasLogin } = defaultServer(deps);
  const { host, port } = local.values;
  return hasLogin || (socket !== undefined && resolve(socketPath(host, port)) !== socket);
}

/**
 * In a directory that `pgpool init` wrote, `pcp` reaches that instance. Other commands must not
 * silently reach another, unless PGPOOL_PARAMS_PORT selects it.
 *
 * @throws ConfigError if the files are not those of the instance on `port`
 */
export async function requireSameInstance(port: number, env: Environment): Promise<void> {
  const { PGPOOL_PARAMS_PORT } = env;
  const file = PGPOOL_PARAMS_PORT ? undefined : findInitConfig();
  if (file === undefined) return;
  const configured = (await readConfig(file)).port;
  if (configured === port) return;
  throw new ConfigError(
    `"${file}" has port ${configured}, but the control socket is that of the pgpool on port ${port}`,
    { hint: `To reach the latter, set PGPOOL_PARAMS_PORT=${port} in the environment.` },
  );
}

/** False if PGPOOL_PARAMS_PORT selects another instance than that of the file. */
export async function isSelected(configFile: string): Promise<boolean> {
  const { PGPOOL_PARAMS_PORT } = process.env;
  if (!PGPOOL_PARAMS_PORT) return true;
  return (await readConfig(configFile, { overrides: [] })).port === Number(PGPOOL_PARAMS_PORT);
}

const passfileOf = (configFile: string): string => join(dirname(configFile), "pcppass");

function isReadable(path: string): boolean {
  try {
    accessSync(path, constants.R_OK);
    return true;
  } catch {
    return false;
  }
}

/**
 * The pgpool.conf of the current or the default directory, if `pgpool init` wrote a login there.
 * Another user's files are skipped, so that ~/.pcppass still applies.
 */
export const findInitConfig = (): string | undefined =>
  [".", defaultConfigDir()]
    .map((directory) => resolve(directory, "pgpool.conf"))
    .find((file) => isReadable(file) && isReadable(passfileOf(file)));

/** @throws ConfigError if `configFile` is unreadable */
export async function readConfig(configFile: string, input?: ConfigInput): Promise<Config> {
  // Loaded on demand, because most calls have explicit options and must start quickly.
  const { examineConfig } = await import("../../core/config/load.ts");
  const { configSource, unreadableFile } = await import("../cli/load_config.ts");
  const unreadable = unreadableFile(configFile);
  if (unreadable !== undefined) throw unreadable;
  return examineConfig(configSource(configFile, input)).config;
}

async function localLogin(configFile: string): Promise<LocalLogin> {
  const { pcp_socket_dir, pcp_port } = await readConfig(configFile);
  const address = { host: pcp_socket_dir[0] ?? "localhost", port: String(pcp_port) };
  const passfile = passfileOf(configFile);
  if (!existsSync(passfile)) return { values: address, passfile: undefined };
  const [, , username] = readFileSync(passfile, "utf8").split(":");
  return { values: { ...address, ...(username && { username }) }, passfile };
}
