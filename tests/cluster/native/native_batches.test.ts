/** Statement batching in replication modes, with real servers. */

import { expect } from "bun:test";
import { snapshotInSegment } from "../../../proxy/session/native/extended/segment_messages.ts";
import { rotatedRows } from "../../runs.ts";
import type { TestCluster } from "../harness/failover_fixture.ts";
import {
  bind,
  cString,
  eventually,
  execute,
  frame,
  gatherResult,
  type Postgres,
  parse,
  RawClient,
  superuser,
  sync,
  testNeeding,
} from "../harness/harness.ts";
import { describePortal } from "../harness/messages.ts";
import { valuesOn, withReplicas } from "../harness/replicated_fixture.ts";

const batchTest = await testNeeding("dist/pgpool", "postgres");
const login = { user: superuser, database: "test" };
const modes = [
  ["native_replication", {}],
  ["snapshot_isolation", { default_transaction_isolation: "repeatable read" }],
] as const;

/** `S` is a Sync, `Q ` begins a Query, and any other text is a statement of the extended protocol. */
function messagesOf(step: string): Buffer {
  if (step === "S") return sync;
  if (step.startsWith("Q ")) return frame("Q", cString(step.slice(2)));
  return Buffer.concat([parse("", step), bind(""), describePortal(), execute()]);
}

/** Sends all steps at once. Returns the types of the answers, and what they say, for each ReadyForQuery. */
async function send(client: RawClient, steps: readonly string[]) {
  client.send(Buffer.concat(steps.map(messagesOf)));
  const responses = [];
  for (const _ of steps.filter((step) => step === "S" || step.startsWith("Q "))) {
    const frames = await client.until("Z");
    const { rows, tags, errors, status } = gatherResult(frames);
    const types = frames.map(({ type }) => type).join("");
    responses.push({ types, rows, tags, status, codes: errors.map(({ C }) => C) });
  }
  return responses;
}

const tables = `
  CREATE TABLE plain (n int PRIMARY KEY);
  CREATE TABLE numbered (id serial, n int UNIQUE);
  CREATE TABLE timed (n int, at timestamptz DEFAULT now());
  CREATE TABLE audit (id serial, n int);
  CREATE FUNCTION audited() RETURNS trigger LANGUAGE plpgsql AS
    'BEGIN INSERT INTO audit (n) VALUES (NEW.n); RETURN NULL; END';
  CREATE TRIGGER audited AFTER INSERT ON plain FOR EACH ROW EXECUTE FUNCTION audited();
`;
const rowsOf = (table: string) =>
  `SELECT string_agg(t::text, ' ' ORDER BY t::text) FROM ${table} t`;
const count = "SELECT count(*) FROM plain";
const waiting = "FROM pg_stat_activity WHERE wait_event_type = 'Lock'";

const untilWaiting = (node: Postgres | undefined) =>
  eventually(
    async () => await node?.value(`SELECT count(*) ${waiting}`),
    (found) => found === "1",
  );

async function expectSameRows({ nodes }: TestCluster): Promise<void> {
  for (const table of ["plain", "numbered", "timed", "audit"]) {
    const [first, second] = await valuesOn(nodes, rowsOf(table));
    expect([table, second]).toEqual([table, first ?? null]);
  }
}

