/**
 * A session that migrates to another server has the same settings as a direct connection to
 * PostgreSQL, or is terminated. `FC_SEED` seeds the generated conversations, and `FC_RUNS` sets their
 * number per test, up to 120.
 */

import { expect, test } from "bun:test";
import { type Rng, rngOf } from "../../random.ts";
import { rotatedRows } from "../../runs.ts";
import {
  type Config,
  pcp,
  type TestCluster,
  untilStatuses,
  withTestCluster,
} from "../harness/failover_fixture.ts";
import {
  bind,
  cString,
  eventually,
  execute,
  frame,
  type Postgres,
  parse,
  RawClient,
  superuser,
  sync,
} from "../harness/harness.ts";

const { FC_RUNS = 12, FC_SEED = 20_261_122 } = process.env;
const login = { user: superuser, database: "test" };
const names = [
  ...["search_path", "role", "session_authorization", "work_mem", "DateStyle", "TimeZone"],
  ...["application_name", "default_transaction_isolation", "extra_float_digits", "app.tenant"],
];
const columns = names.map((name) => `NULLIF(current_setting('${name}', true), '') AS "${name}"`);
/** A `serializable` default is not sent to standbys. */
const onReader = `SELECT ${columns.filter((each) => !each.includes("isolation")).join()}`;
const onPrimary = `SELECT ${columns.join()}; SELECT WHERE false`;

const seemsToSet = `BEGIN SET CONSTRAINTS ALL DEFERRED;
  EXECUTE 'UPDATE ' || quote_ident(name) || ' SET n = n';
  PERFORM set_config('app.n', concat(':-)', 'it''s; ('), true);
  PERFORM set_config('app.tenant', lower(current_setting('app.n', true)), true::boolean); END`;
const copiesTenant =
  "BEGIN PERFORM set_config('app.tenant', current_setting('work_mem', true), false); END";

/** A string is a Query message; an array is extended-protocol statements with one Sync. */
type Request = string | readonly string[];
type Conversation = readonly Request[];

async function send(client: RawClient, conversation: Conversation): Promise<void> {
  for (const request of conversation) {
    if (typeof request === "string") client.send(frame("Q", cString(request)));
    else client.send(...request.flatMap((sql) => [parse("", sql), bind(""), execute()]), sync);
    await client.until("Z");
  }
}

/** Undefined when the session has ended. */
async function settingsOf(client: RawClient) {
  const found = [];
  for (const sql of [onReader, onPrimary]) {
    const { errors, rows } = await client.query(sql);
    if (errors.some(({ S, C }) => S === "FATAL" && C === "57P01")) return undefined;
    found.push({ errors, rows });
  }
  return found;
}

const directSettingsCache = new Map<Conversation, Awaited<ReturnType<typeof settingsOf>>>();

/** The settings on a direct connection. Cached, because all clusters have the same schema and defaults. */
async function directSettings({ port }: Postgres, conversation: Conversation) {
  const settings =
    directSettingsCache.get(conversation) ??
    (await RawClient.session({ host: "127.0.0.1", port }, login, async (direct) => {
      await send(direct, conversation);
      return await settingsOf(direct);
    }));
  directSettingsCache.set(conversation, settings);
  return settings;
}

