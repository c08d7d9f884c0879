/**
 * A session that migrates to another server has the prepared statements that it would have on one
 * connection to PostgreSQL.
 */
import { expect, test } from "bun:test";
import { untilStatuses, withTestCluster } from "../harness/failover_fixture.ts";
import {
  cString,
  errorFields,
  frame,
  type Pgpool,
  type Postgres,
  RawClient,
  superuser,
} from "../harness/harness.ts";
import {
  bind,
  closeStatement,
  describePortal,
  describeStatement,
  execute,
  parse,
  sync,
} from "../harness/messages.ts";
import { int32s } from "../harness/raw_peer.ts";
import { withReplicas } from "../harness/replicated_fixture.ts";
import { query } from "../protocol/pipelines_generator.ts";

/** Each request ends with one ReadyForQuery. A text is a Query. */
type Talk = readonly (string | readonly Uint8Array[])[];

async function responses(client: RawClient, talk: Talk): Promise<readonly string[]> {
  const lines: string[] = [];
  for (const request of talk) {
    client.send(...(typeof request === "string" ? [query(request)] : [...request, sync]));
    for (const { type, body } of await client.until("Z"))
      lines.push(`${type} ${type === "E" ? errorFields(body).C : body.toString("hex")}`);
  }
  return lines;
}

const counting = parse("s", "SELECT count(*) FROM altered WHERE n = $1");
/** One binary parameter, which is 1 as an integer of four bytes. */
const binary = [Buffer.from([0, 1, 0, 1, 0, 1]), int32s(4, 1), Buffer.from([0, 0])];
const runBinary = [frame("B", cString(""), cString("s"), ...binary), execute()];
const reading = "SELECT n FROM dropped";
const executing = "DO $$DECLARE n int; BEGIN EXECUTE 'EXECUTE s' INTO n; ASSERT n = 7; END$$";
const usedAgain = [[parse("s", "SELECT 2"), bind("s"), execute()], "EXECUTE s"];

/** What a client says before its standby is stopped, and after that. */
const cases: Record<string, readonly [before: Talk, after: Talk]> = {
  "a parameter keeps its type": [[[counting, describeStatement("s")]], [runBinary]],
  "a parameter keeps its type when a portal was described first": [
    [[counting, bind("s", [1]), describePortal(), execute()], [describeStatement("s")]],
    [[describeStatement("s")], runBinary],
  ],
  "DEALLOCATE removes an invalid statement of Parse": [
    [[parse("s", reading)]],
    ["BEGIN", "DEALLOCATE s", "COMMIT", ...usedAgain],
  ],
  "DEALLOCATE removes an invalid statement of PREPARE": [
    [`PREPARE s AS ${reading}`],
    [[parse("", "DEALLOCATE s"), bind(""), execute()], ...usedAgain],
  ],
  "an invalid statement keeps its name from PREPARE": [
    [[parse("s", reading)]],
    ["PREPARE s AS SELECT 1", "EXECUTE s", [closeStatement("s")], ...usedAgain],
  ],
  "an invalid statement keeps its name from a PREPARE among several statements": [
    [[parse("s", reading)]],
    [
      "SELECT 1; PREPARE s AS SELECT 2",
      "PREPARE s AS SELECT 3; EXECUTE s",
      "EXECUTE s; PREPARE s AS SELECT 4",
      [closeStatement("s")],
      ...usedAgain,
    ],
  ],
  "a DO block executes a statement whose name its text deallocates": [
    [[parse("s", "SELECT 7")]],
    [`${executing}; DEALLOCATE s`, ...usedAgain],
  ],
  "a DO block executes a statement whose name its text prepares": [
    ["PREPARE s AS SELECT 7"],
    [`SELECT 1; ${executing}; PREPARE s AS SELECT 1`, "EXECUTE s"],
  ],
  "a statement executes another one in front of a DEALLOCATE": [
    [[parse("s", "SELECT 7")], [parse("t", "EXECUTE s")]],
    ["EXECUTE t; DEALLOCATE t", "EXECUTE s"],
  ],
  "a function executes a statement whose name its text deallocates": [
    [[parse("s", "SELECT 7")]],
    ["SELECT executing(); DEALLOCATE s", ...usedAgain],
  ],
  "an invalid statement is replaced in front of a function": [
    [[parse("s", reading)]],
    ["BEGIN; DEALLOCATE s; PREPARE s AS SELECT one(); EXECUTE s; COMMIT"],
  ],
  "a statement executes another one by its name": [
    [[parse("s", "SELECT 7")], [parse("t", "EXECUTE s")]],
    ["EXECUTE t"],
  ],
  "an invalid statement keeps its name from a Parse": [
    [[parse("s", reading)]],
    [[parse("s", "SELECT 1")], [bind("s"), execute()], [closeStatement("s")], ...usedAgain],
  ],
  "a statement runs after its name was refused to a Parse": [
    [[parse("s", "SELECT 1")]],
    [[parse("s", "SELECT 2")], "EXECUTE s", [parse("s", "SELECT 2")], [bind("s"), execute()]],
  ],
  "a statement runs after its name was refused to PREPARE": [
    [[parse("s", "SELECT 1")]],
    ["PREPARE s AS SELECT 2", [bind("s"), execute()], "EXECUTE s"],
  ],
  "a statement of PREPARE is described": [
    ["PREPARE s AS SELECT 1"],
    [[describeStatement("s")], "EXECUTE s"],
  ],
  "a statement of PREPARE keeps its name from a Parse": [
    ["PREPARE s AS SELECT 1"],
    [[parse("s", "SELECT 2")], "EXECUTE s", [closeStatement("s")], ...usedAgain],
  ],
};

