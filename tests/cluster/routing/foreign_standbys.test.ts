/** A standby serves reads only for its own primary. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import { rmSync } from "node:fs";
import { join } from "node:path";
import {
  eventually,
  Pgpool,
  Postgres,
  RawClient,
  runCommand,
  Scope,
  superuser,
} from "../harness/harness.ts";
import { Service } from "../harness/service.ts";

const scope = new Scope();
let blue: Postgres;
let blueStandby: Postgres;
let green: Postgres;
let greenStandby: Postgres;

async function createCluster(name: string): Promise<[Postgres, Postgres]> {
  const primary = await Postgres.create(scope);
  await primary.sql(`CREATE TABLE site AS SELECT '${name}'::text AS name`);
  return [primary, await primary.createStandby()];
}

beforeAll(async () => {
  [[blue, blueStandby], [green, greenStandby]] = await Promise.all([
    createCluster("blue"),
    createCluster("green"),
  ]);
  // A position ahead of the other primary's would pass its fence.
  for (const _ of [1, 2])
    await blue.sql("CREATE TABLE filler (); DROP TABLE filler; SELECT pg_switch_wal()");
  await blueStandby.catchUpWith(blue);
}, 300_000);
afterAll(() => scope.close());

const READ = "SELECT current_setting('port') AS port FROM site";
const from = ({ port }: Postgres) => [{ port: String(port) }];
const readsOnStandby = { backend_weight0: 0, sr_check_period: 1 };
const replicationState = async (pgpool: Pgpool) =>
  (await pgpool.show("pool_nodes"))[1]?.["replication_state"];

async function pgpoolCommand(pgpool: Pgpool, ...args: string[]) {
  const [program] = pgpool.argv;
  const { code, stdout, stderr } = await runCommand([program, ...args, "-f", pgpool.configPath]);
  return { code, output: stdout + stderr };
}

test.each([
  { pool_mode: "session", read_consistency: "eventual", sr_check_period: 0 },
  { pool_mode: "transaction", read_consistency: "strict", workers: 2 },
])("the standby of another cluster gets no reads, and is named: %j", async (mode) => {
  await using own = new Scope();
  const pgpool = await Pgpool.create(own, {
    backends: [green, blueStandby],
    config: { ...readsOnStandby, ...mode },
  });
  await pgpool.untilServing();
  expect(await pgpool.sql(READ)).toEqual(from(green));
  expect(await replicationState(pgpool)).toBe("foreign");
  await pgpool.logged(
    /node 1 gets no reads, because it does not replicate the primary: its system identifier/,
  );
  for (const command of [["check", "--connect"], ["doctor"]]) {
    const { code, output } = await pgpoolCommand(pgpool, ...command);
    expect(output).toContain(
      `backend 1 (127.0.0.1:${blueStandby.port}) does not replicate the primary`,
    );
    expect(code).toBe(1);
  }
});

test.each(["session", "transaction"])(
  "in %s mode, reads follow the primary's name to another cluster before a check has run",
  async (pool_mode) => {
    await using own = new Scope();
    const [writer, reader] = [
      await Service.create(own, blue),
      await Service.create(own, blueStandby),
    ];
    const config = {
      ...readsOnStandby,
      pool_mode,
      read_consistency: "eventual",
      sr_check_period: 3600,
    };
    const pgpool = await Pgpool.create(own, { backends: [writer, reader], config });
    await pgpool.untilServing();
    const untilReads = ({ port }: Postgres) =>
      eventually(
        () => pgpool.sql(READ),
        ([row]) => Number(row?.["port"]) === port,
      );
    await untilReads(blueStandby);

    writer.targets = [green];
    await blue.sql(
      "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()",
    );
    const client = await RawClient.login(pgpool.tcp, { user: superuser, database: "test" });
    own.defer(() => client.destroy());
    expect(await client.rows("UPDATE site SET name = name RETURNING name")).toEqual([
      { name: "green" },
    ]);
    for (let reads = 0; reads < 20; reads++) expect(await client.rows(READ)).toEqual(from(green));

    reader.targets = [greenStandby];
    await untilReads(greenStandby);
  },
);

test("the standby of a copy is foreign, although its system identifier and timeline match", async () => {
  await using own = new Scope();
  const copy = await green.createStandby();
  await copy.stop();
  rmSync(join(copy.dataDir, "standby.signal"));
  await copy.start();
  await green.sql("UPDATE site SET name = name; SELECT pg_switch_wal()");
  await green.sql("UPDATE site SET name = name");
  await greenStandby.catchUpWith(green);
  const pgpool = await Pgpool.create(own, {
    backends: [copy, greenStandby],
    config: readsOnStandby,
  });
  await pgpool.untilServing();
  await pgpool.logged(/does not replicate the primary: it has replayed WAL up to/);

  for (const _ of [1, 2, 3])
    await copy.sql("UPDATE site SET name = 'copy'; SELECT pg_switch_wal()");
  const checked = () =>
    copy.value("SELECT sessions FROM pg_stat_database WHERE datname = 'postgres'");
  const before = Number(await checked());
  await eventually(checked, (sessions) => Number(sessions) > before + 1);
  expect(await replicationState(pgpool)).toBe("foreign");
  expect(await pgpool.sql(READ)).toEqual(from(copy));
});