/** Returns the sessions that `event` terminates. The others must match a direct connection. */
async function endedBy(
  { pgpool, nodes }: TestCluster,
  conversations: readonly Conversation[],
  event: () => Promise<void>,
): Promise<Conversation[]> {
  const [primary] = nodes as [Postgres];
  await primary.sql(`CREATE TABLE deferred (n int UNIQUE DEFERRABLE INITIALLY DEFERRED);
    GRANT ALL ON deferred TO PUBLIC;
    CREATE FUNCTION harmless() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN 1; END';
    CREATE PROCEDURE enters() LANGUAGE plpgsql AS 'BEGIN SET ROLE pg_monitor; END';
    CREATE FUNCTION leaves_role() RETURNS void LANGUAGE plpgsql AS 'BEGIN RESET ROLE; END';
    CREATE FUNCTION seems_to_set(name text) RETURNS void LANGUAGE plpgsql AS $$ ${seemsToSet} $$;
    CREATE FUNCTION copies_tenant() RETURNS void LANGUAGE plpgsql AS $$ ${copiesTenant} $$;
    CREATE FUNCTION sets_tenant() RETURNS text RETURN set_config('search_path', 'tenant', false)`);
  for (const standby of nodes.slice(1)) await standby.catchUpWith(primary);
  const sessions = [];
  try {
    for (const conversation of conversations) {
      const client = await pgpool.loginAllNodes(login, 60_000);
      const expected = await directSettings(primary, conversation);
      sessions.push({ conversation, client, expected });
      await send(client, conversation);
    }
    await event();
    const ended: Conversation[] = [];
    for (const { conversation, client, expected } of sessions) {
      const found = { conversation, settings: await settingsOf(client) };
      if (found.settings === undefined) ended.push(conversation);
      else expect(found).toEqual({ conversation, settings: expected });
    }
    return ended;
  } finally {
    for (const { client } of sessions) client.destroy();
  }
}