/** Each kind of work, whole and with an error in each position. */
function* pipelines(): Generator<readonly string[]> {
  let n = 0;
  const into = (table: string) => () => `INSERT INTO ${table} (n) VALUES (${++n})`;
  const [plain, numbered, timed] = [into("plain"), into("numbered"), into("timed")];
  const reads = () => count;
  const works = [
    [[reads, reads], "SELECT 1 / (count(*) - count(*)) FROM plain"],
    [[reads, () => "S", reads, () => "S", reads], "SELECT n FROM missing"],
    [
      [plain, plain, () => `UPDATE plain SET n = -n WHERE n = ${n}`],
      "INSERT INTO plain VALUES (0)",
    ],
    [
      [plain, () => "S", numbered, () => "S", timed, () => "S", reads],
      "INSERT INTO plain VALUES (0)",
    ],
    [
      [plain, () => "COMMIT", () => "BEGIN", numbered, () => "ROLLBACK", timed],
      "INSERT INTO plain VALUES (0)",
    ],
    [[numbered, numbered, plain, numbered], "INSERT INTO numbered (n) VALUES (0)"],
    [[plain, timed, plain, timed, reads], "INSERT INTO plain VALUES ('x')"],
    [[() => "SET LOCAL work_mem = '5MB'", () => "SHOW work_mem"], "SET work_mem = 'x'"],
  ] as const;
  for (const begin of [[], ["BEGIN"], ["Q BEGIN"], ["BEGIN", "S"], ["BEGIN READ ONLY"]]) {
    for (const [work, failing] of works) {
      for (let at = -1; at <= work.length; at++) {
        const steps: string[] = work.map((make) => make());
        if (begin.length === 0 && steps[0]?.startsWith("SET")) steps[0] = "SET work_mem = '6MB'";
        if (at >= 0) steps.splice(at, 0, failing);
        yield [...begin, ...steps, "S", ...(begin.length > 0 ? ["Q COMMIT"] : [])];
      }
    }
  }
  // Statements for all nodes in front of a read or a write.
  for (const make of [plain, numbered, timed, reads, () => "INSERT INTO plain VALUES (0)"]) {
    for (const work of [() => [`Q ${make()}`], () => [make(), "S"]]) {
      const end = () => [...work(), "Q ROLLBACK TO a", "Q COMMIT"];
      yield [
        "Q START TRANSACTION",
        "Q SAVEPOINT a",
        ...work(),
        "Q RELEASE a",
        "Q SAVEPOINT a",
        ...end(),
      ];
      yield ["Q DISCARD ALL", ...work(), "Q DISCARD ALL", "Q BEGIN", ...work(), "Q COMMIT"];
    }
    for (const lead of [
      "SAVEPOINT a",
      "RELEASE a",
      "RELEASE b",
      "SET work_mem = '7MB'",
      "SET work_mem = 'x'",
    ])
      yield [
        "Q BEGIN",
        "Q SAVEPOINT a",
        "Q SELECT",
        lead,
        make(),
        "S",
        "Q ROLLBACK TO a",
        "Q COMMIT",
      ];
    for (const begin of [["BEGIN"], ["Q BEGIN"], ["BEGIN", "S"]]) {
      for (const leading of [
        ["SAVEPOINT a"],
        ["SET LOCAL work_mem = '9MB'", "SAVEPOINT a", "RELEASE a", "SAVEPOINT a"],
        ["SAVEPOINT a", "SET work_mem = 'x'"],
        ["SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", "SAVEPOINT a"],
        ["SET TRANSACTION READ ONLY"],
      ])
        yield [...begin, ...leading, make(), "S", "Q ROLLBACK TO a", make(), "S", "Q COMMIT"];
    }
    yield ["SET application_name = 'a'", "SET work_mem = '8MB'", make(), "S", "Q SHOW work_mem"];
  }
}

const [insert, update] = ["INSERT INTO plain VALUES (1)", "UPDATE timed SET n = 1"];

/**
 * A test in each mode, in which `holder` has locked the row that `update` changes. `client` has run `insert` and
 * `update` before.
 */
function lockedRowTest(
  title: string,
  runScenario: (testCluster: TestCluster, holder: RawClient, client: RawClient) => Promise<void>,
): void {
  const body = async (testCluster: TestCluster) => {
    const { pgpool } = testCluster;
    await pgpool.sql(tables);
    await pgpool.sql("INSERT INTO timed (n) VALUES (0)");
    const holder = await RawClient.login(pgpool.tcp, login);
    const client = await RawClient.login(pgpool.tcp, login);
    await send(client, ["BEGIN", insert, update, "S", "Q ROLLBACK"]);
    await send(holder, ["BEGIN", update, "S"]);
    await runScenario(testCluster, holder, client);
    for (const each of [holder, client]) await each.terminate();
  };
  for (const [mode, settings] of rotatedRows(modes, 1)) {
    const config = { backend_clustering_mode: mode, backend_weight0: 0 };
    batchTest(`${title}: ${mode}`, () => withReplicas(2, config, body, settings), 120_000);
  }
}

