/** Multiple workers behave like a single process. */

import { describe, expect } from "bun:test";
import { copyFileSync, rmSync, writeFileSync } from "node:fs";
import { derivePoolKey, encryptPassword } from "../../../core/auth/pool_key.ts";
import {
  type ConfigValue,
  cancelRequest,
  eventually,
  isRunning,
  MockPostgres,
  type MockScript,
  ourBinary,
  Pgpool,
  pause,
  pcpAdmin,
  processTree,
  RawClient,
  Scope,
  testNeeding,
} from "../harness/harness.ts";
import { clientsAt, workersOf } from "../harness/worker_processes.ts";

const workersTest = await testNeeding("dist/pgpool");
const login = { user: "ann", database: "test" };
const bob = { user: "bob", database: "test", password: "secret" };
const operator = { user: "ann", database: "pgpool" };

/** Two workers in front of servers made of scripts: how clients are served does not depend on them. */
async function withWorkers(
  config: Readonly<Record<string, ConfigValue>>,
  body: (pgpool: Pgpool, ...servers: [MockPostgres, MockPostgres]) => Promise<void>,
  program = (_: Scope) => ourBinary()?.path ?? "",
): Promise<void> {
  await using scope = new Scope();
  const script = sharing(async () => {});
  const server = await MockPostgres.create(scope, script);
  const spare = await MockPostgres.create(scope, script);
  const pgpool = await Pgpool.create(scope, {
    program: { kind: "ours", path: program(scope) },
    backends: [server, spare],
    pcpUsers: [pcpAdmin],
    hba: ["host all bob 127.0.0.1/32 md5", "host all all 127.0.0.1/32 trust"],
    key: "a key",
    passwd: [
      `bob:AES${encryptPassword(Buffer.from(bob.password), derivePoolKey(Buffer.from("a key")))}`,
    ],
    config: { workers: 2, backend_clustering_mode: "raw", admin_users: "ann", ...config },
  });
  await pgpool.untilServing();
  await body(pgpool, server, spare);
}

function copyOfProgram(scope: Scope): string {
  const copy = `${scope.makeDir("program")}/pgpool`;
  copyFileSync(ourBinary()?.path ?? "", copy);
  return copy;
}

async function enter(pgpool: Pgpool, count: number, as = login): Promise<readonly RawClient[]> {
  const clients: RawClient[] = [];
  for (let i = 0; i < count; i++) clients.push(await RawClient.login(pgpool.tcp, as, 20_000));
  return clients;
}

const leave = (clients: readonly RawClient[]) =>
  Promise.all(clients.map((client) => client.terminate()));

/** Which of them still have an answer to a statement. */
const aliveOf = (clients: readonly RawClient[]): Promise<readonly boolean[]> =>
  Promise.all(clients.map(async (client) => (await client.query("SELECT 1")).status !== undefined));