const tenant = ["SET search_path = tenant", "SET ROLE pg_monitor"];
/** What Django and psqlODBC send on each new connection. */
const atLogin = [
  "SELECT set_config('TimeZone', 'America/Chicago', false)",
  "SET DateStyle = 'ISO';SET extra_float_digits = 2;show transaction_isolation",
];
const known: readonly Conversation[] = [
  tenant,
  ...atLogin.flatMap((sql) => [[sql], ["BEGIN", sql, "COMMIT"], ["BEGIN", sql, "ROLLBACK"]]),
  [["SET extra_float_digits = 3"], ["SET application_name = 'PostgreSQL JDBC Driver'"]],
  [["SELECT current_setting('jit'), set_config('jit', 'off', false)"]],
  [...tenant, ["SELECT set_config('jit', 'off', false)"]],
  ["SET client_min_messages TO warning; SET TIME ZONE INTERVAL '+02:00' HOUR TO MINUTE;"],
  [["SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE"]],
  ["SET DateStyle = 'SQL' -- the format", "SET DateStyle = 'DMY'"],
  ["BEGIN", "SET app.tenant = 1", "COMMIT", "BEGIN", "SET app.tenant = 2", "ROLLBACK"],
  ["BEGIN", "SET app.tenant = 1", "SELECT 1/0", "ROLLBACK"],
  [["SET app.tenant = 1", "SELECT 1/0"]],
  ["BEGIN", "SET app.tenant = 1", "SELECT 1/0; COMMIT", "ROLLBACK", "SET app.tenant = 2"],
  [...tenant, "SELECT pg_advisory_unlock_all(); CLOSE ALL; UNLISTEN *; RESET ALL;"],
  [...tenant, "DISCARD ALL", "SET work_mem = '7MB'"],
  ["SET work_mem = '7MB'", "SET SESSION AUTHORIZATION pg_monitor"],
  [...tenant, "SELECT public.harmless()"],
  ["SET app.tenant = 'José\\'; SET work_mem = '7MB'", "SET client_encoding = LATIN1"],
  ["BEGIN; SELECT 1", "SET app.tenant = 1", "ANALYZE deferred", "COMMIT"],
  [
    "SET app.tenant = 1",
    "BEGIN; SELECT 1",
    "SET LOCAL work_mem = 99; SET LOCAL app.n = 1",
    "COMMIT",
  ],
  ["BEGIN", "SAVEPOINT a", "SET app.tenant = 1", "ROLLBACK TO a", "COMMIT"],
  ["BEGIN", "SET app.tenant = 1", "SAVEPOINT a", "SELECT 1/0", "ROLLBACK TO a", "COMMIT"],
  ["BEGIN", "SET app.tenant = 1", "SAVEPOINT a", "SELECT 1/0", "COMMIT"],
  ["BEGIN", "SAVEPOINT a", "SET app.tenant = 1", "ROLLBACK TO a; RELEASE a", "COMMIT"],
  ["BEGIN", "SET app.tenant = 1", "SAVEPOINT a", "SELECT 1/0", "ROLLBACK TO a; RELEASE a", "END"],
  ["BEGIN", "SET app.tenant = 1", "SAVEPOINT a; SELECT 1; RELEASE a", "COMMIT; BEGIN", "ROLLBACK"],
  ["BEGIN", "SET app.tenant = 1", "ROLLBACK; BEGIN", "COMMIT"],
  ["BEGIN", "SET app.tenant = 1", "SELEKT", "ROLLBACK"],
  ["BEGIN", "SET app.tenant = 1", `DELETE FROM deferred ${" ".repeat(2 ** 21)}`, "END"],
  ["BEGIN", "SET app.tenant = 1", "INSERT INTO deferred VALUES (1), (1)", "COMMIT"],
  [["INSERT INTO deferred VALUES (1), (1)", "SET work_mem = '7MB'"]],
  ["SET ROLE pg_monitor; SET app.tenant = 1; SELECT 1/0"],
  ["SELECT harmless()"],
  ["DELETE FROM deferred WHERE n < harmless()"],
  ["SELECT sets_tenant()", "RESET ALL"],
  ["DO 'BEGIN SET app.tenant = 1; END'", "RESET ALL"],
  ["DO $$ BEGIN PERFORM set_config('app.tenant', '1', true); UPDATE deferred SET n = n; END $$"],
  ["BEGIN; SET app.tenant = 1; CREATE TEMP TABLE own (); SELECT 1/0; COMMIT", "ROLLBACK"],
  ["SELECT seems_to_set('deferred')"],
  ["BEGIN", "SELECT sets_tenant()", "DO 'BEGIN SET ROLE pg_monitor; END'", "ROLLBACK"],
  ["BEGIN", "CALL enters()", "SELECT 1/0", "ROLLBACK AND CHAIN", "COMMIT"],
  ["SET ROLE pg_monitor", "SELECT sets_tenant()", "RESET ALL"],
  [`DO $$ DECLARE name text := 'deferred'; ${seemsToSet} $$`],
];
/** Only the primary has these settings. */
const setByCode: readonly Conversation[] = [
  ["SELECT sets_tenant()"],
  [["SELECT sets_tenant()"], "SELECT 1"],
  ["CALL enters()"],
  ["SELECT copies_tenant()"],
  [`DO $$ ${copiesTenant} $$`],
  ["DO 'BEGIN PERFORM sets_tenant(); END'"],
  ["DO 'BEGIN SET ROLE pg_monitor; END'", "RESET ALL"],
  ["SET app.tenant = 1", "SELECT sets_tenant()"],
  ["CALL enters()", "BEGIN", "CALL enters()", "ROLLBACK"],
  ["BEGIN", "CALL enters()", "COMMIT AND CHAIN", "ROLLBACK"],
  ["BEGIN", "CALL enters()", "SELECT 1; COMMIT; BEGIN; SELECT 1/0", "ROLLBACK"],
  ["BEGIN", "CALL enters(); COMMIT; BEGIN", "ROLLBACK"],
  ["SELECT sets_tenant()", ["RESET ALL", "SELECT 1/0"]],
  ["SET ROLE pg_monitor", "SELECT leaves_role()", "RESET ALL"],
  ["SET app.tenant = 1", "DO 'BEGIN SET ROLE pg_monitor; END'"],
];
const unknown: readonly Conversation[] = [
  ["SET app.tenant = 1; COMMIT; SELECT 1/0"],
  ["BEGIN; SET app.tenant = 1; SAVEPOINT a; SELECT 1/0", "ROLLBACK TO a", "COMMIT"],
  ["SELECT setseed(0); SELECT 1/0"],
  ["BEGIN", "SET app.tenant = 1", "SAVEPOINT a; RELEASE b", "ROLLBACK TO a", "COMMIT"],
  ["BEGIN", "SET app.tenant = 1", Array.from({ length: 1000 }, () => "SAVEPOINT a"), "COMMIT"],
  ["BEGIN", "SET LOCAL work_mem = '7MB'", "SET work_mem FROM CURRENT", "COMMIT"],
  ["SET client_encoding = LATIN1", "SET app.tenant = 'ü'"],
  ["SELECT set_config('jit', 'off', false), set_config('app.tenant', '1', false)"],
  ...setByCode,
  ["SET work_mem = '7MB'; SELECT set_config('app.tenant', current_setting('work_mem'), false)"],
  [Array.from({ length: 201 }, (_, i) => `SET app.n${i} = 1`)],
];