for (const [mode, settings] of rotatedRows(modes)) {
  const config = { backend_clustering_mode: mode, backend_weight0: 0 };

  batchTest(
    `a pipeline is answered as by one server, wherever it fails: ${mode}`,
    async () => {
      const body = async (testCluster: TestCluster) => {
        const [main] = testCluster.nodes;
        if (main === undefined) throw new Error("no main node");
        await main.sql("CREATE DATABASE alone");
        const { host, port } = main;
        const direct = await RawClient.login({ host, port }, { ...login, database: "alone" });
        const client = await RawClient.login(testCluster.pgpool.tcp, login);
        for (const each of [direct, client]) {
          await each.rows(tables);
          for (const table of ["plain", "numbered"])
            await each.rows(`INSERT INTO ${table} (n) VALUES (0)`);
        }
        for (const steps of pipelines()) {
          expect([steps, await send(client, steps)]).toEqual([steps, await send(direct, steps)]);
        }
        await expectSameRows(testCluster);
        for (const sql of ["plain", "numbered", "audit"].map(rowsOf)) {
          expect(await client.rows(sql)).toEqual(await direct.rows(sql));
        }
        for (const each of [direct, client]) await each.terminate();
      };
      await withReplicas(2, config, body, settings);
    },
    120_000,
  );
}

lockedRowTest(
  "others commit while a statement waits, and its cancel leaves the nodes consistent",
  async (testCluster, holder, client) => {
    const { nodes, pgpool } = testCluster;
    for (const [i, begin] of [[], ["BEGIN"], ["Q BEGIN"]].entries()) {
      const responses = send(client, [...begin, insert, update, "S", "Q ROLLBACK"]);
      await untilWaiting(nodes[0]);
      await pgpool.sql(`INSERT INTO numbered (n) VALUES (${i})`);
      await nodes[0]?.sql(`SELECT pg_cancel_backend(pid) ${waiting}`);
      expect((await responses).flatMap(({ codes }) => codes)).toEqual(["57014"]);
    }
    await holder.rows("COMMIT");
    await client.rows(insert);
    expect(await valuesOn(nodes, rowsOf("audit"))).toEqual(["(5,1)", "(5,1)"]);
    await expectSameRows(testCluster);
  },
);

lockedRowTest(
  "a trigger takes the same sequence values on all nodes when the next write waits for a lock",
  async ({ nodes, pgpool }, holder, client) => {
    const responses = send(client, [insert, update, "S"]);
    await untilWaiting(nodes[0]);
    await pgpool.sql("INSERT INTO plain VALUES (2)");
    await holder.rows("ROLLBACK");
    expect((await responses).flatMap(({ codes }) => codes)).toEqual([]);
    expect(await valuesOn(nodes, rowsOf("audit"))).toEqual(["(2,1) (3,2)", "(2,1) (3,2)"]);
  },
);

lockedRowTest(
  "a read after a write of its segment runs on the main node, which sees their deadlock with another client",
  async (testCluster, holder, client) => {
    const [main] = testCluster.nodes;
    await holder.rows("LOCK numbered");
    const responses = send(client, [insert, "TABLE numbered", "S"]);
    await untilWaiting(main);
    const outcomes = await Promise.all([responses, send(holder, [`Q ${insert}`, "Q COMMIT"])]);
    expect(outcomes.flat().flatMap(({ codes }) => codes)).toEqual(["40P01"]);
    expect(await valuesOn(testCluster.nodes, count)).toEqual(["1", "1"]);
  },
);

/** A test with one client, after which the nodes must have the same rows. */
function oneClientTest(
  title: string,
  runScenario: (client: RawClient, testCluster: TestCluster) => Promise<void>,
): void {
  const body = async (testCluster: TestCluster) => {
    await testCluster.pgpool.sql(tables);
    const client = await RawClient.login(testCluster.pgpool.tcp, login);
    await runScenario(client, testCluster);
    await expectSameRows(testCluster);
    await client.terminate();
  };
  const settings = { max_prepared_transactions: 1 };
  batchTest(title, () => withReplicas(2, { backend_weight0: 0 }, body, settings), 120_000);
}

