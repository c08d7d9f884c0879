/** Discovers the cluster's servers from Patroni or DNS. */
import { lookup, Resolver } from "node:dns/promises";
import { isIP } from "node:net";
import { readPatroni, type Told } from "../../core/cluster/patroni.ts";
import type { Config } from "../../core/config/schema.ts";

/** Rejects if there is no valid response. */
export type Source = (signal: AbortSignal) => Promise<Told>;

/** Contents of the `patroni_*` certificate files; undefined where unset. */
export type PatroniTls = {
  readonly ca: string | undefined;
  readonly cert: string | undefined;
  readonly key: string | undefined;
};

/** On timeout the next endpoint is tried. */
const ENDPOINT_MS = 1500;

/** Tries the last successful endpoint first. */
export function patroniSource(config: () => Config, tls: () => PatroniTls): Source {
  let preferred = "";
  return async (signal) => {
    const { patroni_endpoints: endpoints } = config();
    const failures: string[] = [];
    for (const endpoint of endpoints.toSorted((one) => (one === preferred ? -1 : 0))) {
      try {
        const told = await askPatroni(endpoint, config(), tls(), signal);
        if (told.members.length === 0) throw new Error("it names no server");
        preferred = endpoint;
        return told;
      } catch (error) {
        failures.push(`${endpoint}: ${error instanceof Error ? error.message : String(error)}`);
      }
    }
    throw new Error(failures.join("; "));
  };
}

async function askPatroni(
  endpoint: string,
  { patroni_user: user, patroni_password: password }: Config,
  tls: PatroniTls,
  signal: AbortSignal,
): Promise<Told> {
  const headers = new Headers();
  if (user !== "") {
    headers.set("authorization", `Basic ${Buffer.from(`${user}:${password}`).toString("base64")}`);
  }
  const response = await fetch(clusterUrl(endpoint), {
    headers,
    proxy: false, // http_proxy must not receive cluster traffic or credentials
    redirect: "error",
    signal: AbortSignal.any([signal, AbortSignal.timeout(ENDPOINT_MS)]),
    tls: { ...tls },
  });
  if (!response.ok) throw new Error(`it answers ${response.status} ${response.statusText}`);
  return readPatroni(await response.text());
}

/** Keeps a reverse proxy's path prefix, but not a route of Patroni itself, as in a member's `api_url`. */
function clusterUrl(endpoint: string): URL {
  const url = new URL(endpoint);
  url.pathname = url.pathname.replace(/\/(patroni|cluster)$|\/*$/, "/cluster");
  return url;
}

/** Each address of the DNS name is a server, whose name is the address. */
export function dnsSource(config: () => Config): Source {
  return async () => {
    const { dns_name: name, dns_port: port, dns_server: server } = config();
    const hosts = server === "" ? await addressesHere(name) : await addressesAt(server, name);
    return { members: [...new Set(hosts)].map((host) => ({ name: host, host, port })) };
  };
}

async function addressesHere(name: string): Promise<readonly string[]> {
  const found = await lookup(name, { all: true });
  return found.map(({ address }) => address);
}

/** Rejects when there is no address at all. */
async function addressesAt(server: string, name: string): Promise<readonly string[]> {
  if (isIP(name) !== 0) return [name];
  const resolver = new Resolver({ timeout: ENDPOINT_MS, tries: 2 });
  resolver.setServers([server]);
  const answers = await Promise.allSettled([resolver.resolve4(name), resolver.resolve6(name)]);
  const hosts = answers.flatMap((each) => (each.status === "fulfilled" ? each.value : []));
  const failed = answers.find((each) => each.status === "rejected");
  if (hosts.length === 0 && failed !== undefined) throw failed.reason;
  return hosts;
}