const statements = [
  ...tenant,
  ...["SET work_mem = '5MB'", "SET work_mem = '6MB'", "SET LOCAL work_mem = '7MB'"],
  ...["SET app.tenant = 1", "SET app.tenant = 2", "SET app.tenant TO DEFAULT", "SET work_mem = x"],
  ...["SET DateStyle = 'SQL'", "SET DateStyle = 'DMY'", "RESET DateStyle", "SET TIME ZONE 3"],
  ...["SET default_transaction_isolation = 'repeatable read'", "RESET ALL", "RESET ROLE"],
  ...["BEGIN", "BEGIN", "COMMIT", "COMMIT", "ROLLBACK", "COMMIT AND CHAIN", "ROLLBACK AND CHAIN"],
  ...["SAVEPOINT a", "ROLLBACK TO a", "RELEASE a", "SELECT 1", "SELECT 1/0"],
  "INSERT INTO public.deferred VALUES (1), (1)",
];

function randomConversation(rng: Rng): Conversation {
  const several = (most: number) =>
    Array.from({ length: 1 + rng(most) }, () => statements[rng(statements.length)] as string);
  const requests = Array.from({ length: 2 + rng(7) }, () => {
    const variant = rng(20);
    if (variant === 0) return "DISCARD ALL";
    return variant < 7 ? several(3) : several(variant < 10 ? 3 : 1).join("; ");
  });
  return [...requests, rng(2) === 0 ? "COMMIT" : "ROLLBACK"];
}

const withSavepoints = [
  ...["SET work_mem = '5MB'", "SET work_mem = '6MB'", "SET app.tenant = 1", "SET TIME ZONE 3"],
  ...["RESET ALL", "SAVEPOINT a", "SAVEPOINT a", "SAVEPOINT b", "SAVEPOINT b", "SELECT 1/0"],
  ...["ROLLBACK TO a", "ROLLBACK TO a", "ROLLBACK TO b", "RELEASE a", "RELEASE b"],
];

/** Generates no multi-statement query, so all settings are known. */
function randomTransaction(rng: Rng): Conversation {
  const one = () => withSavepoints[rng(withSavepoints.length)] as string;
  const requests = Array.from({ length: 3 + rng(9) }, () => (rng(3) ? one() : [one(), one()]));
  const repair = rng(2) === 0 ? [] : ["ROLLBACK TO b"];
  return ["BEGIN", "SAVEPOINT a", one(), "SAVEPOINT b", ...requests, ...repair, "COMMIT"];
}

const rng = rngOf(Number(FC_SEED));
const sample = (generate: (rng: Rng) => Conversation) =>
  Array.from({ length: Math.min(Number(FC_RUNS), 120) }, () => generate(rng));
const generated = () => sample(randomConversation);
const withCluster =
  (standbys: number, config: Config, body: (testCluster: TestCluster) => Promise<void>) => () =>
    withTestCluster(standbys, { num_init_children: 290, max_pool: 1, ...config }, body);

async function restart({ nodes: [primary], pgpool }: TestCluster): Promise<void> {
  await primary?.stop();
  await primary?.start();
  await pgpool.untilServing();
}

async function failOver({ nodes: [primary], pgpool }: TestCluster): Promise<void> {
  await primary?.stop();
  await pgpool.logged(/failover: set new primary node: [12]/, 30_000);
}

const restarting = { backend_flag0: "DISALLOW_TO_FAILOVER" };
const promoting = { failover_method: "promote", recovery_user: superuser };

