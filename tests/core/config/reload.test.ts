import { describe, expect, test } from "bun:test";
import { reloadConfig } from "../../../core/config/reload.ts";
import {
  rebase,
  refuseRelaxing,
  resetParameter,
  SettingRefused,
  setParameter,
} from "../../../core/config/session.ts";
import { load, source } from "./files.ts";

const reload = (before: string, after: string | undefined, isDown = false) =>
  reloadConfig(load(before), source(after), () => isDown);

describe("a reload", () => {
  test("applies and lists reloadable changes", () => {
    const { config, changed } = reload(
      "log_connections = off",
      "log_connections = on\nport = 2000",
    );
    expect(config.log_connections).toBe(true);
    expect(config.port).toBe(9999);
    expect(changed).toEqual(["log_connections"]);
  });

  test("is rejected for a syntax error, and reports other errors too", () => {
    const { config, messages, changed, refusal } = reload("", "log_connections = on\n;\nssl");
    expect(config.log_connections).toBe(false);
    expect(changed).toEqual([]);
    expect(refusal).toMatchObject({
      message: 'syntax error in configuration file "/etc/pgpool.conf"',
      detail: 'parse error at line 2: expected a parameter name, found ";"',
      line: 2,
    });
    expect(messages).toMatchObject([
      { severity: "WARNING", context: 'line 3 of configuration file "/etc/pgpool.conf"' },
    ]);
  });

  test.each(["backend_port128", "backend_weight", "backend_weightx"])(
    "reports the line of the invalid node index in %s",
    (name) => {
      const { refusal } = reload("backend_port0 = 5432", `backend_port0 = 5432\n${name} = 1`);
      expect(refusal).toMatchObject({ message: expect.stringContaining("index"), line: 2 });
    },
  );

  test("applies nothing when a value is invalid", () => {
    const { config, refusal } = reload("", "log_connections = on\nclient_idle_limit = x");
    expect(config.log_connections).toBe(false);
    expect(refusal).toMatchObject({
      message: 'invalid value for parameter "client_idle_limit": "x"',
      line: 2,
    });
  });

  test("applies nothing when parameters conflict", () => {
    const text = "process_management_mode = dynamic max_spare_children = 50";
    const { config, refusal } = reload("", text);
    expect(config).toEqual(load("").config);
    expect(refusal?.message).toBe(
      "invalid configuration, max_spare_children:50 can't be greater than num_init_children:32",
    );
  });

  test("resets removed reloadable parameters to their defaults", () => {
    const before = "log_connections = on\nssl_key = ''\nport = 1500\nport = 9999\nmax_pool = 9";
    const { config, messages, changed } = reload(before, "");
    expect(config).toMatchObject({ log_connections: false, port: 9999, max_pool: 9 });
    expect(changed).toEqual(["log_connections", "ssl_key"]);
    const gone = "is no longer in the configuration file";
    expect(messages).toEqual([
      {
        severity: "LOG",
        message: `parameter "log_connections" ${gone}, and was reset to its default`,
      },
      {
        severity: "LOG",
        message: `parameter "max_pool" ${gone}, but keeps its value until a restart`,
      },
    ]);
  });

  test("keeps a value whose line is still there, but wrong", () => {
    const { config } = reload("client_idle_limit = 5", "client_idle_limit = five");
    expect(config.client_idle_limit).toBe(5);
  });

  test("lists changed restart-only parameters, using their last occurrence", () => {
    const named = 'parameter "port" cannot be changed without restarting the server';
    const { config, messages } = reload("port = 1500", "port = 1500\nport = 2000");
    const context = 'invalid Context, value for parameter "port" cannot be changed';
    expect(config.port).toBe(1500);
    expect(messages).toEqual([
      { severity: "DEBUG2", message: context },
      { severity: "DEBUG2", message: context },
      { severity: "LOG", message: named },
    ]);
    const same = reload("port = 1500", "port = 2000\nport = 1500").messages;
    expect(same.map(({ message }) => message)).not.toContain(named);
  });

  test("of an unreadable file keeps everything", () => {
    const { config, refusal } = reload("log_connections = on", undefined);
    expect(config.log_connections).toBe(true);
    expect(refusal?.message).toBe('could not open configuration file "/etc/pgpool.conf"');
  });
});