oneClientTest("DDL rolled back in its segment is not cached", async (client) => {
  const timed = "INSERT INTO timed (n) VALUES (1)";
  await send(client, ["ALTER TABLE timed ALTER at DROP DEFAULT", count, timed, "SELECT 1/0", "S"]);
  await client.rows(timed);
});

oneClientTest(
  "DISCARD and a held cursor are in the transaction of their segment",
  async (client) => {
    const codes = async (...steps: string[]) =>
      (await send(client, [...steps, "S"])).flatMap((response) => response.codes);
    expect(await codes(insert, "DISCARD ALL")).toEqual(["25001"]);
    await client.rows("CREATE TEMP TABLE kept ()");
    expect(await codes(insert, "DISCARD TEMP", "SELECT 1/0")).toEqual(["22012"]);
    expect(await codes("DECLARE c CURSOR WITH HOLD FOR SELECT 1", "SELECT 1/0")).toEqual(["22012"]);
    expect(await codes("TABLE kept", "FETCH c")).toEqual(["34000"]);
    expect(await client.rows(count)).toEqual([{ count: "0" }]);
  },
);

oneClientTest("an EXECUTE among other statements gets a default that is new", async (client) => {
  await client.rows("PREPARE w AS INSERT INTO plain (n) VALUES ($1)");
  for (const [i, text] of ["EXECUTE w(1); SELECT 1", "SELECT 1; EXECUTE w(2)"].entries()) {
    await client.rows(`ALTER TABLE plain ADD at${i} timestamptz`);
    await client.rows(`ALTER TABLE plain ALTER at${i} SET DEFAULT now()`);
    await client.rows(text);
  }
});

oneClientTest(
  "a PREPARE TRANSACTION that is cancelled on the main node ends the transaction on all",
  async (client, { nodes }) => {
    const [main] = nodes as [Postgres];
    await client.rows(`
      CREATE CONSTRAINT TRIGGER late AFTER INSERT ON timed INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION audited()`);
    const locker = await directly(main);
    await locker.rows("BEGIN; LOCK audit");
    await send(client, ["BEGIN", "INSERT INTO timed (n) VALUES (1)", "S"]);
    const responses = send(client, ["Q PREPARE TRANSACTION 'a'"]);
    await untilWaiting(main);
    await main.sql(`SELECT pg_cancel_backend(pid) ${waiting}`);
    expect(await responses).toMatchObject([{ codes: ["57014"], status: "I" }]);
    expect(await client.rows(count)).toEqual([{ count: "0" }]);
    await locker.terminate();
  },
);

oneClientTest(
  "an insert beside an EXECUTE takes the lock for its sequence",
  async (client, testCluster) => {
    await client.rows("CREATE TABLE counted (id serial)");
    await client.rows("PREPARE r AS SELECT 1");
    await client.rows("PREPARE w AS INSERT INTO counted DEFAULT VALUES");
    const locks = `SELECT count(*) FROM pg_locks
    WHERE relation = 'counted'::regclass AND mode = 'ShareRowExclusiveLock'`;
    for (const text of ["EXECUTE r; INSERT INTO counted DEFAULT VALUES", "SELECT 1; EXECUTE w"]) {
      await client.rows("BEGIN");
      await client.rows(text);
      expect(await testCluster.nodes[0]?.value(locks)).toBe("1");
      await client.rows("COMMIT");
    }
  },
);

const directly = ({ host, port }: Postgres) => RawClient.login({ host, port }, login);