for (const [what, standbys, config, event] of rotatedRows([
  ["a restart of the only server", 0, restarting, restart],
  ["a restart of the primary", 1, { ...restarting, backend_weight0: 0 }, restart],
  [
    "a failover to a standby that serves no reads",
    1,
    { ...promoting, backend_weight1: 0 },
    failOver,
  ],
  ["a failover without load balancing", 1, { ...promoting, load_balance_mode: false }, failOver],
]))
  test(
    `${what} ends only the sessions whose settings are unknown`,
    withCluster(standbys, config, async (testCluster) => {
      const others = generated();
      const conversations = [...known, ...sample(randomTransaction), ...unknown, ...others];
      const ended = await endedBy(testCluster, conversations, () => event(testCluster));
      expect(ended.filter((conversation) => !others.includes(conversation))).toEqual([...unknown]);
      expect(ended.length - unknown.length).toBeLessThan(others.length / 2);
    }),
  );

for (const statement_level_load_balance of rotatedRows([false, true], 1))
  test(
    `a failover keeps the settings of sessions that read on any node, statement_level_load_balance = ${statement_level_load_balance}`,
    withCluster(2, { ...promoting, statement_level_load_balance }, async (testCluster) => {
      const others = generated();
      const ended = await endedBy(testCluster, [...known, ...setByCode, ...others], () =>
        failOver(testCluster),
      );
      expect(ended.filter((conversation) => !others.includes(conversation))).toEqual([
        ...setByCode,
      ]);
    }),
  );

for (const pool_mode of rotatedRows(["session", "transaction"]))
  test(
    `${pool_mode}: reads keep their settings when their standby is lost`,
    withCluster(2, { pool_mode, backend_weight0: 0 }, async (testCluster) => {
      const lose = async () => {
        await testCluster.nodes[1]?.stop();
        await untilStatuses(testCluster.pgpool, "up down up");
      };
      expect(await endedBy(testCluster, [...known, ...unknown, ...generated()], lose)).toEqual([]);
    }),
  );

for (const pool_mode of rotatedRows(["session", "transaction"], 1))
  test(
    `${pool_mode}: reads are load balanced after the login settings of Django and psqlODBC`,
    withCluster(1, { pool_mode, backend_weight0: 0 }, async ({ pgpool, nodes }) => {
      const read = `SELECT ${["port", "TimeZone", "extra_float_digits"].map((name) => `current_setting('${name}')`)}`;
      await pgpool.sessionAllNodes(login, async (client) => {
        const responses = [];
        for (const sql of atLogin) responses.push((await client.query(sql)).rows);
        expect(responses).toEqual([[["America/Chicago"]], [["read committed"]]]);
        const [row] = await eventually(
          async () => (await client.query(read)).rows,
          (rows) => rows[0]?.[0] === String(nodes[1]?.port),
        );
        expect(row?.slice(1)).toEqual(["America/Chicago", "2"]);
      });
    }),
  );

test(
  "reads succeed after a multi-statement query sets a serializable default with set_config()",
  withCluster(1, { backend_weight0: 0 }, ({ pgpool }) =>
    RawClient.session(pgpool.tcp, login, async (client) => {
      const call = "SELECT set_config('default_transaction_isolation', 'serializable', false)";
      await send(client, [`${call}; SET app.tenant = 1`]);
      for (const sql of ["SELECT 1", "BEGIN ISOLATION LEVEL READ COMMITTED", "SELECT 1", "COMMIT"])
        expect([sql, (await client.query(sql)).errors]).toEqual([sql, []]);
    }),
  ),
);

test(
  "reads do not see a SET whose commit failed",
  withCluster(1, { backend_weight0: 0 }, async (testCluster) => {
    const segment = ["INSERT INTO deferred VALUES (1), (1)", "SET work_mem = '7MB'"];
    const ends = ["COMMIT; SELECT 1", "SELECT 1; COMMIT", "PREPARE TRANSACTION 'a'"];
    const blocks = ends.map((end) => ["BEGIN", ...segment, end]);
    const conversations = [[segment], [segment.toReversed()], ...blocks, ...generated()];
    expect(await endedBy(testCluster, conversations, async () => {})).toEqual([]);
  }),
);

