/**
 * Administration of a live cluster: SHOW, admin commands, graceful detach, reloads, a corrupt
 * pgpool_status, and zero or two primaries.
 */

import { afterAll, beforeAll, describe, expect } from "bun:test";
import { mkdirSync, rmdirSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  healthCheckConfig,
  pcp,
  primaryOf,
  script,
  statuses,
  untilStatuses,
} from "../harness/failover_fixture.ts";
import {
  eventually,
  Pgpool,
  Postgres,
  pcpAdmin,
  RawClient,
  Scope,
  type ShowRow,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");

let scope: Scope;
let primary: Postgres;
let standby: Postgres;
let pgpool: Pgpool;
let failback: ReturnType<typeof script>;

const pcpUsers = [pcpAdmin];
const login = { user: superuser, database: "test" };

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  standby = await primary.createStandby();
  failback = script(scope, "failback");
  const words = "d=%d h=%h p=%p m=%m H=%H r=%r M=%M P=%P N=%N S=%S pct=%%";
  const failback_command = `${failback.path} ${words}`;
  const app_name_redirect_preference_list = "reader:standby";
  const orders = { failback_command, recovery_timeout: 2, app_name_redirect_preference_list };
  const config = { ...healthCheckConfig(2), ...orders };
  pgpool = await Pgpool.create(scope, { backends: [primary, standby], config, pcpUsers });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

/** One node's row, when it is as wanted. */
async function untilShown(name: string, node: number, wanted: ShowRow): Promise<ShowRow> {
  const rows = await eventually(
    () => pgpool.show(name),
    (found) => Object.entries(wanted).every(([column, value]) => found[node]?.[column] === value),
    { deadlineMs: 20_000, what: `node ${node} in ${name} to be ${JSON.stringify(wanted)}` },
  );
  return rows[node] ?? {};
}

const time = /^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d$/;
const real = /^\d+\.\d{6}$/;

describe("SHOW", () => {
  pgTest("pool_nodes shows the state reported by each server", async () => {
    await untilShown("pool_nodes", 0, { pg_status: "up", pg_role: "primary", role: "primary" });
    const row = await untilShown("pool_nodes", 1, {
      pg_status: "up",
      pg_role: "standby",
      role: "standby",
      replication_state: "streaming",
      replication_sync_state: "async",
      replication_delay: "0",
    });
    expect(row).toMatchObject({ node_id: "1", hostname: "127.0.0.1", lb_weight: "0.500000" });
    expect(row).toMatchObject({ last_status_change: expect.stringMatching(time) });
  });

  pgTest("pool_health_check_stats adds up", async () => {
    const [row = {}] = await eventually(
      () => pgpool.show("pool_health_check_stats"),
      ([{ success_count } = {}]) => Number(success_count) >= 2,
    );
    expect(Object.keys(row)).toEqual([
      ...["node_id", "hostname", "port", "status", "role", "last_status_change", "total_count"],
      ...["success_count", "fail_count", "skip_count", "retry_count", "average_retry_count"],
      ...["max_retry_count", "max_duration", "min_duration", "average_duration"],
      ...["last_health_check", "last_successful_health_check", "last_skip_health_check"],
      "last_failed_health_check",
    ]);
    expect(row).toMatchObject({
      fail_count: "0",
      skip_count: "0",
      retry_count: "0",
      average_retry_count: "0.000000",
      average_duration: expect.stringMatching(real),
      last_health_check: expect.stringMatching(time),
      last_successful_health_check: expect.stringMatching(time),
      last_skip_health_check: "",
      last_failed_health_check: "",
    });
    const { max_duration, min_duration } = row;
    expect(Number(max_duration)).toBeGreaterThanOrEqual(Number(min_duration));
  });

  pgTest("pool_backend_stats counts statements and errors per node", async () => {
    const before = await pgpool.show("pool_backend_stats");
    const client = await RawClient.login(pgpool.tcp, login);
    await client.rows("CREATE TABLE counted (a int)");
    await client.rows("INSERT INTO counted VALUES (1)");
    await client.rows("UPDATE counted SET a = 2");
    await client.rows("DELETE FROM counted");
    await client.query("INSERT INTO counted VALUES (1 / 0)");
    await client.terminate();
    const after = await pgpool.show("pool_backend_stats");
    const grown = (node: number, column: string) =>
      Number(after[node]?.[column]) - Number(before[node]?.[column]);
    const columns = ["insert_cnt", "update_cnt", "delete_cnt", "ddl_cnt", "error_cnt"];
    expect(columns.map((column) => grown(0, column))).toEqual([2, 1, 1, 1, 1]);
    expect(columns.map((column) => grown(1, column))).toEqual([0, 0, 0, 0, 0]);
  });
});

describe("admin commands", () => {
  pgTest(
    "a node that is detached is still monitored, and attached with failback_command",
    async () => {
      expect(await pcp(pgpool, "detach_node", "1")).toMatchObject({ stderr: "" });
      await untilShown("pool_nodes", 1, {
        status: "down",
        pg_status: "up",
        pg_role: "unknown",
        replication_state: "streaming",
      });
      const [, row = {}] = await eventually(
        () => pgpool.show("pool_health_check_stats"),
        ([, { skip_count } = {}]) => Number(skip_count) > 0,
        { what: "a health check to pass the node over" },
      );
      expect(row).toMatchObject({ last_skip_health_check: expect.stringMatching(time) });
      expect(await pcp(pgpool, "attach_node", "1")).toMatchObject({ stderr: "" });
      const host = "127.0.0.1";
      expect(failback.calls()).toBe(
        `d=1 h=${host} p=${standby.port} m=0 H=${host} r=${primary.port} M=0 P=0 N=${host} S=${primary.port} pct=%\n`,
      );
    },
  );

  pgTest("in graceful mode wait for running work, with a timeout", async () => {
    const parameters = { application_name: "reader" };
    const client = (await eventually(async () => {
      const next = await pgpool.loginAllNodes({ ...login, parameters });
      await next.rows("BEGIN READ ONLY");
      if ((await next.query("SELECT inet_server_port()")).rows[0]?.[0] === `${standby.port}`)
        return next;
      await next.terminate();
      return undefined;
    })) as RawClient;
    expect(await pcp(pgpool, "detach_node", "1", "-g")).toMatchObject({
      stderr: expect.stringContaining("timed out waiting for clients to disconnect"),
    });
    expect(await statuses(pgpool)).toBe("up up");
    const order = pcp(pgpool, "detach_node", "1", "-g");
    await client.rows("SELECT 2"); // it is served while it is waited for
    await client.rows("COMMIT");
    await client.terminate();
    expect(await order).toMatchObject({ stderr: "" });
    expect(await statuses(pgpool)).toBe("up down");
    expect(await pcp(pgpool, "attach_node", "1")).toMatchObject({ stderr: "" });
  });

  pgTest("a new health_check_period applies immediately, also per node", async () => {
    pgpool.reload({ health_check_period1: 0 });
    await untilShown("pool_nodes", 1, { pg_status: "unknown" });
    const totals = async () => {
      const rows = await pgpool.show("pool_health_check_stats");
      return rows.map(({ total_count }) => Number(total_count));
    };
    const [first = 0, still] = await totals();
    const more = await eventually(totals, ([total = 0]) => total >= first + 2);
    expect(more[1]).toBe(still);
    pgpool.reload(); // without the line it has the period of all nodes again
    await untilShown("pool_nodes", 1, { pg_status: "up" });
  });

  pgTest("pgpool_status survives a temporarily unwritable disk", async () => {
    const draft = join(pgpool.dir, "pgpool_status.new");
    mkdirSync(draft); // where the new text is written first, a directory is in the way
    expect(await pcp(pgpool, "detach_node", "1")).toMatchObject({ stderr: "" });
    await pgpool.logged(/could not write status file/);
    rmdirSync(draft);
    await eventually(
      () => pgpool.status(),
      (text) => text === "up\ndown\n",
      { what: "pgpool_status to be written after all" },
    );
    expect(await pcp(pgpool, "attach_node", "1")).toMatchObject({ stderr: "" });
  });

  pgTest(
    "an externally promoted standby gets the writes, and the old primary no traffic",
    async () => {
      await standby.promote();
      await untilShown("pool_nodes", 1, { pg_role: "primary", role: "primary" });
      expect(await statuses(pgpool)).toBe("down up");
      await pgpool.sql("INSERT INTO counted VALUES (7)");
      const written = "SELECT count(*) FROM counted WHERE a = 7";
      expect([await primary.value(written), await standby.value(written)]).toEqual(["0", "1"]);
    },
  );
});

describe("invalid admin commands", () => {
  const orders: readonly [string, string, string][] = [
    ["detach_node", "7", "node id: 7 is out of range"],
    ["attach_node", "7", "node id: 7 is out of range"],
    ["promote_node", "7", "node id 7 is not valid"],
    ["attach_node", "1", "there was nothing to do"],
  ];
  pgTest("are rejected with an error, and change nothing", async () => {
    const before = await statuses(pgpool);
    for (const [command, node, why] of orders) {
      const { code, stderr } = await pcp(pgpool, command, node);
      expect([command, code, stderr]).toEqual([command, 1, expect.stringContaining(why)]);
    }
    expect(await statuses(pgpool)).toBe(before);
  });
});

describe("pgpool_status", () => {
  const broken: readonly [string, (path: string) => void, RegExp, string][] = [
    ["is a folder", (path) => mkdirSync(path), /could not read status file/, "up up"],
    [
      "holds something else",
      (path) => writeFileSync(path, Buffer.alloc(100_000, 0xfe)),
      /invalid data in status file/,
      "up up",
    ],
    [
      "is empty",
      (path) => writeFileSync(path, ""),
      /find_primary_node: primary node is 1/,
      "up up",
    ],
    ["is cut off", (path) => writeFileSync(path, "up\ndo"), /invalid data in/, "up unused"],
    [
      "is of one node",
      (path) => writeFileSync(path, "up\n"),
      /node 1 is configured, but is missing from the status file/,
      "up unused",
    ],
  ];
  pgTest(
    "that is corrupt does not prevent startup",
    async () => {
      await using own = new Scope();
      const config = { ...healthCheckConfig(2), health_check_period: 0 };
      const starting = await Pgpool.create(own, {
        backends: [primary, standby],
        config,
        startLater: true,
      });
      const path = join(starting.dir, "pgpool_status");
      for (const [what, make, sign, wanted] of broken) {
        rmSync(path, { recursive: true, force: true });
        // An earlier test promoted node 1, and some cases leave only the former primary.
        rmSync(join(starting.dir, "pgpool_primary"), { force: true });
        make(path);
        await starting.start();
        await starting.untilServing();
        expect([what, await statuses(starting)]).toEqual([what, wanted]);
        await starting.logged(sign);
        await starting.kill();
      }
    },
    60_000,
  );
});

describe("without a primary", () => {
  pgTest(
    "reads are served, writes get the server's error, and a promotion is detected",
    async () => {
      await using own = new Scope();
      const source = await Postgres.create(own);
      const one = await source.createStandby();
      const two = await source.createStandby();
      const config = { ...healthCheckConfig(2), search_primary_node_timeout: 60 };
      const leaderless = await Pgpool.create(own, { backends: [one, two], config, pcpUsers });
      await leaderless.untilServing();
      expect(await leaderless.sql("SELECT 1 AS a")).toEqual([{ a: "1" }]);
      const client = await RawClient.login(leaderless.tcp, login);
      const { errors } = await client.query("CREATE TABLE t (a int)");
      expect(errors[0]).toMatchObject({ C: "25006" });
      expect(await primaryOf(leaderless)).toBeUndefined();
      // Operators are heard while it searches.
      expect(await pcp(leaderless, "detach_node", "0")).toMatchObject({ stderr: "" });
      expect(await pcp(leaderless, "attach_node", "0")).toMatchObject({ stderr: "" });
      await untilStatuses(leaderless, "up up");
      await two.promote();
      await leaderless.logged(/find_primary_node: primary node is 1/);
      await eventually(() => leaderless.sql("CREATE TABLE t (a int)"));
      expect(await primaryOf(leaderless)).toBe(1);
      client.destroy();

      // A second one, of the lower id, does not take the role when it is attached.
      expect(await pcp(leaderless, "detach_node", "0")).toMatchObject({ stderr: "" });
      await one.promote();
      expect(await pcp(leaderless, "attach_node", "0")).toMatchObject({ stderr: "" });
      await leaderless.logged(/=== Failback done[\s\S]*=== Failback done/);
      expect(await primaryOf(leaderless)).toBe(1);
    },
    60_000,
  );
});
