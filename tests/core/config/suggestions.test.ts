import { expect, test } from "bun:test";
import { PGBOUNCER_SETTINGS } from "../../../core/config/from_pgbouncer/settings.ts";
import { examineConfig } from "../../../core/config/load.ts";
import { parseOverrides } from "../../../core/config/overrides.ts";
import { findParam } from "../../../core/config/parameters/params.ts";
import { suggestParameter, suggestSetting } from "../../../core/config/suggestions.ts";

test.each([
  ["pool_size", "default_pool_size"],
  ["pool_sise", "default_pool_size"],
  ["min_pool_siz", "min_pool_size"],
  ["max_connections", "max_client_conn"],
  ["ssl_cert_file", "ssl_cert"],
  ["host", "backend_hostname0"],
  ["backend_host2", "backend_hostname2"],
  ["prot", "port"],
  ["shared_buffers", undefined],
])("%s suggests %s", (unknown, expected) => {
  expect(suggestParameter(unknown)).toBe(expected);
});

test("an option, a variable and a file get the same hint", () => {
  const { configErrors, messages } = examineConfig({
    file: "/etc/pgpool.conf",
    readFile: (path) => (path === "/etc/pgpool.conf" ? "max_pool_size = 5\n" : undefined),
    osHostname: "host",
    overrides: parseOverrides({ PGPOOL_PARAMS_POOL_SIZE: "5" }, ["pool_size=5"]),
  });
  const unknown = [...configErrors, ...messages].filter((each) => /^unrecog/.test(each.message));
  expect(unknown.map(({ hint }) => hint)).toEqual(
    Array(3).fill('Perhaps you meant "default_pool_size".'),
  );
});

test("a PgBouncer setting suggests a parameter that it is converted to", () => {
  const context = { isSet: true, get: () => "verify-full", warn() {}, refuse() {} };
  const renamed = [...PGBOUNCER_SETTINGS]
    .filter(([name]) => findParam(name) === undefined)
    .map(([name, { convert, initial }]) => ({
      name,
      targets: Object.keys(convert(initial || "1", context)),
    }))
    .filter(({ targets }) => targets.length > 0);
  expect(renamed.length).toBeGreaterThan(20);
  const missed = renamed.filter(
    ({ name, targets }) => !targets.includes(suggestParameter(name) ?? ""),
  );
  expect(missed).toEqual([]);
});

test.each([
  ["pool_size", "default_pool_size"],
  ["port", "listen_port"],
  ["ssl_cert_file", "client_tls_cert_file"],
  ["pool_mod", "pool_mode"],
])("in pgbouncer.ini, %s suggests %s", (unknown, expected) => {
  expect(suggestSetting(unknown, [...PGBOUNCER_SETTINGS.keys()])).toBe(expected);
});