test(
  "without a primary a serializable session reads on the standby, and its isolation level is restored after promotion",
  withCluster(1, { search_primary_node_timeout: 1 }, async ({ pgpool, nodes }) => {
    const [primary, standby] = nodes as [Postgres, Postgres];
    const ask = "SELECT current_setting('transaction_isolation') AS level, current_user; SELECT";
    await RawClient.session(pgpool.tcp, login, async (client) => {
      await send(client, [...tenant, "SET default_transaction_isolation = serializable"]);
      await primary.stop();
      await pgpool.logged(/failover: set new primary node: -1/, 30_000);
      expect((await client.query(ask)).rows[0]).toEqual(["read committed", "pg_monitor"]);
      await standby.sql("SELECT pg_promote()");
      await eventually(
        async () => (await client.query(ask)).rows[0],
        (row) => row?.join() === "serializable,pg_monitor",
      );
    });
  }),
);

test(
  "a session continues without the settings of its lost transaction",
  withCluster(0, restarting, async (testCluster) => {
    await testCluster.nodes[0]?.sql(`CREATE FUNCTION f(is_local bool) RETURNS text RETURN set_config('work_mem', '8MB', is_local);
      CREATE FUNCTION local() RETURNS text RETURN set_config('a.b', '', true)`);
    const transactions: readonly (readonly [before: Conversation, after: Conversation])[] = [
      [["SELECT local()"], ["COMMIT"]],
      [
        ["SELECT f(false)", "DO 'BEGIN SET work_mem = 99; END'"],
        ["SELECT 1", "ROLLBACK"],
      ],
      [
        ["SET work_mem = '8MB'", "SAVEPOINT a"],
        ["SELECT 1", "ROLLBACK TO a; RELEASE a", "ROLLBACK"],
      ],
    ];
    const sessions = [];
    for (const [before, after] of transactions) {
      const client = await RawClient.login(testCluster.pgpool.tcp, login, 60_000);
      await send(client, ["SET work_mem = '7MB'", "BEGIN", ...before]);
      sessions.push({ client, after });
    }
    await restart(testCluster);
    for (const { client, after } of sessions) {
      await send(client, after);
      expect([after, await client.rows("SHOW work_mem")]).toEqual([after, [{ work_mem: "7MB" }]]);
      client.destroy();
    }
  }),
);

test("ROLLBACK does not undo a setting made by a DO block in a prepared transaction", () =>
  withTestCluster(
    0,
    restarting,
    (testCluster) =>
      RawClient.session(testCluster.pgpool.tcp, login, async (client) => {
        const block = "DO 'BEGIN SET app.tenant = 1; END'";
        await send(client, ["BEGIN", block, ["PREPARE TRANSACTION 'a'", "BEGIN"], "ROLLBACK"]);
        await restart(testCluster);
        expect(await settingsOf(client)).toBeUndefined();
      }),
    { settings: { max_prepared_transactions: 1 } },
  ));

test(
  "a session without SELECT privilege on pg_proc survives a restart",
  withCluster(0, restarting, async (testCluster) => {
    await testCluster.nodes[0]?.sql(`CREATE FUNCTION f() RETURNS int RETURN 1; CREATE USER blind;
      REVOKE SELECT ON pg_proc FROM PUBLIC`);
    await RawClient.session(testCluster.pgpool.tcp, { ...login, user: "blind" }, async (client) => {
      await client.rows("DO 'BEGIN PERFORM f(); END'");
      await restart(testCluster);
      expect(await client.rows("SELECT current_user")).toEqual([{ current_user: "blind" }]);
    });
  }),
);

test(
  "a session that has called a harmless function needs no new login to the new primary",
  withCluster(1, { ...promoting, backend_weight0: 0 }, async (testCluster) => {
    const [primary, standby] = testCluster.nodes as [Postgres, Postgres];
    await primary.sql("CREATE FUNCTION f() RETURNS int RETURN 1; CREATE USER app SUPERUSER");
    await standby.catchUpWith(primary);
    await testCluster.pgpool.sessionAllNodes({ ...login, user: "app" }, async (client) => {
      await send(client, ["PREPARE p AS SELECT current_user", "EXECUTE p"]);
      await send(client, [...tenant, "SELECT public.f(); SELECT"]);
      await primary.sql("ALTER USER app NOLOGIN");
      await standby.catchUpWith(primary);
      await failOver(testCluster);
      expect(await client.rows("EXECUTE p")).toEqual([{ current_user: "pg_monitor" }]);
    });
  }),
);

