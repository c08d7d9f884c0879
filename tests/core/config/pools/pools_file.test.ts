import { describe, expect, test } from "bun:test";
import { examineConfig, toMessage } from "../../../../core/config/load.ts";
import { INT_MAX } from "../../../../core/config/parameters/param.ts";
import { usesTransactionPooling } from "../../../../core/config/pool_modes.ts";
import { formatIni, formatOptions } from "../../../../core/config/pools/ini.ts";
import { resolvePool } from "../../../../core/config/pools/resolve.ts";
import { reloadConfig } from "../../../../core/config/reload.ts";
import { consoleShows } from "../../../../core/reports/console/command.ts";
import { consoleTable } from "../../../../core/reports/console/show.ts";
import { view } from "../../reports/views.ts";
import { errorOf, load, source } from "../files.ts";

const POOLS = "/etc/pools.ini";
const CONF = "pools_file = 'pools.ini'\nbackend_hostname0 = 'db'\nbackend_port0 = 5432\n";
const loadPools = (entries: string, conf = "") =>
  load(CONF + conf, { [POOLS]: `[databases]\n${entries}` });
const resolve = (entries: string, conf = "", database = "app") =>
  resolvePool(loadPools(entries, conf).config, { database, user: "ann" });

describe("syntax", () => {
  test.each([
    "\ufeff[databases]\r\napp = dbname=shop pool_size=3\r\n\x1a",
    "[Databases] ; all\r\tapp\t=\tdbname = shop\tpool_size='3'  ",
    "# one\n[databases]\n; two\napp = user=old\n'app' = dbname=shop\u00a0pool_size=3",
    '[databases]\n"app"=pool_size=1 dbname=shop pool_size=3 min_pool_size=-1',
    "[databases]\napp = dbname=shop pool_size=3 ; was pool_size=9",
    "[databases]\napp = pool_size=3 dbname='shop'\t# it's the shop",
    "[databases]\n%include more/app.ini",
  ])("reads %j", (text) => {
    const { config } = load(CONF, {
      [POOLS]: text,
      "/etc/more/app.ini": "app = dbname=shop pool_size=3",
    });
    expect(config.pools?.databases).toEqual(new Map([["app", { dbname: "shop", pool_size: 3 }]]));
  });

  test("a value may start with a comment character", () => {
    const { pools } = loadPools("app = password=#1;x user= ;y # z").config;
    expect(pools?.databases.get("app")).toEqual({ password: "#1;x", user: ";y" });
  });

  test("a number in double quotes works in pgpool.conf, and elsewhere gets a hint", () => {
    expect(loadPools("", 'port = "6432"\n').config.port).toBe(6432);
    const hint = "Remove the double quotes around the value.";
    for (const [entries, conf] of [
      ['app = pool_size="3"', ""],
      ["", `port = '"6432"'\n`],
    ] as const)
      expect(() => loadPools(entries, conf)).toThrow(expect.objectContaining({ hint }));
  });

  test.each(["dbname=shop# c", "dbname='shop';c", "pool_size=5;c"])("%j gets a hint", (options) => {
    const hint = expect.stringContaining("put a space before it");
    expect(() => loadPools(`app = ${options}`)).toThrow(expect.objectContaining({ hint }));
  });

  test("formatted entries are read back unchanged", () => {
    const [name, password] = ['a "b" = c', "it's #1; x=y"];
    const value = formatOptions(new Map([["password", password]]));
    const { pools } = loadPools(formatIni([{ section: "databases", name, value }])).config;
    expect(pools?.databases.get(name)).toEqual({ password });
  });

  test.each([
    ["hunter2", "expected [section] or name = value"],
    ["app = password='hunter2", "option 1 is not key=value"],
    ["app = postgres://ann:hunter2@db/app", "option 1 is not key=value"],
    ["app = password=my hunter2", "option 2 is not key=value"],
    ["app = password=my hunter2=x", "unrecognized option after password"],
    ["app = user= password=hunter2", "option 1 has no value"],
    ["app = host=db,password=hunter2", "host must be"],
    ["app = pool_size=3;password=hunter2", "pool_size must be an integer"],
    ["app = poolsize=3", 'unrecognized option "poolsize"'],
    ["app = pool_mode=fast", "pool_mode must be one of"],
    ["app = host=@abstract", "host must be"],
    ["app = port=5433", "port requires host"],
    ["app = host=db target=standby", "target cannot be combined with host"],
    ["pgbouncer =", "reserved for the console"],
    ["[pgbouncer]\nauth_type = md5", "invalid section"],
    ["%include pools.ini", "includes itself"],
    ["%include other.ini", "missing or unreadable"],
  ])("reports %j once, with its line and without the password", (line, cause) => {
    const { configErrors } = examineConfig(source(CONF, { [POOLS]: `[databases]\n${line}` }));
    const messages = configErrors.map((error) => toMessage("ERROR", error));
    expect(JSON.stringify([messages, configErrors])).not.toContain("hunter2");
    expect(messages).toMatchObject([
      {
        message: expect.stringContaining(cause),
        context: `line 2 of configuration file "${POOLS}"`,
      },
    ]);
  });
});

