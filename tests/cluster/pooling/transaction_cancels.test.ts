/** Cancel requests and timeouts in transaction pooling abort a statement, never a session. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  cString,
  eventually,
  frame,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  serverPid,
} from "../harness/harness.ts";
import { cancelRequest } from "../harness/raw_peer.ts";

const login = { user: "postgres", database: "test" };
let scope: Scope;
let primary: Postgres;
let pgpool: Pgpool;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  await primary.sql("CREATE TABLE t AS SELECT 1 AS id");
  pgpool = await Pgpool.create(scope, {
    backends: [primary, await primary.createStandby()],
    config: { pool_mode: "transaction", default_pool_size: 1, backend_weight0: 0 },
  });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

async function cancellable({ tcp } = pgpool) {
  const client = await RawClient.connect(tcp);
  const { key } = await client.login(login);
  if (key === undefined) throw new Error("there is no cancel key");
  const cancel = async () => {
    const canceller = await RawClient.connect(tcp);
    canceller.send(cancelRequest(key.pid, key.secret));
    await canceller.closed();
  };
  return { client, cancel };
}

/**
 * Runs `during` once pgpool's internal query has waited 300 ms for a lock on `view`, which exceeds
 * every timeout.
 */
async function whileAsked(
  view: string,
  ask: () => Promise<unknown>,
  during: (pid: string) => Promise<unknown>,
) {
  await RawClient.session({ host: "127.0.0.1", port: primary.port }, login, async (locker) => {
    await locker.rows(`BEGIN; LOCK pg_catalog.${view}`);
    await ask();
    const blocked = `SELECT coalesce(max(pid), 0) FROM pg_stat_activity
      WHERE wait_event_type = 'Lock' AND clock_timestamp() - query_start > interval '300 ms'`;
    const pid = await eventually(
      () => primary.value(blocked),
      (found) => found !== "0",
    );
    await during(String(pid));
    await locker.rows("COMMIT");
  });
}

// A plain SET needs no internal query, so each is wrapped in a query string that does.
describe.each([
  ["all settings", "pg_cursors", (set: string) => `DO $$ BEGIN ${set}; END $$`],
  [
    "advisory locks",
    "pg_locks",
    (set: string) => `${set}; SELECT pg_advisory_lock(1), pg_advisory_unlock(1)`,
  ],
])("when pgpool queries %s", (_, view, textWith) => {
  test("a setting follows its client even if the internal query is cancelled", async () => {
    await RawClient.session(pgpool.tcp, login, async (client) => {
      await whileAsked(
        view,
        () => client.rows(textWith("SET work_mem = '7MB'")),
        (pid) => primary.sql(`SELECT pg_cancel_backend(${pid})`),
      );
      expect(await client.rows("SHOW work_mem")).toEqual([{ work_mem: "7MB" }]);
    });
  });

  test("a statement_timeout that is too short for the internal query applies only to its client", async () => {
    await RawClient.session(pgpool.tcp, login, async (client) => {
      await whileAsked(
        view,
        () => client.rows(textWith("SET statement_timeout = 200")),
        async () => {},
      );
      const show = (who: RawClient) => who.rows("SHOW statement_timeout");
      expect(await RawClient.session(pgpool.tcp, login, show)).toEqual([
        { statement_timeout: "0" },
      ]);
      expect(await show(client)).toEqual([{ statement_timeout: "200ms" }]);
    });
  });
});

test("a client keeps its advisory lock even if the internal query for it is cancelled", async () => {
  await RawClient.session(pgpool.tcp, login, async (client) => {
    await whileAsked(
      "pg_locks",
      // The result of a plain call would show that the lock is held.
      () => client.rows("SELECT pg_advisory_lock(id + 1) FROM t WHERE id = 1"),
      (pid) => primary.sql(`SELECT pg_cancel_backend(${pid})`),
    );
    await RawClient.session(pgpool.tcp, login, async (other) => {
      const waiters = async () => (await client.rows("SHOW pool_server_pools"))[0]?.["waiting"];
      expect(await waiters()).toBe("0"); // catalog checks wait too, but are not clients
      const trying = other.rows("SELECT pg_advisory_unlock(2) AS had");
      await eventually(waiters, (count) => count === "1");
      expect(await client.rows("SELECT pg_advisory_unlock(2) AS had")).toEqual([{ had: "t" }]);
      expect(await trying).toEqual([{ had: "f" }]);
    });
  });
});

test.each([
  ["a Query", (client: RawClient, sql: string) => client.query(sql)],
  ["an Execute", (client: RawClient, sql: string) => client.extended(sql)],
])("%s is cancelled while it waits for pgpool's internal query", async (_, send) => {
  const { client, cancel } = await cancellable();
  await whileAsked(
    "pg_cursors",
    () => client.rows("DO $$ BEGIN SET work_mem = '7MB'; END $$"),
    async () => {
      const waiting = send(client, "INSERT INTO t VALUES (57014)");
      await pgpool.sql("SHOW pool_version"); // pgpool has read the statement by then
      await cancel();
      expect((await waiting).errors.map(({ C }) => C)).toEqual(["57014"]);
    },
  );
  expect(await client.rows("SHOW work_mem")).toEqual([{ work_mem: "7MB" }]);
  expect(await primary.value("SELECT count(*) FROM t WHERE id = 57014")).toBe("0");
  await client.terminate();
});