test(
  "a session that has called a harmless function reads on the standby while no primary is found",
  withCluster(1, { search_primary_node_timeout: 0, backend_weight0: 0 }, async (testCluster) => {
    const conversation = [...tenant, "SELECT public.harmless(); SELECT"];
    const lose = async () => {
      await testCluster.nodes[0]?.stop();
      await untilStatuses(testCluster.pgpool, "down up");
    };
    expect(await endedBy(testCluster, [conversation], lose)).toEqual([]);
  }),
);

test(
  "a session ends when the new primary rejects one of its settings",
  withCluster(0, restarting, async (testCluster) => {
    await testCluster.nodes[0]?.sql("CREATE ROLE dropped");
    const client = await RawClient.login(testCluster.pgpool.tcp, login);
    await client.rows("SET ROLE dropped");
    await testCluster.nodes[0]?.sql("DROP ROLE dropped");
    await restart(testCluster);
    expect((await client.query("SELECT 1")).errors).toMatchObject([
      { S: "FATAL", C: "57P01", D: 'DB node 0 rejected them: role "dropped" does not exist' },
    ]);
    client.destroy();
  }),
);

test(
  "reads keep their settings when replication lag moves them to another standby",
  withCluster(
    2,
    { backend_weight0: 0, delay_threshold: 1, prefer_lower_delay_standby: true },
    async ({ pgpool, nodes }) => {
      const [primary] = nodes as [Postgres];
      const read = "SELECT current_setting('port') AS port, current_user";
      const readOn = (client: RawClient, isWanted: (port: number) => boolean) =>
        eventually(
          async () => (await client.rows(read))[0] ?? {},
          ({ port }) => isWanted(Number(port)),
        );
      await pgpool.sessionAllNodes(login, async (client) => {
        await send(client, tenant);
        const { port } = await readOn(client, (port) => port !== primary.port);
        const lagging = nodes.find((node) => node.port === Number(port)) as Postgres;
        await lagging.sql("SELECT pg_wal_replay_pause()");
        await primary.sql("CREATE TABLE t ()");
        // A read while both standbys lag would move the session to the primary.
        await eventually(async () => {
          const behind = (await pgpool.show("pool_nodes")).filter(
            ({ replication_delay }) => replication_delay !== "0",
          );
          return behind.map(({ port }) => port).join() === String(lagging.port);
        });
        const isOther = (port: number) => port !== primary.port && port !== lagging.port;
        expect(await readOn(client, isOther)).toMatchObject({ current_user: "pg_monitor" });
      });
    },
  ),
);

test(
  "reads keep their settings when a reload enables statement_level_load_balance",
  withCluster(2, { backend_weight0: 0 }, async ({ pgpool }) => {
    await RawClient.session(pgpool.tcp, login, async (client) => {
      await send(client, tenant);
      pgpool.reload({ statement_level_load_balance: true });
      await eventually(
        async () => (await client.query("PGPOOL SHOW statement_level_load_balance")).rows,
        (rows) => rows[0]?.[0] === "on",
      );
      for (let i = 0; i < 40; i++)
        expect(await client.rows("SELECT current_user")).toEqual([{ current_user: "pg_monitor" }]);
    });
  }),
);

for (const pool_mode of rotatedRows(["session", "transaction"]))
  test(
    `${pool_mode}: pcp_promote_node ends a session that would lose its temporary table`,
    withCluster(1, { pool_mode, sr_check_period: 600 }, async ({ pgpool, nodes }) => {
      const client = await RawClient.login(pgpool.tcp, login);
      await client.rows("CREATE TEMP TABLE own (n int)");
      await nodes[1]?.promote();
      await pcp(pgpool, "promote_node", "1");
      await untilStatuses(pgpool, "down up");
      expect((await client.query("TABLE own")).errors).toMatchObject([{ S: "FATAL", C: "57P01" }]);
      client.destroy();
    }),
  );
