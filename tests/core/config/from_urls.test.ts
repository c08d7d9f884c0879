import { expect, test } from "bun:test";
import { maskUrlPassword } from "../../../core/config/connection_url.ts";
import { clientUrl, settingsOf, setupFromUrls } from "../../../core/config/from_urls.ts";
import { loadConfig } from "../../../core/config/load.ts";
import { load as loadFile } from "./files.ts";

function load(urls: string, env = {}, pgpass = "") {
  const context = { env, osUser: "me", directory: "/cwd", readPgpass: () => pgpass };
  const setup = setupFromUrls(urls.split(" "), context);
  const builtIn = settingsOf(setup.sections, "URL");
  const { config, messages } = loadConfig({
    file: "",
    readFile: () => undefined,
    osHostname: "",
    builtIn,
  });
  expect(messages).toEqual([]);
  return { ...setup, config, url: clientUrl(setup, config) };
}

test.each([
  ["postgres://", "localhost:5432"],
  ["postgresql://[::1]:5433/db", "::1:5433"],
  ["postgres://a:5433,b/db postgres://c", "a:5433 b:5432 c:5432"],
  ["postgres://%2Frun%2Fpg/db", "/run/pg:5432"],
  ["postgres:///db?host=/cloudsql/a:b,c&port=6000", "/cloudsql/a:b:6000 c:6000"],
])("%s names %s", (urls, servers) => {
  const { backends } = load(urls).config;
  expect(backends.map(({ hostname, port }) => `${hostname}:${port}`).join(" ")).toBe(servers);
});

test.each([
  ["", {}, { backend_sslmode: "prefer", pool_mode: "transaction", auto_prepare: true }],
  ["", { PGSSLMODE: "require" }, { backend_sslmode: "require" }],
  ["", { PGREQUIRESSL: "1" }, { backend_sslmode: "require" }],
  ["", { PGSSLMINPROTOCOLVERSION: "tlsv1.3" }, { backend_ssl_min_protocol_version: "TLSv1.3" }],
  ["gssencmode=disable", { PGGSSENCMODE: "require" }, { backend_sslmode: "prefer" }],
  ["channel_binding=require", {}, { backend_channel_binding: "require" }],
  ["sslmode=disable", { PGSSLMODE: "require" }, { backend_sslmode: "disable" }],
  ["ssl=true&supa=base-pooler.x", {}, { backend_sslmode: "require" }],
  ["sslrootcert=system", {}, { backend_sslmode: "verify-full", backend_sslrootcert: "system" }],
  [
    "sslrootcert=ca.pem&sslsni=0",
    {},
    { backend_sslrootcert: "/cwd/ca.pem", backend_sslsni: false },
  ],
  ["connect_timeout=3&keepalives_idle=9", {}, { connect_timeout: 3000, tcp_keepalives_idle: 9 }],
])("options %p with environment %j", (query, env, expected) => {
  expect(load(`postgres://h/db?${query}`, env).config).toMatchObject(expected);
});

test.each([
  ["PGREQUIREAUTH", "scram-sha-256"],
  ["PGGSSENCMODE", "require"],
  ["PGSSLCRLDIR", "/crls"],
  ["PGSSLCERTMODE", "disable"],
  ["PGSERVICE", "production"],
  ["PGSSLMINPROTOCOLVERSION", "TLSv2"],
])("%s=%s is refused", (name, value) => {
  const url = "postgres://h/db?sslrootcert=ca.pem&sslcert=cert.pem&sslkey=key.pem";
  expect(() => load(url, { [name]: value })).toThrow(value);
});

test.each([
  ["PGSSLCERTMODE", "disable"],
  ["PGSSLCRLDIR", "/crls"],
  ["PGREQUIREPEER", "postgres"],
  ["PGSSLMAXPROTOCOLVERSION", "TLSv1.2"],
])("%s=%s is accepted where it does not affect security", (name, value) => {
  expect(load("postgres://h/db", { [name]: value }).config.backend_sslmode).toBe("prefer");
});

test("each URL has its own TLS options", () => {
  const urls = "postgres://a,b?sslrootcert=ca.pem postgres://c?sslrootcert=system";
  const own = { sslmode: "prefer", sslrootcert: "/cwd/ca.pem" };
  expect(load(urls).config.backends.map(({ tls }) => tls)).toMatchObject([
    own,
    own,
    { sslmode: "verify-full", sslrootcert: "system" },
  ]);
  expect(() => load(`${urls} postgres://d`)).toThrow('different values for "sslrootcert"');
});

test("the URL for clients keeps session options and omits the password", () => {
  const { url, warnings } = load(
    "postgres://a%40b:pw@h/db?sslmode=require&channel_binding=require&options=endpoint%3Dep",
  );
  expect(url).toBe("postgres://a%40b@localhost:9999/db?options=endpoint%3Dep");
  expect(warnings).toEqual([]);
});

test("the password comes from the URL, else PGPASSWORD, else .pgpass", () => {
  const pgpass = "h:5433:*:*:no\nh:*:db:app:fi\\:le\r\n*:*:*:*:later\n";
  const env = { PGPASSWORD: "env" };
  expect(load("postgres://app:a+#@%2F@h/db", env, pgpass).poolPasswd).toBe("app:TEXTa+#@/\n");
  expect(load("postgres://app@h/db", env, pgpass).poolPasswd).toBe("app:TEXTenv\n");
  expect(load("postgres://app@h/db", {}, pgpass).poolPasswd).toBe("app:TEXTfi\\:le\n");
});

test.each([
  ["mysql://app:secret@h", "must begin with"],
  ["postgres://app:secret/secret@h/db", 'misplaced "@"'],
  ["postgres://h?password=secret@secret", 'misplaced "@"'],
  ["postgres://app:secret", "invalid port"],
  ["postgres://app:secret%@h", "percent-encoding"],
  ["postgres://app:secret%0A@h", "line break"],
  ["postgres://app:secret@::1", "brackets"],
  ["postgres://app:secret@h?sslmod=require", 'unsupported option "sslmod"'],
  ["postgres://app:secret@a postgres://app:secret2@b", 'different values for "password"'],
])("%s is rejected without revealing the password", (urls, message) => {
  expect(() => load(urls)).toThrow(message);
  expect(() => load(urls)).not.toThrow("secret");
});

test("masking hides only passwords", () => {
  expect(maskUrlPassword("postgres://a:b:@c@h:1/d?password=xy&user=u")).toBe(
    "postgres://a:****@h:1/d?password=**&user=u",
  );
});

test("one URL's sslmode does not weaken PGSSLMODE for another", () => {
  const env = { PGSSLMODE: "require" };
  expect(() => load("postgres://a?sslmode=disable postgres://b", env)).toThrow(
    "sslmode=disable in one connection URL conflicts with PGSSLMODE",
  );
  const { config } = load("postgres://a?sslmode=verify-full&sslrootcert=ca postgres://b", env);
  expect(config.backend_sslmode).toBe("verify-full");
});

test("auto_prepare stays off in a configuration file that does not set it", () => {
  expect(loadFile("pool_mode = transaction").config.auto_prepare).toBe(false);
});