batchTest(
  "a read that fails does not release the locks of the write before it until all nodes have run that",
  async () => {
    const body = async (testCluster: TestCluster) => {
      const [main, other] = testCluster.nodes as [Postgres, Postgres];
      const [update, failing, remove] = [
        "UPDATE plain SET n = n",
        "SELECT 1/0",
        "DELETE FROM plain",
      ];
      await testCluster.pgpool.sql(tables);

      // If the main node got the read with the write, another client could delete the row before the other node has it.
      await testCluster.pgpool.sql("INSERT INTO plain VALUES (1)");
      const [first, second] = [await directly(main), await directly(other)];
      const [onMain] = await send(first, [update, failing, "S"]);
      await testCluster.pgpool.sql(remove);
      const [onOther] = await send(second, [update, "S"]);
      expect([onMain?.tags, onOther?.tags]).toEqual([["UPDATE 1"], ["UPDATE 0"]]);

      // The same clients through pgpool, while the other node is slow to begin the write.
      await testCluster.pgpool.sql("INSERT INTO plain VALUES (1)");
      await other.sql(`
        CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS
          'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
        CREATE TRIGGER slow BEFORE UPDATE ON plain EXECUTE FUNCTION slow()`);
      await second.rows("SELECT pg_advisory_lock(1)");
      const client = await RawClient.login(testCluster.pgpool.tcp, login);
      const responses = send(client, ["BEGIN", update, failing, "S", "Q ROLLBACK"]);
      await untilWaiting(other);
      const removing = testCluster.pgpool.sql(remove);
      await untilWaiting(main);
      await second.rows("SELECT pg_advisory_unlock(1)");
      expect((await responses)[0]).toMatchObject({ tags: ["BEGIN", "UPDATE 1"], codes: ["22012"] });
      await removing;
      expect(await valuesOn(testCluster.nodes, count)).toEqual(["0", "0"]);
      for (const each of [first, second, client]) await each.terminate();
    };
    await withReplicas(2, {}, body);
  },
  120_000,
);

lockedRowTest(
  "the client gets the commit response while its next write waits for a lock",
  async (testCluster, holder, client) => {
    client.send(Buffer.concat([insert, "S", update, "S"].map(messagesOf)));
    expect(gatherResult(await client.until("Z")).tags).toEqual(["INSERT 0 1"]);
    await untilWaiting(testCluster.nodes[0]);
    expect(await valuesOn(testCluster.nodes, count)).toEqual(["1", "1"]);
    await holder.rows("ROLLBACK");
    expect(gatherResult(await client.until("Z")).tags).toEqual(["UPDATE 1"]);
    await expectSameRows(testCluster);
  },
);

// If the other node got the read at once, the LOCK would wait for it there, and the commit for the LOCK.
batchTest(
  "a read for another node takes no lock while the commit before it waits on the main node",
  async () => {
    const body = async ({ nodes, pgpool }: TestCluster) => {
      const [main, other] = nodes as [Postgres, Postgres];
      await pgpool.sql(tables);
      await pgpool.sql(`
        CREATE CONSTRAINT TRIGGER late AFTER INSERT ON timed INITIALLY DEFERRED
          FOR EACH ROW EXECUTE FUNCTION audited()`);
      const locker = await RawClient.login(pgpool.tcp, login);
      const client = await RawClient.login(pgpool.tcp, login);
      const steps = ["INSERT INTO timed (n) VALUES (1)", "S", "BEGIN", "TABLE audit", "S"];
      await send(client, [...steps, "Q COMMIT"]);
      // The LOCK has run on the main node, and the other node is slow to begin it.
      const direct = await directly(other);
      await direct.rows("SELECT pg_advisory_lock(1)");
      const lock = "DO 'BEGIN PERFORM pg_advisory_xact_lock(1); LOCK audit; END'";
      const locking = send(locker, ["Q BEGIN", `Q ${lock}`, "Q COMMIT"]);
      await untilWaiting(other);
      const responses = send(client, [...steps, "Q COMMIT"]);
      await untilWaiting(main);
      await direct.rows("SELECT pg_advisory_unlock(1)");
      expect([...(await locking), ...(await responses)].flatMap(({ codes }) => codes)).toEqual([]);
      for (const each of [locker, client, direct]) await each.terminate();
    };
    await withReplicas(2, { backend_weight0: 0 }, body);
  },
  120_000,
);

