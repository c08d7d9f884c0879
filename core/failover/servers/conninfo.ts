/**
 * libpq's connection strings, as `primary_conninfo` and pg_stat_wal_receiver hold them: both the
 * `keyword = value` form and URIs ("Connection Strings" in the manual of libpq).
 */

import { parseKeywordValues } from "../../base/keyword_values.ts";

export type Conninfo = ReadonlyMap<string, string>;

/** Returns undefined if libpq would reject the string. The last duplicate keyword wins. */
export function parseConninfo(text: string): Conninfo | undefined {
  return /^postgres(ql)?:\/\//.test(text) ? parseUri(text) : parseKeywordValues(text);
}

function parseUri(text: string): Conninfo | undefined {
  const match = /^postgres(?:ql)?:\/\/(?:([^@/?]*)@)?([^/?]*)(?:\/([^?]*))?(?:\?(.*))?$/.exec(text);
  if (match === null) return undefined;
  const [, userinfo = "", hosts = "", database = "", query = ""] = match;
  const pairs = new Map<string, string>();
  const put = (keyword: string, value: string | undefined) => {
    if (value !== undefined && value !== "") pairs.set(keyword, decodeURIComponent(value));
  };
  try {
    const colon = userinfo.indexOf(":");
    put("user", colon < 0 ? userinfo : userinfo.slice(0, colon));
    if (colon >= 0) put("password", userinfo.slice(colon + 1));
    const addresses = hosts.split(",").map((host) => /^(\[[^\]]*\]|[^:]*)(?::(\d*))?$/.exec(host));
    put("host", addresses.map((address) => address?.[1]?.replace(/^\[|\]$/g, "") ?? "").join(","));
    const ports = addresses.map((address) => address?.[2] ?? "");
    if (ports.some((port) => port !== "")) put("port", ports.join(","));
    put("dbname", database);
    for (const option of query.split("&").filter((each) => each !== "")) {
      const equals = option.indexOf("=");
      if (equals < 1) return undefined;
      put(option.slice(0, equals), option.slice(equals + 1));
    }
  } catch {
    return undefined; // invalid percent-encoding
  }
  return pairs;
}

/** The servers in the connection string, in the order in which libpq tries them. */
export function serversOf(
  conninfo: Conninfo,
): readonly { readonly host: string; readonly port: number }[] {
  const hosts = (conninfo.get("hostaddr") || conninfo.get("host") || "").split(",");
  const ports = (conninfo.get("port") ?? "").split(",");
  return hosts.map((host, at) => ({ host, port: Number(ports[at] || ports[0]) || 5432 }));
}

/** In the `keyword = value` form. Values are quoted where that is necessary. */
export function formatConninfo(conninfo: Conninfo): string {
  const quoted = (value: string) =>
    /^[\w./-]+$/.test(value) ? value : `'${value.replace(/['\\]/g, "\\$&")}'`;
  return [...conninfo].map(([keyword, value]) => `${keyword}=${quoted(value)}`).join(" ");
}

/** The same connection string for another server. `hostaddr` is removed, as it belongs to the old one. */
export function withServerAddress(conninfo: Conninfo, host: string, port: number): Conninfo {
  const changed = new Map([...conninfo].filter(([keyword]) => keyword !== "hostaddr"));
  changed.set("host", host);
  changed.set("port", String(port));
  return changed;
}

/** Slot synchronization requires a dbname in primary_conninfo. The WAL receiver ignores it. */
export const withDefaultDbname = (conninfo: Conninfo, dbname: string | undefined): Conninfo =>
  conninfo.get("dbname") || !dbname ? conninfo : new Map(conninfo).set("dbname", dbname);
