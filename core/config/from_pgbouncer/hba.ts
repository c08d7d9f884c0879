/** Converts auth_type, auth_hba_file and client_tls_sslmode to pool_hba.conf and pool_ident.conf. */

import { parseHba } from "../../auth/hba.ts";
import type { ConfigLocation } from "../conf_file.ts";
import { type AccessRule, type Mapping, parseHbaFile, parseIdentFile } from "./hba_file.ts";
import type { Source } from "./source.ts";

/** The pool_hba.conf equivalent of PgBouncer's methods. Others are the same. */
const METHODS: Readonly<Record<string, string>> = {
  any: "trust",
  trust: "trust known_user=1",
  plain: "password known_user=1",
  password: "password known_user=1",
  cert: "cert known_user=1",
  peer: "peer known_user=1",
  pam: "pam pamservice=pgbouncer backend_use_passwd=1",
  ldap: "ldap backend_use_passwd=1",
};

const DIFFERENCES: Readonly<Record<string, string>> = {
  any: "only admin_users and stats_users can use the console",
  cert: "only the certificate's common name is matched, not its alternative names",
  ldap: "ldap.conf is not read; set LDAPTLS_CACERT to the LDAP server's CA file",
};

const NO_IMPLICIT_REPLICATION = [
  '# Using this keyword stops "all" from matching physical replication.',
  "host replication all all reject",
];

export function convertAccess(source: Source): { readonly hba: string; readonly ident: string } {
  const usesFile = source.get("auth_type") === "hba";
  const identFile = usesFile ? source.read("auth_ident_file") : undefined;
  const mappings = identFile ? parseIdentFile(identFile, source) : [];
  const rules = usesFile ? rulesOfFile(mappings, source) : rulesOfType(source);
  for (const [method, difference] of Object.entries(DIFFERENCES)) {
    const first = rules.find((rule) => rule.method === method);
    if (first !== undefined) source.warn(first.at, `method ${method}: ${difference}`);
  }
  const formatted = rules.flatMap((rule) => {
    const line = formatRule(rule, source.get("client_tls_sslmode"));
    return line === undefined ? [] : [[rule.at, line] as const];
  });
  // The two rules for auth_type share a location, and one error is enough.
  for (const [at, line] of new Map(formatted)) validate(line, at, source);
  const lines = formatted.map(([, line]) => line);
  return {
    hba: textOf(usesFile ? [...lines, ...NO_IMPLICIT_REPLICATION] : lines),
    ident: textOf(mappings.map((fields) => fields.join(" "))),
  };
}

const textOf = (lines: readonly string[]): string => lines.map((line) => `${line}\n`).join("");

function rulesOfFile(mappings: readonly Mapping[], source: Source): readonly AccessRule[] {
  if (source.get("auth_hba_file") === "")
    source.fail(source.locationOf("auth_type"), "auth_type = hba requires auth_hba_file");
  const file = source.read("auth_hba_file");
  return file ? parseHbaFile(file, mappings, source) : [];
}

function rulesOfType(source: Source): readonly AccessRule[] {
  const method = source.get("auth_type");
  const options = method === "ldap" ? source.get("auth_ldap_options") : "";
  const at = source.locationOf(options === "" ? "auth_type" : "auth_ldap_options");
  if (method === "cert" && !source.get("client_tls_sslmode").startsWith("verify-"))
    source.fail(at, "auth_type = cert requires client_tls_sslmode = verify-full");
  const rule = { at, databases: "all", users: "all", method, options };
  return [
    { ...rule, type: "local", address: "" },
    { ...rule, type: "host", address: "all" },
  ];
}

/** Undefined if the TLS mode rejects every client that the rule matches. */
function formatRule(rule: AccessRule, tlsMode: string): string | undefined {
  const { type, databases, users, address, method, options } = rule;
  // For clients, verify-full is the same as verify-ca: PgBouncer does not check the name.
  const needsCertificate = type !== "local" && tlsMode.startsWith("verify-");
  const needsTls = needsCertificate || (type !== "local" && tlsMode === "require");
  if (needsTls && type === "hostnossl") return undefined;
  const alwaysFails = method === "reject" || method === (type === "local" ? "cert" : "peer");
  const certificate = needsCertificate && method !== "cert" ? "clientcert=verify-ca" : "";
  const action = alwaysFails ? ["reject"] : [methodOf(rule), certificate, options];
  return [needsTls ? "hostssl" : type, databases, users, address, ...action]
    .filter((field) => field !== "")
    .join(" ");
}

function methodOf({ method, databases, users }: AccessRule): string {
  // The console's built-in user is not in auth_file.
  const isBuiltIn = method === "peer" && databases === "pgbouncer" && users === "pgbouncer";
  return isBuiltIn ? method : (METHODS[method] ?? method);
}

/** Reports errors, such as invalid LDAP options, at the original line. */
function validate(line: string, at: ConfigLocation, source: Source): void {
  const readFile = () => ({ reason: "includes are not allowed here" });
  const { messages } = parseHba(line, { path: at.file, readFile, tlsEnabled: true });
  for (const { message, hint } of messages) source.fail(at, message, hint);
}
