/** Parses the `ldapurl` option of pool_hba.conf. */

type LdapUrl = {
  readonly scheme: string;
  readonly host: string;
  readonly port: string;
  readonly base: string;
  readonly attribute: string;
  readonly scope: "base" | "one" | "sub";
  readonly filter: string;
};

/**
 * OpenLDAP's scope keywords. The RFC default is "base", but PostgreSQL searches the subtree when
 * another option follows the URL, and pgpool always defaults to that.
 */
const scopes = new Map<string, LdapUrl["scope"]>([
  ["base", "base"],
  ["one", "one"],
  ["onelevel", "one"],
  ["sub", "sub"],
  ["subtree", "sub"],
  ["subord", "sub"],
  ["subordinate", "sub"],
  ["children", "sub"],
  ["", "sub"],
]);

/**
 * Parses `ldap[s]://host[:port]/basedn[?[attribute][?[scope][?[filter]]]]` (RFC 4516). Undefined if
 * invalid.
 */
export function readLdapUrl(text: string): LdapUrl | undefined {
  const match =
    /^(ldaps?):\/\/(\[[^\]]*\]|[^/:?]*)(?::(\d+))?(?:\/([^?]*))?(?:\?([^?]*))?(?:\?([^?]*))?(?:\?(.*))?$/i.exec(
      text,
    );
  if (match === null) return undefined;
  const [, scheme = "", host = "", port = "", base = "", attributes = "", word = "", filter = ""] =
    match;
  const scope = scopes.get(word.toLowerCase());
  if (scope === undefined) return undefined;
  return {
    scheme: scheme.toLowerCase(),
    host,
    port,
    base: percentDecoded(base),
    attribute: percentDecoded(attributes).split(",")[0] ?? "",
    scope,
    filter: percentDecoded(filter),
  };
}

export function percentDecoded(text: string): string {
  try {
    return decodeURIComponent(text);
  } catch {
    return text; // keep a malformed escape as is
  }
}