describe("a reload of backends", () => {
  const address = "backend_hostname0 = 'a' backend_port0 = 5432";
  const one = `${address} backend_weight0 = 1`;

  test("adds a node in a slot that was unused", () => {
    const { config, added } = reload(one, `${one}\nbackend_hostname1 = 'b' backend_port1 = 5433`);
    expect(added).toEqual([1] as never);
    expect(config.backends.map(({ hostname }) => hostname)).toEqual(["a", "b"]);
  });

  const moved = "backend_hostname0 = 'x' backend_port0 = 1111 backend_weight0 = 1";
  const second = "\nbackend_hostname1 = 'b' backend_port1 = 5433";

  const replicated = "backend_clustering_mode = native_replication\n";

  test("changes the address of the only server, in native replication unless it also adds one", () => {
    const { config, messages } = reload(one, moved);
    expect(config.backends[0]).toMatchObject({ hostname: "x", port: 1111 });
    expect(messages).toEqual([]);
    expect(reload(replicated + one, replicated + moved).config.backends[0]?.hostname).toBe("x");
    expect(reload(replicated + one, replicated + moved + second).config.backends[0]?.hostname).toBe(
      "a",
    );
  });

  test("gives one of several nodes another address and data directory", () => {
    const { config, unapplied } = reload(
      one + second,
      `backend_data_directory0 = '/d' ${moved}${second}`,
    );
    expect(config.backends[0]).toMatchObject({ hostname: "x", port: 1111, data_directory: "/d" });
    expect(unapplied).toEqual([]);
  });

  test("removes a node with its settings", () => {
    const { config, messages, settings } = reload(`${one}${second} backend_weight1 = 2`, one);
    expect(config.backends).toMatchObject([{ hostname: "a", weightFraction: 1 }]);
    expect([messages, settings.has("backend_weight1")]).toEqual([[], false]);
  });

  test("never moves one of several replicas, and lists changes that need a restart", () => {
    const { config, messages, changed } = reload(
      replicated + one + second,
      replicated + moved + second,
    );
    expect(config.backends[0]).toMatchObject({ hostname: "a", port: 5432 });
    expect(changed).toEqual([]);
    expect(messages.slice(1)).toEqual(
      ["backend_hostname0", "backend_port0"].map((name) => ({
        severity: "LOG",
        message: `parameter "${name}" cannot be changed without restarting the server`,
      })),
    );
  });

  test("moves a data directory only while its node is down", () => {
    const text = `${one} backend_data_directory0 = '/d'`;
    expect(reload(one, text, false).config.backends[0]?.data_directory).toBe("");
    expect(reload(one, text, true).config.backends[0]?.data_directory).toBe("/d");
  });

  test("changes a weight and logs it", () => {
    const { config, messages } = reload(one, `${address} backend_weight0 = 0.5`);
    expect(config.backends[0]?.weight).toBe(0.5);
    expect(messages).toEqual([
      {
        severity: "LOG",
        message:
          "initializing pool configuration: backend weight for backend:0 changed from 1.000000 to 0.500000",
        detail: "This change will be effective from next client session",
      },
    ]);
  });

  test("removes no replica, and says that it stays", () => {
    const two = `${one}\nbackend_hostname1 = 'b' backend_port1 = 5433 backend_weight1 = 2`;
    const { config, messages } = reload(replicated + two, replicated + one);
    expect(config.backends[1]).toMatchObject({ hostname: "b", port: 5433, weight: 2 });
    expect(messages.slice(1)).toEqual([
      {
        severity: "WARNING",
        message: "backend 1 is no longer in the configuration file, but stays until a restart",
        hint: 'To take it out of service now, run "pcp_detach_node -n 1".',
      },
    ]);
  });

  test.each(["", "log_connections = off"])("changes nothing for a truncated file: %j", (text) => {
    const before = load(`${one} enable_pool_hba = on log_connections = on`);
    const { config, refusal } = reloadConfig(before, source(text), () => false);
    expect(config).toEqual(before.config);
    expect(refusal?.message).toBe(
      'no PostgreSQL server is defined in configuration file "/etc/pgpool.conf"',
    );
  });
});

