/** `read_consistency` holds for sessions that started while no standby was attached. */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { eventually, Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";
import { pcpAdmin } from "../harness/pgpool.ts";

let scope: Scope;
let primary: Postgres;
let standby: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  await primary.sql("CREATE TABLE t (v int); INSERT INTO t VALUES (0)");
  standby = await primary.createStandby();
}, 300_000);
afterAll(() => scope.close());

const user = { user: "postgres", database: "test" };
const increment = "UPDATE t SET v = v + 1";
const waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted";

test.each(["session", "transaction"])(
  "in %s mode: reads see writes that span the attachment of the first standby",
  async (pool_mode) => {
    await using here = new Scope();
    const pgpool = await Pgpool.create(here, {
      backends: [primary, standby],
      pcpUsers: [pcpAdmin],
      config: {
        pool_mode,
        read_consistency: "global",
        backend_weight0: 0,
        backend_flag1: "ALLOW_TO_FAILOVER",
        num_init_children: 8,
      },
    });
    await pgpool.untilServing();
    const blocker = await RawClient.login({ host: primary.host, port: primary.port }, user, 30_000);
    const setStandby = async (command: "attach" | "detach") => {
      await pgpool.pcp([`${command}-node`, "-n", "1"]);
      await eventually(
        () => pgpool.show("pool_nodes"),
        ([, { status } = {}]) => (status === "down") === (command === "detach"),
      );
    };

    for (const state of ["idle", "in transaction", "running"]) {
      await setStandby("detach");
      const writer = await RawClient.login(pgpool.tcp, user, 30_000);
      // Repetition moves these statements to the fast path.
      for (let round = 0; round < 6; round++)
        for (const sql of ["BEGIN", increment, "COMMIT", increment]) await writer.query(sql);
      let commit: () => Promise<unknown> = () => writer.query(increment);
      if (state === "in transaction") {
        await writer.query("BEGIN");
        await writer.query(increment);
        commit = () => writer.query("COMMIT");
      } else if (state === "running") {
        await blocker.query("BEGIN; LOCK t IN SHARE MODE");
        const running = writer.query(increment);
        await eventually(
          () => primary.value(waiting),
          (count) => count === "1",
        );
        commit = () => Promise.all([blocker.query("COMMIT"), running]);
      }

      await setStandby("attach");
      const reader = await pgpool.loginAllNodes(user, 30_000);
      const read = async () => (await reader.query("SELECT v, inet_server_port() FROM t")).rows[0];
      const untilOnStandby = () => eventually(read, (row) => row?.[1] === `${standby.port}`);
      if (state === "running") expect((await read())?.[1]).toBe(`${primary.port}`);
      else await untilOnStandby();
      await standby.sql("SELECT pg_wal_replay_pause()");
      await commit();
      expect([state, (await read())?.[0]]).toEqual([state, await primary.value("SELECT v FROM t")]);
      await standby.sql("SELECT pg_wal_replay_resume()");
      await untilOnStandby();
      await Promise.all([reader.terminate(), writer.terminate()]);
    }
    await blocker.terminate();
  },
  120_000,
);
