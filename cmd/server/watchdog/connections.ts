/** The certificates of the watchdog and the connection to etcd. */

import { readFileSync } from "node:fs";
import { ConfigError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import type { ConfigMessage } from "../../../core/config/conf_file.ts";
import type { Config } from "../../../core/config/schema.ts";
import { actualConnectError, codeOf } from "../../../proxy/transport/connect_error.ts";
import { EtcdClient, type EtcdSettings } from "../../../watchdog/etcd/client.ts";
import type { StoreRequest } from "../../../watchdog/etcd/store.ts";
import type { WatchdogTls } from "../../../watchdog/network/links.ts";
import { requireValidTls, type TlsWatcher } from "../auth/tls_watcher.ts";

type FileParam = `wd_ssl_${"cert" | "key" | "ca_cert"}` | `wd_etcd_${"cert" | "key" | "ca_cert"}`;

/** @throws ConfigError naming the parameter at fault */
function readParamFile(config: Config, pathOf: (name: string) => string, name: FileParam): string {
  try {
    return readFileSync(pathOf(config[name]), "utf8");
  } catch (error) {
    const detail = error instanceof Error ? error.message : String(error);
    throw new ConfigError(`could not read ${name}`, { detail, cause: error });
  }
}

/** @throws ConfigError naming the parameter at fault */
export function tlsOf(config: Config, pathOf: (name: string) => string): WatchdogTls | undefined {
  if (!config.wd_ssl) return undefined;
  const read = (name: FileParam) => {
    if (config[name] === "") throw new ConfigError(`wd_ssl is on, and ${name} is not set`);
    return readParamFile(config, pathOf, name);
  };
  return { cert: read("wd_ssl_cert"), key: read("wd_ssl_key"), ca: read("wd_ssl_ca_cert") };
}

/** @throws ConfigError naming the parameter at fault */
export function etcdOf(config: Config, pathOf: (name: string) => string): EtcdSettings {
  const read = (name: FileParam) =>
    config[name] === "" ? undefined : readParamFile(config, pathOf, name);
  return {
    endpoints: config.wd_etcd_endpoints,
    prefix: config.wd_etcd_prefix,
    user: config.wd_etcd_user,
    password: config.wd_etcd_password,
    tls: {
      ca: read("wd_etcd_ca_cert"),
      cert: read("wd_etcd_cert"),
      key: read("wd_etcd_key"),
    },
  };
}

/** Like `etcdOf`, but `tls` always has the last valid files. */
export function watchedEtcdOf(config: Config, watcher: TlsWatcher, log: Log): EtcdSettings {
  const settings = { ...etcdOf(config, watcher.watch) };
  watcher.start(log, (pathOf) => {
    const { tls } = etcdOf(config, pathOf);
    if (tls !== undefined) settings.tls = requireValidTls("wd_etcd", tls);
  });
  return settings;
}

/** The condition never holds, so nothing is written. An etcd with a NOSPACE alarm still rejects it. */
const WRITE_PROBE: StoreRequest = {
  kind: "write",
  conditions: [{ key: "check", modified: -1 }],
  changes: [{ kind: "put", key: "check", value: "", lease: undefined }],
};

/** Tests each etcd endpoint, and reports an ERROR for each failure. */
export async function checkEtcd(settings: EtcdSettings): Promise<readonly ConfigMessage[]> {
  return await Promise.all(
    settings.endpoints.map(async (endpoint): Promise<ConfigMessage> => {
      const client = new EtcdClient({ ...settings, endpoints: [endpoint] });
      const response = await client.send(WRITE_PROBE);
      if (response.kind !== "failed")
        return { severity: "LOG", message: `connected to etcd at ${endpoint}` };
      const message = `could not query etcd at ${endpoint}`;
      return { severity: "ERROR", message, detail: response.why };
    }),
  );
}

/**
 * Whether the port is really closed. Bun also reports ECONNREFUSED for errors such as a missing
 * route.
 */
export async function provesAbsence(error: Error): Promise<boolean> {
  const { address: host = "127.0.0.1" } = error as { readonly address?: string };
  return codeOf(await actualConnectError(error, { kind: "tcp", host, port: 0 })) === "ECONNREFUSED";
}
