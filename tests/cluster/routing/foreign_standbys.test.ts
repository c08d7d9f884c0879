/** A standby serves reads only for its own primary. */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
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
import { pcpAdmin } from "../harness/pgpool.ts";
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

async function createCopy(primary: Postgres): Promise<Postgres> {
  const copy = await primary.createStandby();
  await copy.stop();
  rmSync(join(copy.dataDir, "standby.signal"));
  await copy.start();
  return copy;
}

test("the standby of a copy is foreign, although its system identifier and timeline match", async () => {
  await using own = new Scope();
  const copy = await createCopy(green);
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

describe("a copy that is ahead of the original's standby", () => {
  let copy: Postgres;
  let copyStandby: Postgres;
  const config = {
    ...readsOnStandby,
    pool_mode: "transaction",
    read_consistency: "eventual",
    sr_check_user: "checker",
  };

  beforeAll(async () => {
    await blue.sql("CREATE ROLE checker LOGIN");
    copy = await createCopy(blue);
    for (const _ of [1, 2]) await copy.sql("UPDATE site SET name = 'copy'; SELECT pg_switch_wal()");
    copyStandby = await copy.createStandby();
    await blueStandby.catchUpWith(blue);
  }, 300_000);

  const untilReads = (pgpool: Pgpool, { port }: Postgres) =>
    eventually(
      () => pgpool.sql(READ),
      ([row]) => Number(row?.["port"]) === port,
    );

  async function expectNoStandbyReads(pgpool: Pgpool): Promise<void> {
    for (let reads = 0; reads < 10; reads++) expect(await pgpool.sql(READ)).toEqual(from(copy));
    const explained = await pgpool.sql(`PGPOOL EXPLAIN ROUTE ${READ}`);
    expect(JSON.stringify(explained)).toContain("node 1 is not known to replicate the primary");
  }

  test("at startup", async () => {
    await using own = new Scope();
    const pgpool = await Pgpool.create(own, { backends: [copy, blueStandby], config });
    await pgpool.untilServing();
    await expectNoStandbyReads(pgpool);
    expect((await pgpoolCommand(pgpool, "doctor")).output).toContain(
      `backend 1 (127.0.0.1:${blueStandby.port}) gets no reads`,
    );
  });

  test("after reloads that move the cluster and replace the standby", async () => {
    await using own = new Scope();
    const pgpool = await Pgpool.create(own, {
      backends: [blue, blueStandby],
      config,
      pcpUsers: [pcpAdmin],
    });
    await pgpool.untilServing();
    await untilReads(pgpool, blueStandby);
    const reload = async (changes: Record<string, number>) => {
      pgpool.writeFiles({ backend_port0: copy.port, ...changes });
      expect(await pgpool.pcp(["reload_config"])).toMatchObject({ code: 0 });
    };
    expect(await pgpool.pcp(["pause"])).toMatchObject({ code: 0 });
    await reload({});
    await pgpool.pcp(["resume"]);
    await expectNoStandbyReads(pgpool);
    await reload({ backend_port1: copyStandby.port });
    await untilReads(pgpool, copyStandby);
    await reload({});
    await expectNoStandbyReads(pgpool);
  });

  test("after the primary's name has moved, before a check has run", async () => {
    await using own = new Scope();
    const writer = await Service.create(own, blue);
    const pgpool = await Pgpool.create(own, {
      backends: [writer, blueStandby],
      config: { ...config, sr_check_period: 3600 },
    });
    await pgpool.untilServing();
    await untilReads(pgpool, blueStandby);
    writer.targets = [copy];
    await blue.sql(
      "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()",
    );
    const WRITE = "UPDATE site SET name = name RETURNING name";
    await eventually(
      () => pgpool.sql(WRITE).catch(() => []),
      ([row]) => row?.["name"] === "copy",
    );
    await expectNoStandbyReads(pgpool);

    // The original uses up the marker's transaction IDs, with less WAL than the copy has.
    await blue.sql(
      "DO $$ BEGIN FOR i IN 1..500 LOOP PERFORM txid_current(); COMMIT; END LOOP; END $$",
    );
    await pgpool.logged(/node 1 gets no reads.*it has replayed transactions of another server/);
    expect(await pgpool.sql(READ)).toEqual(from(copy));
  });

  test("its own standby gets reads again after the primary has restarted", async () => {
    await using own = new Scope();
    const pgpool = await Pgpool.create(own, {
      backends: [copy, copyStandby],
      config: { ...config, backend_flag0: "DISALLOW_TO_FAILOVER" },
    });
    await pgpool.untilServing();
    await copy.stop();
    await copy.start();
    await eventually(
      () => pgpool.sql("UPDATE site SET name = name RETURNING name").catch(() => []),
      (rows) => rows.length > 0,
    );
    await untilReads(pgpool, copyStandby);
  });
});
