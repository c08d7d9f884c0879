/** Selects what `pgpool doctor` examines: connection URLs, a running pgpool, or a configuration file. */
import { ConfigError } from "../../core/base/errors.ts";
import { examineConfig } from "../../core/config/load.ts";
import { parseOverrides } from "../../core/config/overrides.ts";
import { isUsed } from "../../core/config/schema.ts";
import { configuredAuthFile, locateAuthFile } from "../cli/auth_files.ts";
import { callControl, listLocalServers, onlyServer } from "../cli/control_socket.ts";
import { defaultKeyFile } from "../cli/default_paths.ts";
import {
  type ConfigLocation,
  type ConfigOptions,
  configSource,
  locateConfig,
} from "../cli/load_config.ts";
import type { Invocation } from "../cli/options.ts";
import { requireSameInstance } from "../pcp/local_login.ts";
import { readUrlFile } from "../server/auth/url_file.ts";
import type { Description } from "../server/control_service.ts";
import type { ServerFiles } from "./check.ts";
import { findInstance, type Instance } from "./doctor_running.ts";
import { isUnconfigured, withInitConfig } from "./implied_server.ts";
import { readUrlSetup, testLogins } from "./url_setup.ts";

export type Target = { readonly files: ServerFiles & ConfigLocation; readonly instance: Instance };
type Options = ConfigOptions & { readonly "url-file"?: string; readonly endpoints?: true };

export async function findTarget(
  given: Options,
  operands: readonly string[],
  call: Invocation,
): Promise<Target> {
  const urlFile = given["url-file"];
  const urls = [...(urlFile === undefined ? [] : readUrlFile(urlFile)), ...operands];
  if (urls.length > 0) return await urlTarget(given, urls, call);
  const options = await withInitConfig(given);
  const location = locateConfig(options);
  const instance = findInstance(location);
  const fromFile = targetOf(location, instance);
  if (options["config-file"] !== undefined) return fromFile;
  const servers = await listLocalServers(process.env, options.set).catch((error: unknown) => {
    if (isUnconfigured(location)) throw error;
    return []; // the test login reports a pgpool that does not respond
  });
  const pid = instance.kind === "running" ? instance.state?.pid : undefined;
  // An unrelated pgpool must not hide the problems of the default configuration.
  const server =
    servers.find((each) => each.pid === pid) ??
    (isUnconfigured(location) ? onlyServer(servers) : undefined);
  if (server === undefined) return fromFile;
  if (server.pid !== pid && !options.set?.some((each) => each.startsWith("port=")))
    await requireSameInstance(server.port, process.env);
  const running = await describe(server.path);
  const { configFile, input } = running.location;
  const overrides = [...input.overrides, ...parseOverrides({}, options.set ?? [])];
  return targetOf({ configFile, input: { ...input, overrides } }, instanceOf(running));
}

const describe = (path: string) => callControl<Description>(path, { kind: "describe" });
const examine = ({ configFile, input }: ConfigLocation) =>
  examineConfig(configSource(configFile, input));

const instanceOf = ({ state }: Description): Instance => ({
  kind: "running",
  state,
  hasControlSocket: true,
});

function targetOf(location: ConfigLocation, instance: Instance): Target {
  const running = instance.kind === "running" ? instance.state?.files : undefined;
  const usesBuiltInHba = running
    ? running.builtInHba !== undefined
    : location.input.urlSetup !== undefined && !configuredAuthFile("hba_file", location);
  const files = {
    ...location,
    hbaFile: usesBuiltInHba
      ? undefined
      : (running?.hbaFile ?? locateAuthFile("hba_file", location)),
    pcpFile: running?.pcpFile ?? locateAuthFile("pcp_file", location),
    keyFile: running?.keyFile ?? defaultKeyFile(),
  };
  return { files, instance };
}

/** The configuration of `pgpool serve URL`, and the running pgpool that has the same servers. */
async function urlTarget(
  options: Options,
  urls: readonly string[],
  call: Invocation,
): Promise<Target> {
  const hasEndpoints = options.endpoints === true;
  const setup = readUrlSetup(urls, options.set ?? [], call, { hasEndpoints });
  const location = locateConfig(options, setup);
  const alone = targetOf(location, { kind: "none" });
  if (!hasEndpoints && (await areEndpoints(alone, call)))
    return await urlTarget({ ...options, endpoints: true }, urls, call);
  const described = (await listLocalServers(process.env, options.set)).map(async (server) => ({
    ...server,
    ...(await describe(server.path)),
  }));
  const running = onlyServer(
    (await Promise.all(described)).filter(
      (each) => serversOf(each.location) === serversOf(location),
    ),
  );
  return running === undefined ? alone : targetOf(location, instanceOf(running));
}

const serversOf = (location: ConfigLocation): string =>
  examine(location)
    .config.backends.filter(isUsed)
    .map(({ hostname, port }) => `${hostname}:${port}`)
    .join();

async function areEndpoints({ files }: Target, call: Invocation): Promise<boolean> {
  const { config } = examine(files);
  if (config.backends.filter(isUsed).length !== 2) return false;
  try {
    return (await testLogins(config, files, { ...call, err() {} })).foundEndpoints;
  } catch (error) {
    if (error instanceof ConfigError) return false; // the checks report it
    throw error;
  }
}
