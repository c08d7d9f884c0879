/** In native replication the main node checks deferred keys before any node commits. */

import { expect } from "bun:test";
import {
  cString,
  eventually,
  frame,
  gatherResult,
  RawClient,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";
import type { Target } from "../harness/raw_client.ts";
import {
  codesOf,
  connect,
  run,
  sharedReplicas,
  untilWaiting,
  valuesOn,
} from "../harness/replicated_fixture.ts";

const deferredTest = await testNeeding("dist/pgpool", "postgres");
const withReplicas = sharedReplicas();

const tables = `CREATE TABLE parent (id int PRIMARY KEY, v int); INSERT INTO parent VALUES (1, 0), (2, 0);
  CREATE TABLE child (id int REFERENCES parent INITIALLY DEFERRED)`;
const query = (sql: string) => frame("Q", cString(sql));
const runs = (sql: string, name = "") => [parse(name, sql), bind(name), execute()];

const commits: Record<string, readonly Buffer[]> = {
  "a COMMIT in a Query": [query("COMMIT")],
  "a COMMIT in an Execute": [...runs("COMMIT"), sync],
  "a COMMIT behind a write in a query string": [
    query("UPDATE parent SET v = 2 WHERE id = 2; COMMIT"),
  ],
};

for (const [name, commit] of Object.entries(commits)) {
  deferredTest(
    `${name} that ends in a deadlock on the main node commits on no node`,
    () =>
      withReplicas(async ({ nodes, pgpool }) => {
        await pgpool.sql(tables);
        const writer = await connect(pgpool.tcp);
        // Another client's statement has got so far on the main node when the others have not run it yet.
        const other = await connect(nodes[0] ?? pgpool.tcp);
        await run(
          other,
          "SET deadlock_timeout = '1h'",
          "BEGIN",
          "SELECT FROM parent WHERE id = 1 FOR UPDATE",
        );
        await run(writer, "SET deadlock_timeout = '10ms'");
        // The last transaction is one that pgpool knows by its bytes.
        for (let i = 0; i < 12; i++) {
          await run(
            writer,
            "BEGIN",
            "INSERT INTO child VALUES (NULL)",
            "UPDATE parent SET v = 1 WHERE id = 2",
          );
          if (i < 11) await run(writer, "COMMIT");
        }
        await run(writer, "INSERT INTO child VALUES (1)");
        const updating = other.query("UPDATE parent SET v = 3 WHERE id = 2");
        await untilWaiting(nodes[0]);
        writer.send(...commit);
        const result = gatherResult(await writer.until("Z"));
        expect([codesOf(result), result.status]).toEqual([["40P01"], "I"]);
        await updating;
        await other.terminate();
        expect(await valuesOn(nodes, "SELECT count(id) FROM child")).toEqual(["0", "0"]);
        await run(writer, "INSERT INTO child VALUES (2)");
        expect(await valuesOn(nodes, "SELECT count(id) FROM child")).toEqual(["1", "1"]);
        await writer.terminate();
      }),
    60_000,
  );
}

deferredTest("keys are checked first even when no INSERT has followed their definition", () =>
  withReplicas(async ({ nodes, pgpool }) => {
    await pgpool.sql("CREATE DATABASE updated");
    const login = { user: superuser, database: "updated" };
    const writer = await RawClient.login(pgpool.tcp, login);
    const other = await RawClient.login(nodes[0] ?? pgpool.tcp, login);
    await run(
      writer,
      "CREATE TABLE parent AS SELECT id, 0 AS v FROM generate_series(1, 2) AS id",
      "CREATE TABLE child AS SELECT 2 AS id",
      "ALTER TABLE parent ADD PRIMARY KEY (id)",
      "ALTER TABLE child ADD FOREIGN KEY (id) REFERENCES parent INITIALLY DEFERRED",
      "SET deadlock_timeout = '10ms'",
    );
    await run(other, "SET deadlock_timeout = '1h'", "BEGIN");
    await run(other, "SELECT FROM parent WHERE id = 1 FOR UPDATE");
    await run(writer, "BEGIN", "UPDATE parent SET v = 1 WHERE id = 2", "UPDATE child SET id = 1");
    const updating = other.query("UPDATE parent SET v = 3 WHERE id = 2");
    await untilWaiting(nodes[0]);
    expect(codesOf(await writer.query("COMMIT"))).toEqual(["40P01"]);
    await updating;
    await Promise.all([other.terminate(), writer.terminate()]);
    for (const node of nodes) expect(await node.value("SELECT id FROM child", "updated")).toBe("2");
  }),
);

deferredTest("a new deferred trigger runs at the COMMIT, where its own checks are deferred", () =>
  withReplicas(async ({ nodes, pgpool }) => {
    const client = await connect(pgpool.tcp);
    await run(client, tables, "INSERT INTO child VALUES (1)");
    await run(
      client,
      `CREATE FUNCTION adds() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN INSERT INTO child VALUES (NEW.v); INSERT INTO parent VALUES (NEW.v); RETURN NULL; END'`,
      `CREATE CONSTRAINT TRIGGER late AFTER UPDATE ON parent INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION adds(); UPDATE parent SET v = 7 WHERE id = 1`,
    );
    await run(client, "BEGIN", "UPDATE parent SET v = 8 WHERE id = 1", "COMMIT");
    expect(await valuesOn(nodes, "SELECT sum(id) FROM child")).toEqual(["16", "16"]);
    await client.terminate();
  }),
);

const bad = "INSERT INTO child VALUES (9)";
const conversations: readonly (readonly Buffer[])[] = [
  [query(bad)],
  [...runs(bad), sync],
  [query("BEGIN"), query(bad), query("COMMIT")],
  [query("BEGIN"), query(bad), query("COMMIT AND CHAIN"), query("SELECT 1")],
  [query(`BEGIN; ${bad}; COMMIT; SELECT 1`)],
  [...runs("BEGIN"), ...runs(bad), ...runs("COMMIT"), ...runs("SELECT 1"), sync],
  [
    query("BEGIN"),
    query(bad),
    ...runs("END", "e"),
    sync,
    query("BEGIN"),
    bind("e"),
    execute(),
    sync,
  ],
  [
    query("BEGIN"),
    parse("", "COMMIT"),
    bind("", [], { portal: "p" }),
    sync,
    query(bad),
    execute("p"),
    sync,
  ],
  [
    query("BEGIN"),
    query("SET application_name = 'x'"),
    query("SAVEPOINT a"),
    query(bad),
    query("END"),
  ],
  [
    query("BEGIN"),
    query(bad),
    query("INSERT INTO parent VALUES (9)"),
    query("DELETE FROM child"),
    query("END"),
  ],
  [
    query("BEGIN"),
    query("INSERT INTO child VALUES (1)"),
    query("COMMIT AND CHAIN"),
    query(bad),
    query("ROLLBACK"),
  ],
];

deferredTest(
  "a client gets PostgreSQL's responses when a deferred key is violated",
  () =>
    withReplicas(async ({ nodes, pgpool }) => {
      const [main] = nodes;
      if (main === undefined) throw new Error("no main node");
      const login = { user: superuser, database: "test" };
      const runScenario = (target: Target, messages: readonly Buffer[]) =>
        RawClient.session(target, login, async (client) => {
          await run(
            client,
            "DROP TABLE IF EXISTS child, parent",
            tables,
            "INSERT INTO child VALUES (2)",
          );
          const all = [...messages, query("SELECT count(*) FROM child")];
          client.send(...all);
          const frames = [];
          for (const [type] of all)
            if (type === 0x51 || type === 0x53) frames.push(...(await client.until("Z")));
          return frames.map(({ type, body }) => (type === "T" ? type : `${type} ${body}`));
        });
      for (const messages of conversations) {
        const expected = await runScenario(main, messages);
        expect(await runScenario(pgpool.tcp, messages)).toEqual(expected);
        const [first, second] = await valuesOn(nodes, "SELECT count(*) FROM child");
        expect(second).toBe(first);
      }
    }),
  60_000,
);

deferredTest("statement_timeout does not end the check, as it does not end a COMMIT", () =>
  withReplicas(async ({ nodes, pgpool }) => {
    await pgpool.sql(tables);
    const writer = await connect(pgpool.tcp);
    const other = await connect(nodes[0] ?? pgpool.tcp);
    await run(other, "BEGIN", "SELECT FROM parent FOR UPDATE");
    await run(writer, "BEGIN", "INSERT INTO child VALUES (1)", "SET statement_timeout = 300");
    const committing = writer.query("COMMIT");
    const isLate = `SELECT count(*) FROM pg_stat_activity
      WHERE wait_event_type = 'Lock' AND query_start < now() - interval '400 ms'`;
    await Promise.race([
      committing,
      eventually(
        () => valuesOn(nodes, isLate),
        ([count]) => count === "1",
      ),
    ]);
    await other.terminate();
    expect(await committing).toMatchObject({ errors: [], tags: ["COMMIT"] });
    expect(await writer.rows("SHOW statement_timeout")).toEqual([{ statement_timeout: "300ms" }]);
    expect(await valuesOn(nodes, "SELECT count(*) FROM child")).toEqual(["1", "1"]);
    await writer.terminate();
  }),
);

deferredTest("pg_constraint is read once for many transactions", () =>
  withReplicas(async ({ nodes, pgpool }) => {
    await pgpool.sql("CREATE TABLE a (v int)");
    const client = await connect(pgpool.tcp);
    await run(client, "SET log_statement = 'all'");
    const logged = nodes[0]?.log().length;
    for (let i = 0; i < 3; i++) await run(client, "BEGIN", "UPDATE a SET v = 1", "COMMIT");
    await run(client, "DELETE FROM a");
    await client.terminate();
    expect(
      nodes[0]
        ?.log()
        .slice(logged)
        .match(/condeferrable/g),
    ).toHaveLength(1);
  }),
);

deferredTest(
  "a role that may not read pg_constraint can insert",
  () =>
    withReplicas(async ({ nodes, pgpool }) => {
      await pgpool.sql("CREATE ROLE ann LOGIN");
      await pgpool.sql("CREATE DATABASE hardened OWNER ann");
      for (const node of nodes)
        await node.sql("REVOKE SELECT ON pg_constraint FROM PUBLIC", "hardened");
      await RawClient.session(pgpool.tcp, { user: "ann", database: "hardened" }, async (client) => {
        await run(client, tables, "INSERT INTO child VALUES (1)");
        expect(codesOf(await client.query(bad))).toEqual(["23503"]);
      });
    }),
  60_000,
);