/** Expects the same answers as from the first node alone, when the second one is stopped in the middle of each case. */
async function expectSame(pgpool: Pgpool, nodes: readonly Postgres[], titles: RegExp) {
  const [first, second] = nodes as [Postgres, Postgres];
  const direct: Record<string, unknown> = {};
  const pooled: Record<string, unknown> = {};
  const sessions = [];
  for (const [title, [before, after]] of Object.entries(cases)) {
    for (const received of titles.test(title) ? [direct, pooled] : []) {
      const target = received === pooled ? pgpool.tcp : { host: "127.0.0.1", port: first.port };
      const client = await RawClient.login(target, { user: superuser, database: "test" });
      await responses(client, before);
      sessions.push({ title, received, client, after });
    }
  }
  await first.sql("ALTER TABLE altered ALTER n TYPE bigint; DROP TABLE dropped");
  await second.stop();
  await untilStatuses(pgpool, "up down");
  for (const { title, received, client, after } of sessions) {
    received[title] = await responses(client, after);
    client.destroy();
  }
  expect(pooled).toEqual(direct);
}

const tables = `CREATE TABLE altered AS SELECT 1 AS n; CREATE TABLE dropped (n int);
  CREATE FUNCTION one() RETURNS int LANGUAGE sql AS 'SELECT 1';
  CREATE FUNCTION executing(OUT n int) LANGUAGE plpgsql AS $$BEGIN EXECUTE 'EXECUTE s' INTO n; END$$`;

test("statements survive the loss of their standby", () =>
  withTestCluster(1, { backend_weight0: 0 }, async ({ nodes, pgpool }) => {
    const [primary, standby] = nodes as [Postgres, Postgres];
    await primary.sql(tables);
    await standby.catchUpWith(primary);
    await expectSame(pgpool, nodes, /./);
  }));

test("names survive the loss of their node in native replication", () =>
  withReplicas(2, { backend_weight0: 0, health_check_period: 1 }, async ({ nodes, pgpool }) => {
    await pgpool.sql(tables);
    await expectSame(pgpool, nodes, /invalid|name/);
  }));
