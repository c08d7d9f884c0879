/** PgBouncer's TLS settings. A restriction that pgpool cannot enforce fails the conversion. */

import type { ParamName } from "../parameters/params.ts";
import { type Convert, type Rule, reported, rule, to } from "./rule.ts";

const SSL_MODES = ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"];

/** Minor versions of TLS 1.x by keyword. */
const PROTOCOLS: ReadonlyMap<string, readonly number[]> = new Map([
  ...["all", "legacy", "tlsv1"].map((name) => [name, [0, 1, 2, 3]] as [string, number[]]),
  ...["default", "secure", ""].map((name) => [name, [2, 3]] as [string, number[]]),
  ...[0, 1, 2, 3].map((minor) => [`tlsv1.${minor}`, [minor]] as [string, number[]]),
]);

/** Empty if the list is invalid. A leading `!` removes versions. */
function parseProtocols(list: string): ReadonlySet<number> {
  let versions = new Set<number>();
  for (const item of list.toLowerCase().split(/\s*[,:]\s*/)) {
    const named = new Set(PROTOCOLS.get(item.replace(/^!/, "")));
    if (named.size === 0) return named;
    if (!item.startsWith("!")) versions = versions.union(named);
    else
      versions = (versions.size > 0 ? versions : new Set(PROTOCOLS.get("all"))).difference(named);
  }
  return versions;
}

const protocols =
  (parameter: ParamName): Convert =>
  (value, { warn, refuse }) => {
    const versions = parseProtocols(value);
    if (!versions.has(2) && !versions.has(3)) {
      refuse("pgpool supports only TLS 1.2 and 1.3", "Specify secure, tlsv1.2 or tlsv1.3.");
      return {};
    }
    if (versions.has(0) || versions.has(1)) warn("TLS 1.0 and 1.1 are not supported");
    if (!versions.has(3)) warn("TLS 1.3 is also allowed");
    return { [parameter]: versions.has(2) ? "TLSv1.2" : "TLSv1.3" };
  };

const ciphers =
  (parameter: ParamName): Convert =>
  (value, { warn, refuse }) => {
    if (/^(?:default|secure|normal|fast)$/i.test(value)) return { [parameter]: "" };
    if (/^(?:compat|legacy|insecure|all)$/.test(value)) {
      warn("pgpool's default ciphers are used");
      return { [parameter]: "" };
    }
    if (/@(?!STRENGTH)|SUITEB/.test(value))
      refuse("OpenSSL security levels are not supported", "List the allowed ciphers by name.");
    return { [parameter]: value };
  };

/** The TLS library always enables these. */
const TLS13_SUITES = [
  "TLS_AES_128_GCM_SHA256",
  "TLS_AES_256_GCM_SHA384",
  "TLS_CHACHA20_POLY1305_SHA256",
];

const tls13Ciphers: Convert = (value, { warn, refuse }) => {
  if (value === "") return {};
  const listed = value.split(/\s*:\s*/);
  const excluded = TLS13_SUITES.filter((suite) => !listed.includes(suite));
  if (excluded.length === 0) warn("the order and any further cipher suites are ignored");
  else refuse(`pgpool cannot disable ${excluded.join(", ")}`, "Remove the setting to allow that.");
  return {};
};

const curve: Convert = (value, { warn }) => {
  if (/^none$/i.test(value)) warn("ECDH is always enabled");
  // ssl_ecdh_curve = prime256v1 is the default and allows other curves too; its NIST name does not.
  if (/^(?:auto|none|)$/i.test(value)) return { ssl_ecdh_curve: "prime256v1" };
  return { ssl_ecdh_curve: value === "prime256v1" ? "P-256" : value };
};

const clientMode: Convert = (mode, { get, refuse }) => {
  if (mode === "disable") return { ssl: "off" };
  const missing = ["cert", "key", ...(mode.startsWith("verify-") ? ["ca"] : [])]
    .map((kind) => `client_tls_${kind}_file`)
    .filter((name) => get(name) === "");
  if (missing.length > 0) refuse("a TLS file is not set", `Set ${missing.join(" and ")}.`);
  return { ssl: "on", ssl_prefer_server_ciphers: "on" };
};

const serverMode: Convert = (mode, { get, warn }) => {
  if (mode !== "verify-ca" || get("server_tls_ca_file") !== "") return { backend_sslmode: mode };
  warn("converted to verify-full, which the system's CAs require");
  return { backend_sslmode: "verify-full" };
};

/** PgBouncer ignores the CA file below verify-ca, whereas libpq and pgpool use it in every mode. */
const serverCa: Convert = (path, { get }) => ({
  backend_sslrootcert: get("server_tls_sslmode").startsWith("verify-") ? path : "",
});

const unlessDisabled =
  (mode: string) =>
  (convert: Convert): Convert =>
  (value, context) =>
    context.get(mode) === "disable" ? {} : convert(value, context);
const client = unlessDisabled("client_tls_sslmode");
const server = unlessDisabled("server_tls_sslmode");

export const TLS_SETTINGS: Readonly<Record<string, Rule>> = {
  client_tls_sslmode: rule(SSL_MODES, "disable", clientMode),
  client_tls_cert_file: rule("path", "", to("ssl_cert")),
  client_tls_key_file: rule("path", "", to("ssl_key")),
  client_tls_ca_file: rule("path", "", to("ssl_ca_cert")),
  client_tls_protocols: rule("text", "secure", client(protocols("ssl_min_protocol_version"))),
  client_tls_ciphers: rule("text", "default", client(ciphers("ssl_ciphers"))),
  client_tls13_ciphers: rule("text", "", client(tls13Ciphers)),
  client_tls_ecdhcurve: rule("text", "auto", client(curve)),
  client_tls_dheparams: rule("text", "auto", client(reported("DHE is never offered", "none"))),
  server_tls_sslmode: rule(SSL_MODES, "prefer", serverMode),
  server_tls_cert_file: rule("path", "", to("backend_sslcert")),
  server_tls_key_file: rule("path", "", to("backend_sslkey")),
  server_tls_ca_file: rule("path", "", serverCa),
  server_tls_protocols: rule(
    "text",
    "secure",
    server(protocols("backend_ssl_min_protocol_version")),
  ),
  server_tls_ciphers: rule("text", "default", server(ciphers("backend_ssl_ciphers"))),
  server_tls13_ciphers: rule("text", "", server(tls13Ciphers)),
};