/** Logs in until a session has this load-balance node, which is chosen at random. */
async function readingOn({ pgpool }: TestCluster, { port }: Postgres): Promise<RawClient> {
  for (let tries = 0; tries < 100; tries++) {
    const client = await RawClient.login(pgpool.tcp, login);
    const [response] = await send(client, ["Q SELECT inet_server_port()"]);
    if (response?.rows[0]?.[0] === String(port)) return client;
    await client.terminate();
  }
  throw new Error(`no session reads on port ${port}`);
}

for (const onWrite of ["off", "dml_adaptive"]) {
  batchTest(
    `a read for another node takes no lock while the write before it waits on a third node: ${onWrite}`,
    async () => {
      const body = async (testCluster: TestCluster) => {
        const { nodes, pgpool } = testCluster;
        const [, second, third] = nodes as [Postgres, Postgres, Postgres];
        await pgpool.sql(`${tables}
          CREATE MATERIALIZED VIEW total AS ${count};
          CREATE FUNCTION refreshed() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN REFRESH MATERIALIZED VIEW total; RETURN NULL; END';
          CREATE TRIGGER refreshed AFTER INSERT ON plain EXECUTE FUNCTION refreshed()`);
        const [client, locker] = [
          await readingOn(testCluster, second),
          await readingOn(testCluster, third),
        ];
        const [write, read, lock] = [["BEGIN", insert], "TABLE timed", "Q LOCK timed"] as const;

        // If the second node got the read with the write, each client would wait for the other on another node.
        await send(locker, ["Q BEGIN", "Q TABLE total"]);
        const direct = await Promise.all(nodes.map(directly));
        const [toMain, toSecond, toThird] = direct as [RawClient, RawClient, RawClient];
        await send(toMain, [...write, "S"]);
        await send(toSecond, [...write, read, "S"]);
        const writing = send(toThird, [...write, "S"]);
        await untilWaiting(third);
        const locking = send(locker, [lock, "Q COMMIT"]);
        await untilWaiting(second);
        await toSecond.rows("ROLLBACK");
        await Promise.all([locking, writing]);
        for (const each of [toMain, toThird]) await each.rows("ROLLBACK");

        // The same clients through pgpool, when the second node has answered all that it was sent.
        await send(client, [...write, read, "S", "Q ROLLBACK"]); // the catalogs are asked here
        await send(locker, ["Q BEGIN", "Q TABLE total"]);
        const responses = send(client, [...write, read, "S"]);
        await untilWaiting(third);
        const holders = (table: string) => `SELECT count(DISTINCT pid) FROM pg_locks
          JOIN pg_stat_activity USING (pid) WHERE relation = '${table}'::regclass AND state <> 'active'`;
        await eventually(
          () => second.value(holders("total")),
          (found) => found === "1",
        );
        const outcomes = [...(await send(locker, [lock, "Q COMMIT"])), ...(await responses)];
        expect(outcomes.flatMap(({ codes }) => codes)).toEqual([]);
        expect(await valuesOn(nodes, holders("timed"))).toEqual(["0", "1", "0"]);
        for (const each of [client, locker, ...direct]) await each.terminate();
      };
      const config = { disable_load_balance_on_write: onWrite, backend_weight0: 0 };
      await withReplicas(3, config, body);
    },
    120_000,
  );
}

// Within one turn for both snapshots the COMMIT would wait for the first read, which waits for the COMMIT.
batchTest(
  "of two reads with a Sync each, the second sees the commit for which the first has waited",
  async () => {
    const [mode, settings] = modes[1];
    const body = async ({ nodes, pgpool }: TestCluster) => {
      await pgpool.sql(tables);
      const holder = await RawClient.login(pgpool.tcp, login);
      const client = await RawClient.login(pgpool.tcp, login);
      await send(holder, ["BEGIN", "INSERT INTO plain VALUES (1)", "LOCK plain", "S"]);
      const responses = send(client, ["TABLE plain", "S", "TABLE plain", "S"]);
      await untilWaiting(nodes[1]);
      await holder.rows("COMMIT");
      expect((await responses).map(({ rows }) => rows)).toEqual([[], [["1"]]]);
      for (const each of [holder, client]) await each.terminate();
    };
    await withReplicas(2, { backend_clustering_mode: mode, backend_weight0: 0 }, body, settings);
  },
  120_000,
);

