/** The PCP login that `pgpool init` saves beside pgpool.conf. */
import { accessSync, constants, existsSync, readFileSync } from "node:fs";
import { dirname, join, resolve } from "node:path";
import { defaultConfigDir } from "../cli/default_paths.ts";
import { type ConnectionValues, defaultServer, type PcpClientDeps, socketPath } from "./connect.ts";

export const LOCAL_LOGIN_NOTE = `Without -h, -p, -U, -W or $PCPPASSFILE, uses the login that "pgpool init" wrote to the current or the
default directory, unless the default socket belongs to another server or ~/.pcppass has its login.
Failing that, it reaches this user's pgpool that was started from URLs or in a container.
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
  const { PCPPASSFILE } = deps.env;
  const named = values["config-file"];
  const isExplicit = values.host || values.port || values.username || PCPPASSFILE;
  const file = named ?? (isExplicit ? undefined : findInitConfig());
  if (file === undefined) return { values, deps };
  const local = await localLogin(resolve(file));
  if (named === undefined && !prefersInit && keepsDefaults(values, deps, local))
    return { values, deps };
  const env = { ...deps.env, PCPPASSFILE: PCPPASSFILE || local.passfile };
  return { values: { ...local.values, ...values }, deps: { ...deps, env } };
}

/** Files in the current directory must not redirect a script's `pcp_stop_pgpool` to another server. */
function keepsDefaults(values: ConnectionValues, deps: PcpClientDeps, local: LocalLogin): boolean {
  if (values.password) return true;
  const server = defaultServer(deps);
  if (server === undefined) return false;
  const { host, port } = local.values;
  return server.hasLogin || resolve(socketPath(host, port)) !== server.socket;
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
const findInitConfig = (): string | undefined =>
  [".", defaultConfigDir()]
    .map((directory) => resolve(directory, "pgpool.conf"))
    .find((file) => isReadable(file) && isReadable(passfileOf(file)));

/** @throws ConfigError if `configFile` is unreadable */
async function localLogin(configFile: string): Promise<LocalLogin> {
  // Loaded on demand, because most calls have explicit options and must start quickly.
  const { examineConfig } = await import("../../core/config/load.ts");
  const { configSource, unreadableFile } = await import("../cli/load_config.ts");
  const unreadable = unreadableFile(configFile);
  if (unreadable !== undefined) throw unreadable;
  const { pcp_socket_dir, pcp_port } = examineConfig(configSource(configFile)).config;
  const address = { host: pcp_socket_dir[0] ?? "localhost", port: String(pcp_port) };
  const passfile = passfileOf(configFile);
  if (!existsSync(passfile)) return { values: address, passfile: undefined };
  const [, , username] = readFileSync(passfile, "utf8").split(":");
  return { values: { ...address, ...(username && { username }) }, passfile };
}
