/** pgpool's cancel requests and advice expose no commit where another tool manages the standbys. */
import { afterAll, afterEach, beforeAll, describe, expect, test } from "bun:test";
import {
  cString,
  eventually,
  frame,
  gatherResult,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
} from "../harness/harness.ts";
import { cancelRequest } from "../harness/raw_peer.ts";

const scope = new Scope();
let primary: Postgres;

beforeAll(async () => {
  primary = await Postgres.create(scope);
  await primary.sql(`CREATE ROLE app LOGIN; CREATE ROLE monitor LOGIN;
    CREATE ROLE single LOGIN CONNECTION LIMIT 1;
    CREATE TABLE payments (id int PRIMARY KEY); GRANT ALL ON payments TO PUBLIC;
    ALTER ROLE postgres SET synchronous_commit = local`);
  await primary.sql("ALTER SYSTEM SET synchronous_standby_names = 'missing'");
  await primary.reload();
}, 300_000);
afterEach(async () => {
  await primary.sql(
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'",
  );
  await untilWaiting("SyncRep", 0);
  await primary.sql("DELETE FROM payments");
});
afterAll(() => scope.close());

const untilWaiting = (event: string, count: number) =>
  eventually(
    () => primary.value(`SELECT count(*) FROM pg_stat_activity WHERE wait_event = '${event}'`),
    (found) => Number(found) === count,
  );
const visibleRows = () => primary.value("SELECT count(*) FROM payments");
const insert = "INSERT INTO payments VALUES (1)";
// Such a commit keeps its snapshot, so only its wait event tells it from a running statement.
const repeatableRead = `BEGIN ISOLATION LEVEL REPEATABLE READ; ${insert}; COMMIT`;

async function start(pgpool: Pgpool, user: string, sql: string, event: string) {
  const client = await RawClient.connect(pgpool.tcp);
  scope.defer(() => client.destroy());
  const { key } = await client.login({ user, database: "test" });
  if (key === undefined) throw new Error("there is no cancel key");
  client.send(frame("Q", cString(sql)));
  await untilWaiting(event, 1);
  return { client, key };
}

describe.each([
  ["a superuser", {}, "app", repeatableRead],
  ["a user without privileges", { sr_check_user: "monitor" }, "app", repeatableRead],
  [
    "no user",
    { sr_check_user: "", sr_check_period: 0, backend_clustering_mode: "raw" },
    "app",
    insert,
  ],
  ["no privileges and no second login", { sr_check_user: "monitor" }, "single", insert],
])("with %s for checks", (_, config, user, commit) => {
  let pgpool: Pgpool;
  beforeAll(async () => {
    pgpool = await Pgpool.create(scope, {
      backends: [primary],
      config: { pool_mode: "transaction", default_pool_size: 1, ...config },
    });
  }, 60_000);
  afterAll(() => pgpool.stop());

  test("an abandoned statement is canceled", async () => {
    // Without a second login or a standby, any write could be a waiting commit.
    const sql = `${user === "single" ? "" : insert}; SELECT pg_sleep(600)`;
    const { client } = await start(pgpool, user, sql, "PgSleep");
    client.destroy();
    await untilWaiting("PgSleep", 0);
  });

  test("neither a cancel request nor the disconnect ends the wait of a commit", async () => {
    const { client, key } = await start(pgpool, user, commit, "SyncRep");
    const canceller = await RawClient.connect(pgpool.tcp);
    canceller.send(cancelRequest(key.pid, key.secret));
    await client.closed();
    await pgpool.logged(/its commit cannot be canceled/);
    await eventually(() => pgpool.log().split("may be waiting for a synchronous").length > 2);
    expect(await visibleRows()).toBe("0");
  });
});

test.each(["postgres", "monitor"])("lock advice of %s does not end a commit", async (user) => {
  const pgpool = await Pgpool.create(scope, {
    backends: [primary],
    config: { sr_check_user: user },
  });
  const first = await start(pgpool, "app", insert, "SyncRep");
  await start(pgpool, "app", insert, "transactionid");
  await pgpool.logged(/restore (that|the synchronous) standby/i, 30_000);
  const advised = pgpool.log().match(/SELECT pg_terminate_backend.*;/g) ?? [];
  expect(advised).toHaveLength(user === "monitor" ? 1 : 0);
  for (const sql of advised) expect(await primary.sql(sql)).toEqual([]);
  expect(await visibleRows()).toBe("0");

  // A commit that someone else cancels is not acknowledged.
  await primary.sql(`SELECT pg_cancel_backend(${first.key.pid})`);
  expect(gatherResult(await first.client.closed())).toMatchObject({
    tags: [],
    errors: [{ C: "08007" }],
  });
  await pgpool.stop();
});