describe("resolvePool", () => {
  test("without a file, every database has the global settings", () => {
    const { config } = load(
      "database_pool_mode_list = 'app:statement'\nquery_timeout = 1.1\ntransaction_timeout = 2min",
    );
    expect(resolvePool(config, { database: "app", user: "ann" })).toMatchObject({
      dbname: "app",
      user: "ann",
      isListed: false,
      mode: "statement",
      size: 20,
      queryTimeoutMs: 1100,
      transactionTimeoutMs: 120_000,
    });
  });

  test("only * accepts unlisted databases, and entries do not inherit from it", () => {
    expect(resolve("other =")).toBeUndefined();
    expect(resolve("* = pool_size=3")).toMatchObject({ dbname: "app", size: 3 });
    expect(resolve("* = pool_size=3\napp =")?.size).toBe(20);
  });

  test("users override databases, and entries override lists", () => {
    const [entry, userList] = [
      "app = pool_mode=transaction",
      "user_pool_mode_list = 'ann:statement'",
    ];
    expect(resolve(entry, "database_pool_mode_list = 'app:statement'")?.mode).toBe("transaction");
    expect(resolve(entry, userList)?.mode).toBe("statement");
    expect(resolve(`${entry}\n[users]\nann = pool_mode=session`, userList)?.mode).toBe("session");
  });

  test("a forced user has the server limits, and the client's user the client limits", () => {
    const pool = resolve(`app = user=svc password=pw
      [users]
      ann = pool_size=1 max_user_client_connections=2 client_idle_timeout=500ms
      svc = pool_size=3 max_user_client_connections=4`);
    expect(pool).toMatchObject({
      user: "svc",
      password: "pw",
      size: 3,
      maxUserClientConnections: 2,
      clientIdleTimeoutMs: 500,
    });
    expect(resolve("app = password=pw")?.password).toBeUndefined();
  });

  test.each([
    [-1, -1, 120_000],
    [0.5, -1, 500],
    [0, -1, 0],
    [5, 0, 0],
    [0, 7, 7000],
  ])("query_wait_timeout of %d for the database and %d for the user", (database, user, ms) => {
    const text = `app = query_wait_timeout=${database}\n[users]\nann = query_wait_timeout=${user}`;
    expect(resolve(text)?.queryWaitTimeoutMs).toBe(ms);
  });

  test("0 lifts pool_size but not a global limit", () => {
    const pool = resolve("app = pool_size=0 max_db_connections=0", "max_db_connections = 7");
    expect(pool).toMatchObject({ size: INT_MAX, maxDbConnections: 7 });
  });

  test("a host means the cluster only if that has no other server", () => {
    expect(resolve("app = host=db")?.server).toBeUndefined();
    expect(resolve("app = host=db port=5433")?.server?.port).toBe(5433);
    expect(resolve("app = host=db", "backend_port1 = 5432")?.server?.hosts).toEqual(["db"]);
  });

  test("auth_query runs in the database behind an alias", () => {
    expect(resolve("app = dbname=shop", "auth_dbname = ''")?.authDbname).toBe("shop");
    expect(resolve("app = auth_dbname=auth\nauth = dbname=roles")?.authDbname).toBe("roles");
  });
});

test("an entry's pool_mode counts as transaction pooling", () => {
  const entry = "app = pool_mode=transaction";
  expect(usesTransactionPooling(loadPools(entry).config)).toBe(true);
  const { message } = errorOf(() =>
    loadPools(entry, "backend_clustering_mode = native_replication"),
  );
  expect(message).toContain("pool_mode in pools_file must be session");
});

test("a reload applies both files or neither", () => {
  const before = loadPools("app =");
  const reload = (files: Record<string, string>) =>
    reloadConfig(before, source(`${CONF}default_pool_size = 9`, files), () => false);
  const { config } = reload({ [POOLS]: "[databases]\nnew =" });
  expect(resolvePool(config, { database: "new", user: "ann" })?.size).toBe(9);
  for (const files of [{}, { [POOLS]: "" }, { [POOLS]: "[databases]\nnew =\nbad = x" }]) {
    expect(reload(files).refusal).toBeDefined();
    expect(reload(files).config).toBe(before.config);
  }
});

test("the console lists unused entries, and no report has their passwords", () => {
  const { config } = loadPools(`unused = host=a,b dbname=shop user=svc password=hunter2 pool_size=3
    [users]
    zoe = pool_mode=statement max_user_connections=4
    [peers]
    2 = host=peer`);
  const show = (what: Parameters<typeof consoleTable>[0]) =>
    consoleTable(what, { ...view, config }, { now: 0, memory: [], hosts: [] }).rows.map(String);
  expect(show("databases")).toEqual([
    "unused,a,b,5432,shop,svc,3,0,0,,0,0,0,0,0,3600,round-robin,0,0",
  ]);
  expect(show("users")).toContain("zoe,statement,,,4,0,0,0");
  expect(show("peers")).toEqual(["2,peer,6432,20"]);
  for (const what of consoleShows)
    if (what !== "help" && what !== "blocked_statements")
      expect(show(what).join()).not.toContain("hunter2");
});
