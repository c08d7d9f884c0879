/**
 * In native replication a write uses the current defaults, even when its transaction's snapshot
 * lacks them.
 */

import { expect } from "bun:test";
import { encodedClient } from "../harness/encoded_client.ts";
import {
  cString,
  eventually,
  frame,
  gatherResult,
  RawClient,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import {
  codesOf,
  connect,
  run,
  sharedReplicas,
  valuesOn,
  withReplicas as withOwnReplicas,
} from "../harness/replicated_fixture.ts";

const snapshotTest = await testNeeding("dist/pgpool", "postgres");
const withReplicas = sharedReplicas("x");

const later = "DEFAULT clock_timestamp() + '1 day'";
const begin = "BEGIN ISOLATION LEVEL REPEATABLE READ";
const insert = "INSERT INTO t (i) VALUES (1)";
const plain = "CREATE TABLE t (i int, a timestamptz)";
const setDefault = `ALTER TABLE t ALTER a SET ${later}`;

/** The definitions before the snapshot, and their change after it. */
const changes = {
  "a first default": [plain, setDefault],
  "another default": ["CREATE TABLE t (i int, a timestamptz DEFAULT now())", setDefault],
  "a new column": ["CREATE TABLE t (i int)", `ALTER TABLE t ADD a timestamptz ${later}`],
  "a new table": ["CREATE TABLE u ()", `${plain}; ${setDefault}`],
  "a table that is recreated": [plain, `DROP TABLE t; ${plain}; ${setDefault}`],
  "a domain's default": [
    "CREATE DOMAIN d AS timestamptz; CREATE TABLE t (i int, a d)",
    `ALTER DOMAIN d SET ${later}`,
  ],
} as const;

/** Another client makes `change` after the snapshot. The transaction runs `own` before its INSERT. */
const expectOneTime = (definitions: string, change: string, ...own: string[]) =>
  withReplicas(async ({ pgpool, nodes }) => {
    await pgpool.sql(definitions);
    const client = await connect(pgpool.tcp);
    await client.during(async () => {
      await run(client, begin, "SELECT 1");
      await pgpool.sql(change);
      await run(client, ...own, insert, "COMMIT");
    });
    const [first, second] = await valuesOn(nodes, "SELECT max(a) FROM t WHERE a > now()");
    expect(first).not.toBeNull();
    expect(second).toBe(first);
  });

for (const [title, [definitions, change]] of Object.entries(changes))
  snapshotTest(`${title} after the snapshot gives the same timestamp on all nodes`, () =>
    expectOneTime(definitions, change),
  );

const withDefault = "CREATE TABLE t (i int, a timestamptz DEFAULT now())";
const domain = "CREATE DOMAIN d AS int";
const changeDomain = "ALTER DOMAIN d SET DEFAULT 1";

/** The definitions before the snapshot, another client's change after it, and what the transaction does before its write. */
const ownChanges = {
  truncated: [withDefault, setDefault, "TRUNCATE t"],
  locked: [
    `${withDefault}; ALTER TABLE t ADD g int GENERATED ALWAYS AS (i + 1) STORED`,
    setDefault,
    "LOCK t",
  ],
  altered: [
    "CREATE TABLE t (i int)",
    "ALTER TABLE t ADD b int",
    `ALTER TABLE t ADD a timestamptz ${later}`,
  ],
  created: [domain, changeDomain, `CREATE TABLE t (i d, a timestamptz ${later})`],
} as const;

for (const [title, [definitions, change, own]] of Object.entries(ownChanges))
  snapshotTest(`a changed table that the transaction has ${title} gets one timestamp`, () =>
    expectOneTime(definitions, change, own),
  );

snapshotTest("a temporary table does not get the columns of the table that it hides", () =>
  withReplicas(async ({ pgpool }) => {
    await pgpool.sql(`${domain}; ${withDefault}`);
    const client = await connect(pgpool.tcp);
    await client.during(async () => {
      await run(client, "CREATE TEMP TABLE t (i d)", begin, "SELECT 1");
      await pgpool.sql(changeDomain);
      await run(client, insert, "COMMIT", "DROP TABLE t");
    });
  }),
);

snapshotTest("the current columns are read with the session's search_path and encoding", () =>
  withReplicas(async ({ pgpool, nodes }) => {
    await pgpool.sql(`CREATE TABLE 表 (i int); CREATE SCHEMA x CREATE TABLE 表 (i int)`);
    const client = await connect(pgpool.tcp);
    await client.during(async () => {
      const send = await encodedClient(client, "SJIS", "表", "extended");
      await run(client, "SET client_encoding = SJIS", begin, "SET LOCAL search_path = x");
      await run(client, "SELECT 1");
      await pgpool.sql(`ALTER TABLE x.表 ADD 時 timestamptz ${later}`);
      await send("INSERT INTO # VALUES (1)");
      await run(client, "COMMIT");
    });
    const [first, second] = await valuesOn(nodes, "SELECT max(時) FROM x.表");
    expect(second).toBe(first);
  }),
);

snapshotTest("without an extra connection only the write to a changed table fails", () =>
  withReplicas(async ({ pgpool }) => {
    await pgpool.sql(`CREATE ROLE single LOGIN CONNECTION LIMIT 1; ${plain}; CREATE TABLE u (i int);
      GRANT USAGE ON SCHEMA public TO single; GRANT ALL ON t, u TO single`);
    await RawClient.session(pgpool.tcp, { user: "single", database: "test" }, async (client) => {
      await run(client, begin, "SELECT 1");
      await pgpool.sql(setDefault);
      await run(client, "INSERT INTO u VALUES (1)");
      expect(codesOf(await client.query(insert))).toEqual(["40001"]);
      await run(client, "ROLLBACK", begin, "SELECT 1", insert, "COMMIT");
    });
  }),
);

snapshotTest("the write continues when the main node is lost during the extra login", () =>
  withOwnReplicas(
    2,
    { failover_on_backend_shutdown: true },
    async ({ pgpool, nodes: [main, other] }) => {
      await pgpool.sql(plain);
      const parameters = { options: "-c post_auth_delay=2", application_name: "slow" };
      const login = { user: superuser, database: "test", parameters };
      await RawClient.session(pgpool.tcp, login, async (client) => {
        await run(client, begin, "SELECT 1");
        await pgpool.sql(setDefault);
        client.send(frame("Q", cString(insert)));
        await eventually(
          async () => main?.log().match(/connection authorized.*=slow/g)?.length,
          (logIns) => logIns === 2,
        );
        await main?.stop("immediate");
        expect(codesOf(gatherResult(await client.until("Z")))).toEqual([]);
        await run(client, "COMMIT");
      });
      expect(await other?.value("SELECT count(*) FROM t WHERE a > now()")).toBe("1");
    },
    { log_connections: "on" },
  ),
);
