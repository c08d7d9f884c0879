/** The authentication methods of pool_hba.conf and their `name=value` options. */
import { readLdapUrl } from "./ldap_url.ts";

export const hbaMethods = [
  "trust",
  "reject",
  "cert",
  "password",
  "md5",
  "scram-sha-256",
  "pam",
  "ldap",
  "peer",
  "ident",
] as const;
export type HbaMethod = (typeof hbaMethods)[number];

/** Options by name. The last duplicate wins. */
export type HbaOptions = ReadonlyMap<string, string>;

type OptionSpec = { readonly methods: readonly HbaMethod[]; readonly values?: RegExp };

const optionSpecs: ReadonlyMap<string, OptionSpec> = new Map<string, OptionSpec>([
  ["pamservice", { methods: ["pam"] }],
  ["pam_use_hostname", { methods: ["pam"] }],
  ["ldapserver", { methods: ["ldap"] }],
  ["ldapport", { methods: ["ldap"], values: /^[1-9][0-9]{0,4}$/ }],
  ["ldapscheme", { methods: ["ldap"] }],
  ["ldaptls", { methods: ["ldap"] }],
  ["ldapprefix", { methods: ["ldap"] }],
  ["ldapsuffix", { methods: ["ldap"] }],
  ["ldapbasedn", { methods: ["ldap"] }],
  ["ldapbinddn", { methods: ["ldap"] }],
  ["ldapbindpasswd", { methods: ["ldap"] }],
  ["ldapsearchattribute", { methods: ["ldap"] }],
  ["ldapsearchfilter", { methods: ["ldap"] }],
  ["ldapurl", { methods: ["ldap"] }],
  ["map", { methods: ["ident", "peer", "cert"] }],
  ["clientcert", { methods: hbaMethods }],
  ["clientname", { methods: hbaMethods }],
  ["known_user", { methods: ["trust", "password", "cert", "peer", "ident"] }],
  ["require_server_trust", { methods: ["trust"] }],
  ["backend_use_passwd", { methods: ["ldap", "pam"] }],
]);

export const isHbaOption = (name: string | undefined): boolean =>
  name !== undefined && optionSpecs.has(name);

/** Whether the user must be in pool_passwd or be returned by auth_query. */
export const requiresKnownUser = (options: HbaOptions): boolean =>
  options.get("known_user") === "1";

/** Whether a `trust` rule admits only the clients that the server would admit without pgpool. */
export const requiresServerTrust = (options: HbaOptions): boolean =>
  options.get("require_server_trust") === "1";

type HbaOption = { readonly name: string; readonly value: string };

/** Undefined when the text is not `name=value`. */
export function readHbaOption(text: string): HbaOption | undefined {
  const at = text.indexOf("=");
  return at < 0 ? undefined : { name: text.slice(0, at), value: text.slice(at + 1) };
}

/** Validates an option for a method. Returns undefined if valid. */
export function hbaOptionProblem(
  option: HbaOption,
  method: HbaMethod,
): { readonly message: string; readonly fatal: boolean } | undefined {
  const { name, value } = option;
  const spec = optionSpecs.get(name);
  if (spec === undefined) {
    return { message: `unrecognized authentication option name: "${name}"`, fatal: true };
  }
  if (!spec.methods.includes(method)) {
    const message = `authentication option "${name}" is only valid for authentication methods ${spec.methods.join(", ")}`;
    // As in Pgpool-II, a misplaced ldap option is an error and a misplaced pam option is a warning.
    return { message, fatal: !spec.methods.includes("pam") };
  }
  if (spec.values?.test(value) === false) {
    return { message: `invalid LDAP port number: "${value}"`, fatal: true };
  }
  if (
    (name === "known_user" || name === "require_server_trust") &&
    value !== "0" &&
    value !== "1"
  ) {
    return { message: `invalid value for ${name}: "${value}" (use 0 or 1)`, fatal: true };
  }
  if (name === "ldapscheme" && value !== "ldap" && value !== "ldaps") {
    return { message: `invalid ldapscheme value: "${value}"`, fatal: false };
  }
  if (name === "ldapurl" && !/^ldaps?:\/\//i.test(value)) {
    return { message: `unsupported LDAP URL scheme: ${value.split(":", 1)[0]}`, fatal: true };
  }
  return undefined;
}

/** Validates `clientcert` and `clientname`. Returns undefined if valid. */
export function certificateProblem(
  options: HbaOptions,
  { type, method }: { readonly type: string; readonly method: HbaMethod },
): string | undefined {
  const [wanted, name] = [options.get("clientcert"), options.get("clientname")];
  if (wanted !== undefined) {
    if (type !== "hostssl") return 'clientcert can only be configured for "hostssl" rows';
    if (wanted !== "verify-ca" && wanted !== "verify-full") {
      return `invalid value for clientcert: "${wanted}"`;
    }
    if (method === "cert" && wanted === "verify-ca") {
      return 'clientcert only accepts "verify-full" when using "cert" authentication';
    }
  }
  if (name === undefined) return undefined;
  if (type !== "hostssl") return 'clientname can only be configured for "hostssl" rows';
  return name === "CN" || name === "DN" ? undefined : `invalid value for clientname: "${name}"`;
}

const searchOptions = ["ldapbinddn", "ldapbindpasswd", "ldapsearchattribute"];

/** Validates `ldapurl`. On failure the file still loads, but the rule rejects its clients. */
export function ldapUrlProblem(options: HbaOptions): string | undefined {
  const text = options.get("ldapurl");
  if (text === undefined) return undefined;
  const url = readLdapUrl(text);
  if (url === undefined) return `could not parse LDAP URL "${text}"`;
  return url.filter !== "" && options.has("ldapsearchattribute") ? SEARCH_CONFLICT : undefined;
}

const SEARCH_CONFLICT = "cannot use ldapsearchattribute together with ldapsearchfilter";

/** Checks an `ldap` rule for missing or conflicting options. Returns undefined if valid. */
export function ldapProblem(options: HbaOptions): string | undefined {
  const url = readLdapUrl(options.get("ldapurl") ?? "");
  const hasBase = options.has("ldapbasedn") || Boolean(url?.base);
  const hasFilter = options.has("ldapsearchfilter") || Boolean(url?.filter);
  const searches = hasBase || hasFilter || searchOptions.some((name) => options.has(name));
  if (options.has("ldapprefix") || options.has("ldapsuffix")) {
    if (!searches) return undefined;
    return "cannot use ldapbasedn, ldapbinddn, ldapbindpasswd, ldapsearchattribute, ldapsearchfilter, or ldapurl together with ldapprefix";
  }
  if (!hasBase) {
    return 'authentication method "ldap" requires argument "ldapbasedn", "ldapprefix", or "ldapsuffix" to be set';
  }
  return options.has("ldapsearchattribute") && hasFilter ? SEARCH_CONFLICT : undefined;
}
