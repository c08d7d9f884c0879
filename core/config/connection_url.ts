/** Parses libpq connection URLs. Errors never quote the URL, because it may contain a password. */

import { ConfigError } from "../base/errors.ts";

export type ConnectionUrl = {
  /** Comma-separated lists, as in libpq. Empty when omitted. */
  readonly host: string;
  readonly port: string;
  /** The other libpq keywords, including user, password and dbname. Empty values are omitted. */
  readonly options: ReadonlyMap<string, string>;
};

const URL_PARTS = /^postgres(?:ql)?:\/\/(?:([^/]*)@)?([^/?]*)(?:\/([^?]*))?(?:\?(.*))?$/s;
const HOST_AND_PORT = /^(?:\[([^\]]+)\]|([^:[\]]*))(?::(.*))?$/s;

export const looksLikeUrl = (text: string): boolean => /^[\w+:]+:\/\//.test(text);

export const invalidUrl = (cause: string): ConfigError =>
  new ConfigError(`invalid connection URL: ${cause}`, {
    hint: "Use postgres://user:password@host:port/database?name=value, and percent-encode special characters (%40 for @, %2F for /, %3F for ?, %25 for %).",
  });

/** WHATWG URL parsers reject host lists and empty hosts, both of which libpq accepts. */
export function parseConnectionUrl(url: string): ConnectionUrl {
  const parts = URL_PARTS.exec(url);
  if (parts === null) throw invalidUrl("it must begin with postgres:// or postgresql://");
  const [, userInfo = "", hostList = "", path = "", query = ""] = parts;
  // Otherwise part of a password could be taken for a host or database name, and be logged.
  if (path.includes("@") || /\?\w+=/.test(userInfo)) throw invalidUrl('misplaced "@"');
  const [user, password = ""] = splitOnce(userInfo, ":");
  const addresses = hostList.split(",").map(parseAddress);
  const encoded: readonly (readonly [string, string])[] = [
    ["user", user],
    ["password", password],
    ["dbname", path],
    ["host", addresses.map(({ host }) => host).join(",")],
    ["port", addresses.map(({ port }) => port).join(",")],
    ...query.split("&").filter(Boolean).map(parseOption),
  ];
  const given = encoded.filter(([, value]) => value !== "");
  const options = new Map(given.map(([name, value]) => [decode(name), decode(value)]));
  const [host = "", port = ""] = [options.get("host"), options.get("port")];
  options.delete("host");
  options.delete("port");
  return { host, port, options };
}

function parseAddress(text: string): { readonly host: string; readonly port: string } {
  const [match, ipv6, name = "", port = ""] = HOST_AND_PORT.exec(text) ?? [];
  if (match === undefined || port.includes(":")) {
    throw invalidUrl("an IPv6 address must be enclosed in brackets");
  }
  return { host: ipv6 ?? name, port };
}

function parseOption(text: string): readonly [string, string] {
  if (text === "ssl=true") return ["sslmode", "require"]; // JDBC syntax, accepted by libpq
  const [name, value] = splitOnce(text, "=");
  if (value === undefined || name.includes("@")) throw invalidUrl("an option is not name=value");
  return [name, value];
}

function splitOnce(text: string, separator: string): readonly [string, string?] {
  const at = text.indexOf(separator);
  return at < 0 ? [text] : [text.slice(0, at), text.slice(at + 1)];
}

function decode(text: string): string {
  try {
    return decodeURIComponent(text);
  } catch {
    throw invalidUrl("malformed percent-encoding");
  }
}

/** Replaces each character of the password with an asterisk. */
export const maskUrlPassword = (url: string): string =>
  url.replace(/(?<=^\w+:\/\/[^:/]*:)[^/]*(?=@)|(?<=[?&]password=)[^&]*/g, (password) =>
    "*".repeat(password.length),
  );
