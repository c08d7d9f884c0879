/**
 * Interprets the options of an `ldap` rule as PostgreSQL does: servers, connection settings and
 * user DN lookup.
 */
import type { HbaOptions } from "./hba_options.ts";
import { percentDecoded, readLdapUrl } from "./ldap_url.ts";

export type LdapSettings = {
  /** Tried in order until one responds. */
  readonly urls: readonly string[];
  /** Set when the rule names no server. Servers found in DNS then replace `urls`. */
  readonly discovery?: { readonly name: string; readonly scheme: string };
  readonly startTls: boolean;
  readonly lookup: LdapLookup;
};

export type LdapLookup =
  /** Simple bind mode: the DN is `prefix` + user name + `suffix`. */
  | { readonly kind: "bind"; readonly prefix: string; readonly suffix: string }
  /** Search+bind mode: the DN is looked up in the directory first. */
  | {
      readonly kind: "search";
      readonly base: string;
      readonly scope: "base" | "one" | "sub";
      /** The bind DN for the search; empty for an anonymous search. */
      readonly bindName: string;
      readonly bindPassword: string;
      readonly attribute: string;
      /** Contains `$username`. When it is set the attribute is not used. */
      readonly filter: string;
    };

export function ldapSettings(options: HbaOptions): LdapSettings {
  const url = readLdapUrl(options.get("ldapurl") ?? "");
  const value = (name: string, fallback = "") => options.get(name) ?? fallback;
  const scheme = value("ldapscheme", url?.scheme ?? "ldap");
  const port = value("ldapport", url?.port || (scheme === "ldaps" ? "636" : "389"));
  const servers = value("ldapserver", url?.host || "localhost").split(/\s+/);
  const urls = servers.filter((each) => each !== "").map((host) => `${scheme}://${host}:${port}`);
  const isSearch = options.has("ldapbasedn") || (url?.base ?? "") !== "";
  const hasServer = value("ldapserver", url?.host) !== "";
  const domain = hasServer ? "" : domainOf(value("ldapbasedn", url?.base));
  return {
    urls,
    ...(domain !== "" && { discovery: { name: `_ldap._tcp.${domain}`, scheme } }),
    startTls: value("ldaptls") === "1",
    lookup: isSearch
      ? {
          kind: "search",
          base: value("ldapbasedn", url?.base),
          scope: url?.scope ?? "sub",
          bindName: value("ldapbinddn"),
          bindPassword: value("ldapbindpasswd"),
          attribute: value("ldapsearchattribute", url?.attribute || "uid"),
          filter: value("ldapsearchfilter", url?.filter),
        }
      : { kind: "bind", prefix: value("ldapprefix"), suffix: value("ldapsuffix") },
  };
}

/** The DNS domain formed by the trailing `dc` components of a DN (RFC 2247); empty if it has none. */
function domainOf(dn: string): string {
  const labels = dn.split(/(?<!\\),/).map((rdn) => /^\s*dc\s*=\s*([\w-]+)\s*$/i.exec(rdn)?.[1]);
  return labels.slice(labels.lastIndexOf(undefined) + 1).join(".");
}

/** The bind name. Escapes DN special characters in the user name. */
export function ldapName({ prefix, suffix }: { prefix: string; suffix: string }, user: string) {
  const isDistinguished = prefix.endsWith("=");
  const escaped = isDistinguished ? user.replace(/[,+"\\<>;=#]|^ | $/g, "\\$&") : user;
  return prefix + escaped + suffix;
}

/** Returns undefined if the user name has special characters, to prevent filter injection. */
export function ldapFilter(
  { attribute, filter }: { readonly attribute: string; readonly filter: string },
  user: string,
): string | undefined {
  if (/[*()\\/\0]/.test(user)) return undefined;
  if (filter === "") return `(${attribute}=${user})`;
  const expanded = decodeUtf8Escapes(filter).replaceAll("$username", () => user);
  return expanded.startsWith("(") ? expanded : `(${expanded})`;
}

/**
 * Decodes escaped UTF-8 such as `\c3\bc`. The LDAP library would treat each byte as a character.
 */
function decodeUtf8Escapes(filter: string): string {
  return filter.replace(/(?:\\[89a-f][0-9a-f])+/gi, (bytes) =>
    percentDecoded(bytes.replaceAll("\\", "%")).replaceAll("%", "\\"),
  );
}