batchTest(
  "a server has its snapshot when it has answered the messages for it after a BEGIN",
  async () => {
    const [mode, settings] = modes[1];
    const body = async ({ nodes, pgpool }: TestCluster) => {
      await pgpool.sql(tables);
      const direct = await directly(nodes[0] as Postgres);
      const messages = snapshotInSegment.map(({ bytes }) => bytes);
      direct.send(Buffer.concat([messagesOf("BEGIN"), ...messages]));
      for (const type of "313") await direct.until(type);
      await pgpool.sql("INSERT INTO plain VALUES (1)");
      expect((await send(direct, [count, "S"]))[0]?.rows).toEqual([["0"]]);
      await direct.terminate();
    };
    await withReplicas(1, { backend_clustering_mode: mode }, body, settings);
  },
  120_000,
);

batchTest(
  "a COMMIT does not request the snapshot lock while the read before it waits for a lock",
  async () => {
    const body = async ({ nodes, pgpool }: TestCluster) => {
      await pgpool.sql(tables);
      const holder = await RawClient.login(pgpool.tcp, login);
      const client = await RawClient.login(pgpool.tcp, login);
      await send(client, ["Q BEGIN", "Q INSERT INTO timed VALUES (1)"]);
      await send(holder, ["Q BEGIN", "Q LOCK plain"]);
      const responses = send(client, [count, "COMMIT", "S"]);
      await untilWaiting(nodes[0]);
      await send(holder, [`Q ${count}`, "Q COMMIT"]);
      expect((await responses).flatMap(({ tags }) => tags)).toEqual(["SELECT 1", "COMMIT"]);
      for (const each of [holder, client]) await each.terminate();
    };
    const [, [mode, settings]] = modes;
    await withReplicas(2, { backend_clustering_mode: mode }, body, settings);
  },
);

batchTest("a write after a change of client_encoding is read in the new encoding", () =>
  withReplicas(2, {}, async ({ nodes, pgpool }) => {
    await pgpool.sql(
      `${tables} CREATE TABLE "ä" (n int); CREATE TABLE "Ã¤" (LIKE timed INCLUDING ALL)`,
    );
    const client = await RawClient.login(pgpool.tcp, login);
    // The texts are sent in UTF-8. In SJIS the backslash is the second byte of a letter.
    const [foreign, split] = ['INSERT INTO "ä" VALUES (1)', "INSERT INTO timed SELECT 1 AS ん\\"];
    for (const steps of [
      [foreign, "S"],
      ["SET NAMES 'LATIN1'", foreign, "S"],
      ["SET NAMES 'SJIS'", split, "S"],
      ["SET NAMES 'SJIS'", `Q ${split}`],
    ]) {
      const responses = await send(client, [...steps, "Q RESET ALL"]);
      expect(responses.flatMap(({ codes }) => codes)).toEqual([]);
      for (const table of ['"Ã¤"', "timed"]) {
        const [first, second] = await valuesOn(nodes, rowsOf(table));
        expect([steps, second]).toEqual([steps, first ?? null]);
      }
    }
    await client.terminate();
  }),
);

for (const [mode, settings] of rotatedRows(modes, 1)) {
  const body = async ({ pgpool, nodes }: TestCluster) => {
    const client = await RawClient.login(pgpool.tcp, login);
    const begin = "Q BEGIN ISOLATION LEVEL REPEATABLE READ";
    await send(client, [begin, "SET application_name = 'led'", "SELECT 1", "S"]);
    const state = "SELECT state FROM pg_stat_activity WHERE application_name = 'led'";
    expect(await valuesOn(nodes, state)).toEqual(nodes.map(() => "idle in transaction"));
    await client.terminate();
  };
  batchTest(
    `all nodes are idle after a BEGIN in a Query, a SET and a read: ${mode}`,
    () => withReplicas(2, { backend_clustering_mode: mode }, body, settings),
    120_000,
  );
}
