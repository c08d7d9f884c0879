/** Verifies passwords for `ldap` rules in pool_hba.conf. */
import dns from "node:dns/promises";
import { readFile } from "node:fs/promises";
import type { Client } from "ldapts";
import { type HbaOptions, ldapUrlProblem } from "../../core/auth/hba_options.ts";
import {
  type LdapLookup,
  type LdapSettings,
  ldapFilter,
  ldapName,
  ldapSettings,
} from "../../core/auth/ldap.ts";
import { withTimeoutOr } from "../../core/base/timer.ts";

type LdapRequest = {
  readonly options: HbaOptions;
  readonly user: string;
  readonly password: string;
  /** CA certificates as PEM, used unless LDAPTLS_CACERT is set; undefined for the system's. */
  readonly ca: string | undefined;
};

const CONNECT_TIMEOUT_MS = 5000;
const RESPONSE_TIMEOUT_MS = 10_000;

/** Rejects on failure, with a reason meant for the log. */
export async function authenticateLdap({
  options,
  user,
  password,
  ca,
}: LdapRequest): Promise<void> {
  // A bind without a password always succeeds (RFC 4513).
  if (password === "") throw new Error("the client sent an empty password");
  const problem = ldapUrlProblem(options);
  if (problem !== undefined) throw new Error(problem);
  const settings = ldapSettings(options);
  const { startTls, lookup } = settings;
  const unreachable: string[] = [];
  for (const url of await serverUrls(settings)) {
    const withUrl = (error: unknown) => new Error(`${url}: ${reasonOf(error)}`, { cause: error });
    const server: Server = { url, startTls, ca };
    let client: Client;
    try {
      client = await connect(server);
    } catch (error) {
      unreachable.push(withUrl(error).message);
      continue;
    }
    try {
      const name =
        lookup.kind === "bind" ? ldapName(lookup, user) : await search(client, lookup, user);
      await client.bind(name, password);
      return;
    } catch (error) {
      throw withUrl(error);
    } finally {
      await disconnect(client);
    }
  }
  throw new Error(`could not connect to any LDAP server: ${unreachable.join("; ")}`);
}

/** Looks up SRV records as PostgreSQL does. Without any, the default server (localhost) remains. */
async function serverUrls({ urls, discovery }: LdapSettings): Promise<readonly string[]> {
  if (discovery === undefined) return urls;
  const lookup = dns.resolveSrv(discovery.name).catch(() => []);
  const records = await withTimeoutOr(lookup, CONNECT_TIMEOUT_MS, []);
  if (records.length === 0) return urls;
  return records
    .toSorted((a, b) => a.priority - b.priority || b.weight - a.weight)
    .map(({ name, port }) => `${discovery.scheme}://${name}:${port}`);
}

/** OpenLDAP's variable. Unlike ssl_ca_cert, this CA is trusted for LDAP servers only. */
async function caFromEnvironment(): Promise<string | undefined> {
  const { LDAPTLS_CACERT: path } = process.env;
  if (!path) return undefined;
  const pem = await readFile(path, "utf8").catch((cause: unknown) => {
    throw new Error(`could not read LDAPTLS_CACERT: ${reasonOf(cause)}`, { cause });
  });
  if (pem.includes("CERTIFICATE-----")) return pem;
  throw new Error(`LDAPTLS_CACERT file "${path}" contains no PEM certificate`);
}

type Server = { readonly url: string; readonly startTls: boolean; readonly ca: string | undefined };

/** Connects, and starts TLS if required. */
async function connect({ url, startTls, ca: defaultCa }: Server): Promise<Client> {
  const isLdaps = url.startsWith("ldaps:");
  const ca = isLdaps || startTls ? ((await caFromEnvironment()) ?? defaultCa) : undefined;
  // Loaded lazily.
  const { Client } = await import("ldapts");
  const host = new URL(url).hostname.replace(/^\[|\]$/g, "");
  const tlsOptions = { host, servername: /^[\d.]+$|:/.test(host) ? "" : host, ...(ca && { ca }) };
  const client = new Client({
    url,
    connectTimeout: CONNECT_TIMEOUT_MS,
    timeout: RESPONSE_TIMEOUT_MS,
    ...(isLdaps && { tlsOptions }),
  });
  try {
    if (startTls) {
      // The library has no handshake timeout.
      const secured = client.startTLS(tlsOptions).then(() => true);
      if (!(await withTimeoutOr(secured, RESPONSE_TIMEOUT_MS, false)))
        throw new Error("StartTLS timed out");
    } else {
      // An unprivileged search to check that the server responds.
      await client.search("", { scope: "base", attributes: ["1.1"] }).catch(ignoreResultError);
    }
    return client;
  } catch (error) {
    await disconnect(client);
    throw error;
  }
}

/** An LDAP error result still shows that the server is up. */
function ignoreResultError(error: unknown): void {
  if (!isResultError(error)) throw error;
}

const isResultError = (error: unknown): boolean =>
  typeof error === "object" && error !== null && "code" in error && typeof error.code === "number";

async function search(
  client: Client,
  lookup: Extract<LdapLookup, { kind: "search" }>,
  user: string,
): Promise<string> {
  const filter = ldapFilter(lookup, user);
  if (filter === undefined) throw new Error("invalid character in user name for LDAP search");
  const { base, scope, bindName, bindPassword } = lookup;
  if (bindName !== "") {
    try {
      await client.bind(bindName, bindPassword);
    } catch (error) {
      throw new Error(`ldapbinddn "${bindName}" could not bind: ${reasonOf(error)}`, {
        cause: error,
      });
    }
  }
  const { searchEntries } = await client.search(base, { scope, filter, attributes: ["1.1"] });
  const [found, another] = searchEntries;
  if (found === undefined)
    throw new Error(`the search for ${filter} in "${base}" returned no entries`);
  if (another !== undefined)
    throw new Error(`the search for ${filter} in "${base}" returned more than one entry`);
  return found.dn;
}

async function disconnect(client: Client): Promise<void> {
  try {
    await client.unbind();
  } catch {
    // Already disconnected.
  }
}

/** The library reports the LDAP result as an error class, such as InvalidCredentialsError. */
function reasonOf(error: unknown): string {
  if (!(error instanceof Error)) return String(error);
  const words = error.name
    .replace(/Error$/, "")
    .replace(/\B[A-Z]/g, " $&")
    .toLowerCase();
  const text = error.message.replace(/\s*Code: 0x[0-9a-f]+$/i, "").trim();
  return isResultError(error)
    ? [words, text].filter((part) => part !== "").join(": ")
    : text || words;
}
