/** Discovers the cluster's servers from Patroni or DNS. */
import { lookup, Resolver } from "node:dns/promises";
import { isIP } from "node:net";
import type { Config } from "../../../core/config/schema.ts";
import { parsePatroniCluster, type Topology } from "../../../core/failover/servers/patroni.ts";

/** Rejects if there is no valid response. */
export type TopologySource = (signal: AbortSignal) => Promise<Topology>;

/** Contents of the `patroni_*` certificate files; undefined where unset. */
export type PatroniTls = {
  readonly ca: string | undefined;
  readonly cert: string | undefined;
  readonly key: string | undefined;
};

/** On timeout the next endpoint is tried. */
const ENDPOINT_TIMEOUT_MS = 1500;

/** Tries the last successful endpoint first. */
export function patroniSource(config: () => Config, tls: () => PatroniTls): TopologySource {
  let preferred = "";
  return async (signal) => {
    const { patroni_endpoints: endpoints } = config();
    const failures: string[] = [];
    for (const endpoint of endpoints.toSorted((one) => (one === preferred ? -1 : 0))) {
      try {
        const topology = await queryPatroni(endpoint, config(), tls(), signal);
        if (topology.members.length === 0) throw new Error("the server list is empty");
        preferred = endpoint;
        return topology;
      } catch (error) {
        failures.push(`${endpoint}: ${error instanceof Error ? error.message : String(error)}`);
      }
    }
    throw new Error(failures.join("; "));
  };
}

async function queryPatroni(
  endpoint: string,
  { patroni_user: user, patroni_password: password }: Config,
  tls: PatroniTls,
  signal: AbortSignal,
): Promise<Topology> {
  const headers = new Headers();
  if (user !== "") {
    headers.set("authorization", `Basic ${Buffer.from(`${user}:${password}`).toString("base64")}`);
  }
  const response = await fetch(clusterUrl(endpoint), {
    headers,
    proxy: false, // http_proxy must not receive cluster traffic or credentials
    redirect: "error",
    signal: AbortSignal.any([signal, AbortSignal.timeout(ENDPOINT_TIMEOUT_MS)]),
    tls: { ...tls },
  });
  if (!response.ok) throw new Error(`HTTP status ${response.status} ${response.statusText}`);
  return parsePatroniCluster(await response.text());
}

/** Keeps a reverse proxy's path prefix, but not a route of Patroni itself, as in a member's `api_url`. */
function clusterUrl(endpoint: string): URL {
  const url = new URL(endpoint);
  url.pathname = url.pathname.replace(/\/(patroni|cluster)$|\/*$/, "/cluster");
  return url;
}

/** Each address of the DNS name is a server, whose name is the address. */
export function dnsSource(config: () => Config): TopologySource {
  return async () => {
    const { dns_name: name, dns_port: port, dns_server: server } = config();
    const hosts =
      server === "" ? await resolveWithSystem(name) : await resolveWithServer(server, name);
    return { members: [...new Set(hosts)].map((host) => ({ name: host, host, port })) };
  };
}

async function resolveWithSystem(name: string): Promise<readonly string[]> {
  const found = await lookup(name, { all: true });
  return found.map(({ address }) => address);
}

/** Rejects when there is no address at all. */
async function resolveWithServer(server: string, name: string): Promise<readonly string[]> {
  if (isIP(name) !== 0) return [name];
  const resolver = new Resolver({ timeout: ENDPOINT_TIMEOUT_MS, tries: 2 });
  resolver.setServers([server]);
  const results = await Promise.allSettled([resolver.resolve4(name), resolver.resolve6(name)]);
  const hosts = results.flatMap((each) => (each.status === "fulfilled" ? each.value : []));
  const failed = results.find((each) => each.status === "rejected");
  if (hosts.length === 0 && failed !== undefined) throw failed.reason;
  return hosts;
}