describe("session-level settings", () => {
  const base = load("log_statement = off client_idle_limit = 10").config;

  test("change its configuration and no other", () => {
    const own = setParameter(base, "log_statement", "on");
    expect([own.log_statement, base.log_statement]).toEqual([true, false]);
    expect(setParameter(base, "client_idle_limit", "1min").client_idle_limit).toBe(60);
  });

  test("go back to the value of the file", () => {
    const own = setParameter(base, "client_idle_limit", "99");
    expect(resetParameter(own, base, "client_idle_limit")).toEqual(base);
  });

  test("survive a reload, which changes the others", () => {
    const own = setParameter(base, "log_statement", "on");
    const reloaded = load("log_statement = off client_idle_limit = 20 log_connections = on").config;
    const after = rebase(own, base, reloaded);
    expect(after).toEqual({ ...reloaded, log_statement: true });
  });

  test("yield to a reload that is stricter", () => {
    const own = setParameter(setParameter(base, "client_idle_limit", "8"), "log_statement", "on");
    const limitAfter = (text: string) => rebase(own, base, load(text).config).client_idle_limit;
    expect([5, 9, 0].map((limit) => limitAfter(`client_idle_limit = ${limit}`))).toEqual([5, 8, 8]);
  });

  test.each([
    ["log_statement", "on", ["on"], ["off"]],
    ["log_statement", "off", ["on", "off"], []],
    ["log_per_node_statement", "on", ["on"], ["off"]],
    ["log_client_messages", "on", ["on"], ["off"]],
    ["log_backend_messages", "terse", ["verbose"], ["none"]],
    ["log_error_verbosity", "verbose", ["default"], ["terse"]],
    ["log_min_messages", "warning", ["debug1", "notice"], ["error", "log", "fatal", "panic"]],
    ["client_idle_limit", "10", ["1", "10"], ["0", "11"]],
    ["client_idle_limit", "0", ["0", "999"], []],
    ["client_idle_limit_in_recovery", "10", ["-1", "5"], ["0", "11"]],
    ["client_idle_limit_in_recovery", "-1", ["-1"], ["0", "1"]],
    ["client_min_messages", "notice", ["error", "log"], []],
  ])("with %s = %s, an ordinary user may set %j but not %j", (name, value, allowed, refused) => {
    const { config } = load(`${name} = ${value}`);
    const set = (text: string) => () =>
      refuseRelaxing(setParameter(config, name, text), config, name);
    for (const text of allowed) expect(set(text)).not.toThrow();
    for (const text of refused) expect(set(text)).toThrow("permission denied");
  });

  test.each([
    ["zork", "1", 'unrecognized configuration parameter "zork"'],
    ["port", "2000", 'invalid Context, value for parameter "port" cannot be changed'],
    [
      "log_connections",
      "on",
      'invalid Context, value for parameter "log_connections" cannot be changed',
    ],
    [
      "backend_weight0",
      "1",
      'invalid Context, value for parameter "backend_weight0" cannot be changed',
    ],
    ["backend_weight", "1", 'parameter "backend_weight" expects the index value'],
    ["client_idle_limit", "x", 'invalid value for parameter "client_idle_limit": "x"'],
    ["client_min_messages", "x", 'invalid value for parameter "client_min_messages": "x"'],
  ])("%s = %s is rejected", (name, text, message) => {
    expect(() => setParameter(base, name, text)).toThrow(SettingRefused);
    expect(() => setParameter(base, name, text)).toThrow(message);
  });
});
