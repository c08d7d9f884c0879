import { expect, test } from "bun:test";
import { PGBOUNCER_SETTINGS } from "../../../core/config/from_pgbouncer/settings.ts";
import { examineConfig, loadConfig } from "../../../core/config/load.ts";
import { isPgbouncerIni, pgbouncerSource } from "../../../core/config/pgbouncer_mode.ts";
import { reloadConfig } from "../../../core/config/reload.ts";
import { source } from "./files.ts";

const INI = "[databases]\napp = host=db\n[pgbouncer]\n";
const before = loadConfig(pgbouncerSource(source(INI)));
const reload = (text: string | undefined) =>
  reloadConfig(before, pgbouncerSource(source(text), before.converted), () => false);

test("the format is detected by content", () => {
  expect(isPgbouncerIni("pooler.conf", INI)).toBe(true);
  expect(isPgbouncerIni("main.ini", "; generated\r\n%include other.ini")).toBe(true);
  expect(isPgbouncerIni("pgpool.ini", "# [pgbouncer]\nport = 6432")).toBe(false);
});

test.each([undefined, "", "[databases]\napp = host=db"])(
  "a reload refuses the truncated file %j",
  (text) => {
    expect(reload(text).refusal).toBeDefined();
  },
);

test("auto_prepare stays off in transaction pooling", () => {
  const { config } = loadConfig(pgbouncerSource(source(`${INI}pool_mode = transaction`)));
  expect(config).toMatchObject({ pool_mode: "transaction", auto_prepare: false });
});

test("an error is reported once, and the pid file is still found", () => {
  const text = `${INI}listen_port = 99999\npidfile = /run/a.pid`;
  const { config, configErrors } = examineConfig(pgbouncerSource(source(text)));
  expect(configErrors).toMatchObject([{ line: 4 }]);
  expect(config.pid_file_name).toBe("/run/a.pid");
});

test("SHOW CONFIG has the values in effect, without secrets", () => {
  const { config } = reload(`${INI}listen_port = 7000\nauth_ldap_options = ldapbindpasswd=x`);
  expect(config.pgbouncer?.settings.get("listen_port")?.value).toBe("6432");
  expect(config.pgbouncer?.settings.get("auth_ldap_options")?.value).toBe("*****");
});

test("no changeable setting needs a restart", () => {
  const pending = [...PGBOUNCER_SETTINGS.keys()]
    .filter((name) => before.config.pgbouncer?.settings.get(name)?.isChangeable)
    .flatMap((name) => reload(`${INI}${name} = 2000`).messages)
    .flatMap(({ message }) => /"(\w+)" cannot be changed without/.exec(message)?.[1] ?? []);
  expect(pending).toEqual([]);
});

test("a reload changes backend 0 only when no entry uses it", () => {
  const added = reload(INI.replace("app", "first = host=other\napp")).config;
  expect(added.backends[0]?.hostname).toBe("db");
  expect(added.pools?.databases.get("first")?.host).toEqual(["other"]);
  expect(reload(INI.replace("=db", "=other")).config.backends[0]?.hostname).toBe("other");
});