test("the PID sent to a client is not a valid Linux PID", async () => {
  const client = await RawClient.connect(pgpool.tcp);
  const { key } = await client.login(login);
  expect(key?.pid).toBeGreaterThan(2 ** 22);
  const clients = await client.rows("SHOW pool_clients");
  expect(clients.map((row) => row["pool_pid"])).toContain(String(key?.pid));
  await client.terminate();
});

test("the key of an idle client does not cancel the next client on its connection", async () => {
  const { client: idle, cancel } = await cancellable();
  const onPrimary = `/*NO LOAD BALANCE*/ SELECT ${serverPid} AS pid`;
  const [before] = await idle.rows(onPrimary);
  await RawClient.session({ host: "127.0.0.1", port: primary.port }, login, async (locker) => {
    await locker.rows("BEGIN; LOCK t");
    await RawClient.session(pgpool.tcp, login, async (next) => {
      const running = next.rows(`${onPrimary} FROM t LIMIT 1`);
      await eventually(
        () =>
          primary.value(
            `SELECT wait_event_type FROM pg_stat_activity WHERE pid = ${before?.["pid"]}`,
          ),
        (type) => type === "Lock",
      );
      // pgpool closes a cancel request's connection after forwarding it to the servers.
      await cancel();
      await locker.rows("COMMIT");
      expect(await running).toEqual([before ?? {}]);
    });
  });
  expect(await idle.rows(onPrimary)).toEqual([before ?? {}]);
  await idle.terminate();
});

test("a statement cancelled in a transaction leaves the wait queue", async () => {
  const { client, cancel } = await cancellable();
  await RawClient.session(pgpool.tcp, login, async (holder) => {
    await holder.rows("BEGIN");
    await holder.rows("INSERT INTO t VALUES (2)");
    await client.rows("BEGIN");
    await client.rows("SELECT * FROM t");
    const waiting = client.query("INSERT INTO t VALUES (3)");
    const waiters = async () => (await holder.rows("SHOW pool_server_pools"))[0]?.["waiting"];
    await eventually(waiters, (count) => count === "1");
    await cancel();
    expect((await waiting).errors[0]?.C).toBe("57014");
    expect(await waiters()).toBe("0");
    await holder.rows("ROLLBACK");
  });
  expect((await client.query("ROLLBACK")).status).toBe("I");
  await client.terminate();
});

test.each(["query", "extended"] as const)(
  "a BEGIN that is canceled in the wait queue succeeds, and the next statement fails (%s)",
  async (protocol) => {
    await using own = new Scope();
    const single = await Pgpool.create(own, {
      backends: [primary],
      config: { pool_mode: "transaction", default_pool_size: 1 },
    });
    await single.untilServing();
    const { client, cancel } = await cancellable(single);
    await RawClient.session(single.tcp, login, async (holder) => {
      await holder.rows("BEGIN; SELECT 1");
      const begun = client[protocol]("BEGIN");
      const waiters = async () => (await holder.rows("SHOW pool_server_pools"))[0]?.["waiting"];
      await eventually(waiters, (count) => count === "1");
      await cancel();
      expect(await begun).toMatchObject({ errors: [], tags: ["BEGIN"], status: "T" });
      expect(await waiters()).toBe("0");
      const failed = await client[protocol]("INSERT INTO t VALUES (3)");
      expect(failed).toMatchObject({ errors: [{ C: "57014" }], status: "E" });
      expect((await client[protocol]("ROLLBACK")).status).toBe("I");
    });
    await client.terminate();
  },
);

describe.each(["session", "transaction"])("with pool_mode = %s", (pool_mode) => {
  test.each(["terminate", "destroy"] as const)(
    "a cancel request aborts the statement of a client that disconnected with %s()",
    async (leave) => {
      await using own = new Scope();
      const config = { pool_mode, log_disconnections: true };
      const alone = await Pgpool.create(own, { backends: [primary], config });
      await alone.untilServing();
      const { client, cancel } = await cancellable(alone);
      const sleepers = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
      const until = (count: string) =>
        eventually(
          () => primary.value(sleepers),
          (found) => found === count,
        );
      client.send(frame("Q", cString("SELECT pg_sleep(600)")));
      await until("1");
      const goodbyesIn = (log: string) => log.split("frontend disconnection").length;
      const before = goodbyesIn(alone.log());
      if (leave === "terminate") client.send(frame("X"));
      client.destroy();
      await eventually(
        () => alone.log(),
        (log) => goodbyesIn(log) > before,
      );
      await cancel();
      expect(alone.log()).not.toContain("invalid cancel key");
      await until("0");
    },
  );
});