describe("workers = 2", () => {
  workersTest("a slot moves to the worker with waiting clients, and SHOW merges all workers", () =>
    withWorkers({ num_init_children: 4 }, async (pgpool) => {
      const workers = workersOf(pgpool);
      const clients = await enter(pgpool, 4);
      expect(workers.map((pid) => clientsAt(pid, pgpool))).toEqual([2, 2]);
      await eventually(
        () => clientsAt(pgpool.pid, pgpool),
        (count) => count === 0,
      );
      expect(await aliveOf(clients)).toEqual([true, true, true, true]);

      // Both of one worker leave: whoever waits at the other one needs a place that was theirs.
      const [first, second, third, fourth] = clients;
      const waiting = [enter(pgpool, 1), enter(pgpool, 1)];
      await eventually(
        () =>
          clientsAt(pgpool.pid, pgpool) + workers.reduce((n, pid) => n + clientsAt(pid, pgpool), 0),
        (count) => count === 6,
      );
      await leave([first, third].filter((each) => each !== undefined));
      const newcomers = (await Promise.all(waiting)).flat();
      expect(await aliveOf(newcomers)).toEqual([true, true]);

      const shown = (await second?.rows("SHOW pool_processes")) ?? [];
      expect(shown).toHaveLength(4);
      expect(shown.filter(({ status }) => status === "Wait for connection")).toEqual([]);
      const console = await RawClient.login(pgpool.tcp, operator);
      expect(await console.rows("SHOW CLIENTS")).toHaveLength(5); // includes the console
      expect((await pgpool.pcp(["proc_info"])).stdout.match(/^test /gm)?.length).toBeGreaterThan(3);
      await leave([second, fourth, console, ...newcomers].filter((each) => each !== undefined));
    }),
  );

  workersTest("KILL_CLIENT does not reach a later client of the same slot", () =>
    withWorkers({ num_init_children: 2 }, async (pgpool) => {
      const console = await RawClient.login(pgpool.tcp, operator);
      const ids = async () =>
        (await console.rows("SHOW CLIENTS")).flatMap(({ id, database }) =>
          database === "test" ? (id ?? []) : [],
        );
      const earlier = await enter(pgpool, 2);
      const stale = await ids();
      const slots = (await earlier[0]?.rows("SHOW pool_processes")) ?? [];
      await leave(earlier);
      const later = await enter(pgpool, 2);
      expect([stale.length, slots.length]).toEqual([2, 2]);
      for (const id of stale) {
        await expect(console.rows(`KILL_CLIENT ${id}`)).rejects.toThrow("does not exist");
        expect((await pgpool.pcp(["kill_client", id])).stderr).toContain("may have disconnected");
      }
      for (const { pool_pid } of slots)
        expect((await pgpool.pcp(["kill_client", `${pool_pid}`])).stderr).toContain("SHOW CLIENTS");
      expect(await aliveOf(later)).toEqual([true, true]);

      for (const id of await ids()) await console.rows(`KILL_CLIENT ${id}`);
      for (const client of later) await client.closed();
      await console.terminate();
    }),
  );

  workersTest("a client is not rejected while the other worker may free a slot", () =>
    withWorkers({ num_init_children: 2 }, async (pgpool, server) => {
      server.script = {
        async onQuery(session, sql) {
          if (sql !== "SELECT long") return "as usual";
          await pause(10_000); // longer than a client waits for those that stay
          session.response("at last");
          return "done";
        },
      };
      const [staying, working] = await enter(pgpool, 2);
      const response = working?.rows("SELECT long");
      const waiting = enter(pgpool, 1); // at the worker of the client that stays
      await response;
      await working?.terminate();
      expect(await aliveOf(await waiting)).toEqual([true]);
      await leave([staying, ...(await waiting)].filter((each) => each !== undefined));
    }),
  );

  workersTest("a client is not rejected while the other worker has capacity", async () => {
    await withWorkers({ ...shared, max_client_conn: 4 }, async (pgpool) => {
      const [first, second, third, fourth] = await enter(pgpool, 4);
      await leave([first, third].filter((each) => each !== undefined));
      // Two operators take the place of the first and third, but do not count.
      const consoles = [
        await RawClient.login(pgpool.tcp, operator),
        await RawClient.login(pgpool.tcp, operator),
      ];
      const newcomers = await enter(pgpool, 2);
      await expect(enter(pgpool, 1)).rejects.toThrow("sorry, too many clients already");
      const all = [second, fourth, ...consoles, ...newcomers];
      await leave(all.filter((each) => each !== undefined));
    });
    const reserving = { num_init_children: 4, reserved_connections: 2 };
    await withWorkers(reserving, async (pgpool) => {
      const clients = [...(await enter(pgpool, 2))];
      for (let i = 0; i < 20; i++) {
        // The main process may not know yet that one has left.
        await clients.splice(i % 2, 1)[0]?.terminate();
        clients.push(...(await enter(pgpool, 1)));
      }
      await expect(enter(pgpool, 1)).rejects.toThrow("Sorry, too many clients already");
      await leave(clients);
    });
  });

  workersTest("a lower max_client_conn applies after a worker has given all its slots away", () =>
    withWorkers({ ...shared, max_client_conn: 8 }, async (pgpool) => {
      const workers = workersOf(pgpool);
      const untilClients = (...wanted: number[]) =>
        eventually(
          () => workers.map((pid) => clientsAt(pid, pgpool)).sort(),
          (counts) => String(counts) === String(wanted),
        );
      // The operators of one worker make the clients go to the other.
      const consoles = await enter(pgpool, 16, operator);
      await leave(consoles.filter((_, at) => at % 2 === 0));
      await leave([...(await enter(pgpool, 8)), ...consoles.filter((_, at) => at % 2 === 1)]);
      await untilClients(0, 0);
      pgpool.reload({ max_client_conn: 2 });
      await pgpool.logged(/reload config files/);
      const clients = await enter(pgpool, 2);
      await expect(enter(pgpool, 1)).rejects.toThrow("sorry, too many clients already");
      await leave(clients);
    }),
  );

  workersTest("a client is not refused because the worker with a free slot dies", () =>
    withWorkers({ ...shared, max_client_conn: 2 }, async (pgpool) => {
      const workers = workersOf(pgpool);
      // The operators of one worker make the clients go to the other.
      const consoles = await enter(pgpool, 8, operator);
      await leave(consoles.filter((_, at) => at % 2 === 0));
      await pause(300); // the main process assigns clients by load reports, which are not observable
      const clients = await enter(pgpool, 1);
      const [asking = 0, victim = 0] = workers.toSorted(
        (a, b) => clientsAt(a, pgpool) - clientsAt(b, pgpool),
      );
      process.kill(victim, "SIGSTOP");
      const waiting = enter(pgpool, 1);
      await eventually(() => clientsAt(asking, pgpool) === 2);
      expect(await aliveOf(clients)).toEqual([true]);
      process.kill(victim, "SIGKILL");
      await leave([...clients, ...(await waiting)]);
      for (const each of consoles) each.destroy();
    }),
  );

  workersTest("a cancel request may come to the other worker", () =>
    withWorkers({}, async (pgpool, server) => {
      const forwarded = () => pgpool.log().match(/forwarding cancel request to backend 0/g)?.length;
      const [client, neighbour] = await Promise.all(
        [0, 1].map(() => RawClient.connect(pgpool.tcp, 20_000)),
      );
      if (client === undefined || neighbour === undefined) throw new Error("unreachable");
      const keys = [(await client.login(login)).key, (await neighbour.login(login)).key];
      let wanted = 0;
      server.script = {
        async onQuery(session, sql) {
          if (!sql.startsWith("SELECT long")) return "as usual";
          await eventually(forwarded, (count) => count === wanted);
          session.response("canceled");
          return "done";
        },
      };
      // One worker gets both requests, since it has fewer clients: only one of the two is its own.
      for (const [at, asking] of [client, neighbour].entries()) {
        wanted++;
        const statement = `SELECT long ${at}`;
        const response = asking.rows(statement);
        await eventually(
          () => server.sessions.some(({ queries }) => queries.at(-1) === statement),
          Boolean,
        );
        const request = await RawClient.connect(pgpool.tcp);
        request.send(cancelRequest(keys[at]?.pid ?? 0, keys[at]?.secret ?? Buffer.alloc(0)));
        expect(await response).toEqual([{ mock: "canceled" }]);
        request.destroy();
      }
      expect(pgpool.log()).not.toContain("invalid cancel key");
      await leave([client, neighbour]);
    }),
  );

  workersTest("a killed worker is replaced without affecting the others", () =>
    withWorkers(
      { num_init_children: 6 },
      async (pgpool) => {
        const [victim = 0, other = 0] = workersOf(pgpool);
        const clients = await enter(pgpool, 4);
        // Usually two, but a worker that is slow to start is skipped.
        const survivors = clientsAt(other, pgpool);
        expect(survivors).toBeWithin(1, clients.length);
        // Changed files take effect only after a reload.
        writeFileSync(`${pgpool.dir}/pool_hba.conf`, "host all all 127.0.0.1/32 reject\n");
        rmSync(`${pgpool.dir}/.pgpoolkey`);
        if (pgpool.program.kind === "ours") rmSync(pgpool.program.path);
        process.kill(victim, "SIGKILL");
        await eventually(
          () => isRunning(victim),
          (runs) => !runs,
        );
        expect((await aliveOf(clients)).filter(Boolean)).toHaveLength(survivors);
        await pgpool.logged(/worker \d is process \d+ now/);
        const workers = workersOf(pgpool);
        expect(workers).toHaveLength(2);
        expect(workers).toContain(other);
        const newcomers = await enter(pgpool, 4, bob); // its slots are available again
        expect(await aliveOf(newcomers)).toEqual([true, true, true, true]);
        await leave(newcomers);
      },
      copyOfProgram,
    ),
  );

  workersTest("limits, admin commands and shutdown apply to both workers", () =>
    withWorkers({ ...shared, max_client_conn: 8 }, async (pgpool, server) => {
      let running = 0;
      let most = 0;
      server.script = sharing(async () => {
        most = Math.max(most, ++running);
        await pause(50);
        running--;
      });
      const clients = await enter(pgpool, 8);
      await expect(enter(pgpool, 1)).rejects.toThrow("sorry, too many clients already");
      await Promise.all(clients.map((client) => client.rows("SELECT slow")));
      expect(most).toBe(2);

      const console = await RawClient.login(pgpool.tcp, operator);
      await console.rows("PAUSE");
      let answered = 0;
      const requested = clients.map(async (client) => {
        await client.rows("SELECT 1");
        answered++;
      });
      expect(await console.rows("SHOW CLIENTS")).toHaveLength(9); // includes the console
      expect(answered).toBe(0);
      await console.rows("RESUME");
      await Promise.all(requested);

      pgpool.reload({ log_statement: true });
      await eventually(
        async () => {
          await Promise.all(clients.map((client) => client.rows("SELECT 'seen'")));
          const lines = pgpool.log().matchAll(/pid (\d+): LOG: {2}statement: SELECT 'seen'/g);
          return new Set([...lines].map(([, pid]) => pid)).size;
        },
        (count) => count === clients.length,
      );

      const pids = processTree(pgpool.pid);
      const stopped = pgpool.stop("smart");
      await pgpool.logged(/shutting down by signal 15/);
      expect(await aliveOf(clients)).toEqual(clients.map(() => true));
      await leave(clients);
      expect(await stopped).toBe("exit 0");
      expect(pids.filter(isRunning)).toEqual([]);
    }),
  );

  workersTest("both workers stop using a detached server", () =>
    withWorkers({ backend_flag0: "ALLOW_TO_FAILOVER" }, async (pgpool, first, second) => {
      const naming = (name: string): MockScript => ({
        async onQuery(session, sql) {
          if (sql !== "SELECT name") return "as usual";
          session.response(name);
          return "done";
        },
      });
      first.script = naming("first");
      second.script = naming("second");
      const clients = await enter(pgpool, 4);
      const names = async () => {
        const rows = await Promise.all(clients.map((client) => client.rows("SELECT name")));
        return new Set(rows.map(([row]) => row?.["mock"]));
      };
      expect(await names()).toEqual(new Set(["first"]));
      expect(await pgpool.pcp(["detach_node", "-n", "0"])).toMatchObject({ code: 0 });
      // Workers learn of it asynchronously, and a statement that is running then fails.
      for (const client of clients)
        await eventually(
          () => client.rows("SHOW pool_nodes"),
          ([node]) => node?.["status"] === "down",
        );
      expect(await names()).toEqual(new Set(["second"]));
      for (const client of clients)
        await eventually(
          () => client.rows("SHOW pool_nodes"),
          (rows) => rows.map(({ status }) => status).join() === "down,up",
        );
      await leave(clients);
    }),
  );

  workersTest("read_consistency is allowed in raw mode, where it has no effect", () =>
    withWorkers({ read_consistency: "global" }, async (pgpool) => {
      expect(workersOf(pgpool)).toHaveLength(2);
      expect(pgpool.log()).not.toContain("is not possible");
    }),
  );

  workersTest("a worker that hangs does not hold up a fast stop", () =>
    withWorkers({}, async (pgpool) => {
      const workers = workersOf(pgpool);
      expect(workers).toHaveLength(2);
      process.kill(workers[0] as number, "SIGSTOP");
      pgpool.signal("SIGINT");
      await eventually(() => !workers.some(isRunning));
    }),
  );

  workersTest("a worker that hangs gets no more clients, and delays no request for another", () =>
    withWorkers({ workers: 3 }, async (pgpool) => {
      const workers = workersOf(pgpool);
      const loads = () => workers.map((pid) => clientsAt(pid, pgpool));
      await eventually(() => loads().every((count) => count === 0));
      const console = await RawClient.login(pgpool.tcp, operator);
      const client = await RawClient.connect(pgpool.tcp);
      const { key } = await client.login(login);
      const [{ id } = {}] = await console.rows("SHOW CLIENTS");
      const hanging = workers[loads().indexOf(0)] ?? Number.NaN;
      process.kill(hanging, "SIGSTOP");
      const unlucky = await RawClient.connect(pgpool.tcp);
      await console.rows("SHOW CLIENTS"); // the main process has passed that client on by its end
      await pause(1000); // the limit is a time, and nothing shows that it is over
      const newcomers = await enter(pgpool, 3);
      // They are connected at the same time, so they go to different workers.
      const requests = [await RawClient.connect(pgpool.tcp), await RawClient.connect(pgpool.tcp)];
      for (const request of requests) {
        request.send(cancelRequest(key?.pid ?? 0, key?.secret ?? Buffer.alloc(0)));
        await request.closed();
      }
      await console.rows(`KILL_CLIENT ${id}`);
      process.kill(hanging, "SIGCONT");
      expect((await unlucky.login(login)).error).toBeUndefined();
      await leave([console, unlucky, ...newcomers]);
    }),
  );

  workersTest("while the main process hangs, a worker waits once and keeps a limited log", () =>
    withWorkers({ log_statement: true }, (pgpool) =>
      RawClient.session(pgpool.tcp, login, async (client) => {
        pgpool.signal("SIGSTOP");
        try {
          await client.rows("SHOW pool_nodes");
          const began = performance.now();
          await client.rows("SHOW pool_nodes");
          expect(performance.now() - began).toBeLessThan(1900);
          for (let n = 0; n < 22; n++) await client.rows(`SELECT ${n} /* ${"x".repeat(1e6)} */`);
        } finally {
          pgpool.signal("SIGCONT");
        }
        await eventually(async () => {
          await client.rows("SELECT 1");
          return pgpool.log().includes("messages missing in the log of this worker");
        });
        expect(pgpool.log().includes("SELECT 21 /*")).toBe(false);
        await eventually(async () => (await client.rows("SHOW pool_processes")).length === 32);
      }),
    ),
  );

  workersTest("clients that no worker could take yet are served before a stop or an upgrade", () =>
    withWorkers({ ...shared, num_init_children: 300 }, async (pgpool) => {
      const workers = workersOf(pgpool);
      for (const pid of workers) process.kill(pid, "SIGSTOP");
      // The socket to each worker holds some 280 of them.
      const clients: RawClient[] = [];
      while (clients.length < 600) clients.push(await RawClient.connect(pgpool.tcp));
      await pgpool.pcp(["node_count"]); // the main process has accepted all by its end
      pgpool.signal("SIGTERM");
      await pgpool.logged(/shutting down by signal 15/);
      for (const pid of workers) process.kill(pid, "SIGCONT");
      expect((await clients.at(-1)?.login(login))?.error).toBeUndefined();
      for (const client of clients) client.destroy();
    }),
  );

  workersTest("the log reports a worker that dies while pgpool waits for its clients", () =>
    withWorkers({}, async (pgpool) => {
      const clients = await enter(pgpool, 4);
      pgpool.signal("SIGTERM");
      await pgpool.logged(/shutting down by signal 15/);
      process.kill(workersOf(pgpool)[0] ?? Number.NaN, "SIGKILL");
      await pgpool.logged(/worker \d \(process \d+\) exited: SIGKILL/);
      for (const client of clients) client.destroy();
    }),
  );

  workersTest("when the main process is killed its workers end, too", () =>
    withWorkers({}, async (pgpool) => {
      const workers = workersOf(pgpool);
      expect(workers).toHaveLength(2);
      process.kill(workers[0] ?? 0, "SIGSTOP"); // one that hangs does not notice by itself
      pgpool.signal("SIGKILL");
      await eventually(
        () => workers.filter(isRunning),
        (left) => left.length === 0,
      );
    }),
  );
});

const shared = { pool_mode: "transaction", default_pool_size: 2 };

/** A server that tells what its sessions have left: nothing. */
const sharing = (work: () => Promise<void>): MockScript => ({
  async onQuery(session, sql) {
    if (sql === "SELECT slow") await work();
    if (!sql.includes("json_build_object")) return "as usual";
    const user = session.parameters.get("user");
    const left = { set: null, role: "none", user, own: {}, statements: 0 };
    session.response(Buffer.from(JSON.stringify(left)).toString("hex"));
    return "done";
  },
});
