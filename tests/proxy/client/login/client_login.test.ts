/** Logins to an engine that has a pooled connection. */
import { describe, expect, test } from "bun:test";
import { parseHba } from "../../../../core/auth/hba.ts";
import { HbaRules } from "../../../../core/auth/hba_index.ts";
import { databaseCounters } from "../../../../core/reports/view/counters.ts";
import { type Frame, FrameDecoder } from "../../../../core/wire/frame.ts";
import { encodeFrontend } from "../../../../core/wire/frontend.ts";
import type { Engine } from "../../../../proxy/engine/engine.ts";
import { namedCounters } from "../../../../proxy/stats/counter_arrays.ts";
import type { Conn } from "../../../../proxy/transport/conn.ts";
import { engineFixture } from "../../engine_fixture.ts";
import type { Settings } from "../../routing/rules.ts";
import { ServerConn } from "../../server_conn.ts";

const startupOf = (user: string) =>
  encodeFrontend({
    kind: "StartupMessage",
    major: 3,
    minor: 0,
    parameters: new Map([["user", user]]),
  });
const goodbye = encodeFrontend({ kind: "Terminate" });

/** A client whose messages are read at once. */
class Client extends ServerConn {
  readonly #decoder = new FrameDecoder({ bodySizeMax: 0x3fff_ffff });
  readonly observed: Frame[] = [];

  constructor(engine: Engine, user = "alice") {
    super([]);
    engine.accept(this);
    this.handler.onData(startupOf(user));
  }

  override send(bytes?: Uint8Array): boolean {
    if (bytes !== undefined) this.observed.push(...this.#decoder.push(bytes.slice()));
    return true;
  }

  get isIn(): boolean {
    return this.observed.at(-1)?.type === 0x5a;
  }

  leave(): void {
    this.handler.onData(goodbye);
  }
}

async function until(isSo: () => boolean): Promise<void> {
  for (let turn = 0; !isSo(); turn++) {
    if (turn > 1000) throw new Error("it does not happen");
    await new Promise((resolve) => setImmediate(resolve));
  }
}

async function logIn(engine: Engine): Promise<Client> {
  const client = new Client(engine);
  await until(() => client.isIn);
  return client;
}

/** An engine with an idle connection, which the first client has opened. */
async function fixtureOf(settings: Settings = {}) {
  const fixture = engineFixture(settings);
  const first = await logIn(fixture.engine);
  first.leave();
  await until(() => fixture.engine.clientCount === 0);
  const end = async () => {
    fixture.engine.terminateAll();
    await fixture.engine.untilEmpty();
  };
  return { ...fixture, first, end };
}

test("a login on a pooled connection has the same responses and log lines", async () => {
  const { engine, first, logged, end } = await fixtureOf({
    log_connections: "on",
    log_disconnections: "on",
    log_line_prefix: "%a %u %d: ",
  });
  const before = logged.splice(0);
  const second = await logIn(engine);
  const others = ({ type }: Frame) => type !== 0x4b; // all but the key, which is another one
  expect(second.observed.filter(others)).toEqual(first.observed.filter(others));
  expect(second.observed.find(({ type }) => type === 0x4b)?.raw).not.toEqual(
    first.observed.find(({ type }) => type === 0x4b)?.raw,
  );
  expect([...engine.pool.idle()]).toEqual([]); // the connections are the client's
  expect(engine.pool.size).toBe(1);
  expect(engine.slots.busyCount).toBe(1);
  second.leave();
  await until(() => engine.clientCount === 0);
  expect([...engine.pool.idle()].map(({ useCount }) => useCount)).toEqual([2]);
  const withoutTimes = (lines: readonly string[]) =>
    lines.map((line) => line.replace(/[\d:.]+/g, ""));
  expect(withoutTimes(logged)).toEqual(withoutTimes(before));
  await end();
});

describe("when the role may have been altered the server is queried", () => {
  test.each([
    ["and nothing has changed", true, 2],
    ["and there is a change, so that a new connection is opened", false, 1],
  ])("%s", async (_, isCurrent, useCount) => {
    const { engine, end } = await fixtureOf();
    engine.cluster.accessValidator.isCurrent = () => Promise.resolve(isCurrent);
    const client = await logIn(engine);
    expect(engine.pool.size).toBe(1);
    client.leave();
    await until(() => engine.clientCount === 0);
    expect([...engine.pool.idle()].map((set) => set.useCount)).toEqual([useCount]);
    await end();
  });

  test("and a disconnect meanwhile leaks nothing", async () => {
    const { engine, end } = await fixtureOf();
    engine.cluster.accessValidator.isCurrent = async () => {
      client.handler.onClose();
      return true;
    };
    const client = new Client(engine);
    await until(() => engine.clientCount === 0);
    expect(engine.slots.busyCount).toBe(0);
    await end();
  });
});

describe("a client whose encryption request was declined", () => {
  const sslRequest = encodeFrontend({ kind: "SSLRequest" });
  const asking = async (engine: Engine) => {
    const output: Uint8Array[] = [];
    const conn = new ServerConn([]);
    conn.send = (bytes?: Uint8Array) => output.push(bytes ?? new Uint8Array(0)) > 0;
    engine.accept(conn);
    conn.handler.onData(sslRequest);
    await until(() => output.length > 0);
    expect(Buffer.concat(output.splice(0)).toString()).toBe("N");
    return { conn, output };
  };

  test("is admitted", async () => {
    const { engine, end } = await fixtureOf();
    const { conn, output } = await asking(engine);
    conn.handler.onData(startupOf("alice"));
    await until(() => output.length > 0);
    expect(Buffer.concat(output).at(-6)).toBe(0x5a);
    await end();
  });

  test("may not ask again", async () => {
    const { engine, end } = await fixtureOf();
    const { conn, output } = await asking(engine);
    conn.handler.onData(sslRequest);
    await until(() => engine.clientCount === 0);
    expect(Buffer.concat(output).toString()).toContain("unexpected SSLRequest");
    await end();
  });
});

const failing = (engine: Engine, user: string) => {
  const times = engine.config.login_delay_after;
  for (let i = 0; i < times; i++)
    engine.loginDelays.recordRemoteResult({ user, address: "[local]" }, false);
};

test("other clients' failed logins have no effect", async () => {
  const { engine, end } = await fixtureOf();
  failing(engine, "bob");
  await logIn(engine);
  expect(engine.meters.process.loginDelays).toBe(0);
  await end();
});

describe("a client that sends its first statement together with its startup packet", () => {
  const query = encodeFrontend({ kind: "Query", sql: "SELECT 1" });
  const enter = (engine: Engine, ...chunks: readonly Uint8Array[]) => {
    const conn = new ServerConn([]);
    const output: Uint8Array[] = [];
    conn.send = (bytes = new Uint8Array(0)) => output.push(bytes.slice()) > 0;
    engine.accept(conn);
    for (const chunk of chunks) conn.handler.onData(chunk);
    return () => Buffer.concat(output).toString("latin1");
  };

  test("gets the same responses and is counted like others", async () => {
    const { engine, end } = await fixtureOf();
    const counted = () => namedCounters(engine.meters.of("alice"), databaseCounters);
    const answered = async (...chunks: readonly Uint8Array[]) => {
      const before = counted();
      const output = enter(engine, ...chunks);
      await until(() => output().includes("SELECT 1\0"));
      const { received, transactions, queries } = counted();
      return [
        output().length,
        received - before.received,
        transactions - before.transactions,
        queries - before.queries,
      ];
    };
    const packet = startupOf("alice");
    const apart = await answered(packet, query);
    expect(apart.slice(1)).toEqual([query.length, 1, 1]);
    expect(await answered(Buffer.concat([packet, query]))).toEqual(apart);
    expect(await answered(packet.subarray(0, 7), packet.subarray(7), query)).toEqual(apart);
    await end();
  });

  test("waits with it while its database is paused", async () => {
    const { engine, end } = await fixtureOf({ num_init_children: "1" });
    const first = await logIn(engine);
    const output = enter(engine, Buffer.concat([startupOf("alice"), query]));
    await until(() => engine.slots.waitingCount === 1);
    // The pause begins when the login has passed the gate.
    const take = engine.pool.acquire.bind(engine.pool);
    engine.pool.acquire = (...wanted) => {
      engine.gate.pause("alice");
      return take(...wanted);
    };
    first.leave();
    await until(() => output().includes("Z\0\0\0\x05I"));
    expect(output()).not.toContain("SELECT 1");
    engine.resume("alice");
    await until(() => output().includes("SELECT 1\0"));
    await end();
  });
});

test("waiting for a slot does not count as idle time", async () => {
  const { engine, end } = await fixtureOf({ num_init_children: "1" });
  const first = await logIn(engine);
  const second = new Client(engine);
  await until(() => engine.slots.waitingCount === 1);
  engine.coarseNow += 60_000;
  first.leave();
  await until(() => second.isIn);
  expect([...engine.clients.inSession].map(({ idle }) => idle.lastReceivedAt)).toEqual([
    engine.coarseNow,
  ]);
  await end();
});

/** Puts these lines of pool_hba.conf into force. */
function useHba(engine: Engine, text: string): void {
  const readFile = () => ({ reason: "there is none" });
  const file = parseHba(text, { path: "pool_hba.conf", readFile, tlsEnabled: true });
  if (!file.ok) throw new Error(file.messages.map(({ message }) => message).join());
  engine.cluster.auth.login = { ...engine.cluster.auth.login, hba: new HbaRules(file.rules) };
}

test("a client is admitted where its rule is trust, until the rules change", async () => {
  const { engine, end } = await fixtureOf();
  useHba(engine, "local all alice trust");
  const client = await logIn(engine);
  client.leave();
  await until(() => engine.clientCount === 0);
  useHba(engine, "local all alice reject");
  const late = new Client(engine);
  await until(() => engine.clientCount === 0);
  expect(late.observed.map(({ type }) => type)).toEqual([0x45]);
  await end();
});

describe("a client on an encrypted connection", () => {
  /** Has asked for encryption, and then sent its start-up packet. */
  async function entering(engine: Engine, hasPeerCertificate: boolean) {
    const conn = new ServerConn([]);
    const set = (name: keyof Conn, value: unknown) => Object.defineProperty(conn, name, { value });
    const output: Uint8Array[] = [];
    conn.send = (bytes = new Uint8Array(0)) => output.push(bytes.slice()) > 0;
    set("peer", { kind: "tcp", host: "127.0.0.1", port: 40_000 });
    conn.startServerTls = async () => {
      set("tls", { version: "TLSv1.3", cipher: "", hasPeerCertificate });
    };
    engine.accept(conn);
    conn.handler.onData(encodeFrontend({ kind: "SSLRequest" }));
    await until(() => conn.tls !== undefined);
    conn.handler.onData(startupOf("alice"));
    const types = () => Buffer.concat(output).toString("latin1");
    await until(() => types().includes("Z\0\0\0\x05I") || engine.clientCount === 0);
    return types().slice(0, 2);
  }
  const tls = { key: "", cert: "" };

  test("gets the connections of an earlier client", async () => {
    const { engine, end } = await fixtureOf();
    engine.cluster.auth.login = { ...engine.cluster.auth.login, tls };
    expect(await entering(engine, false)).toBe("SR");
    expect([engine.pool.size, [...engine.pool.idle()].length]).toEqual([1, 0]);
    await end();
  });

  test.each([
    ["hostssl all all all trust", "SR", "SR"],
    ["hostssl all all all trust clientcert=verify-ca", "SE", "SR"],
    ["hostnossl all all all trust", "SE", "SE"],
  ])("matches its rule: %s", async (rule, without, withCertificate) => {
    const { engine, end } = await fixtureOf();
    engine.cluster.auth.login = { ...engine.cluster.auth.login, tls };
    useHba(engine, rule);
    expect(await entering(engine, false)).toBe(without);
    expect(await entering(engine, true)).toBe(withCertificate);
    await end();
  });
});

describe("despite a pooled connection, a trusted client", () => {
  type Case = [string, (engine: Engine) => unknown];

  test.each<Case>([
    ["its database is paused", (engine) => engine.gate.pause("alice")],
    ["new clients are blocked", (engine) => engine.slots.shut()],
    ["all slots are taken", logIn],
  ])("waits while %s", async (_, change) => {
    const { engine, end } = await fixtureOf({ num_init_children: "1" });
    await change(engine);
    const client = new Client(engine);
    await new Promise((resolve) => setImmediate(resolve));
    expect([...engine.clients.loggingIn].map(({ wait }) => wait !== undefined)).toEqual([true]);
    expect(client.observed).toEqual([]);
    await end();
  });

  test.each<Case>([
    ["its database is disabled", (engine) => engine.gate.disable("alice")],
    ["no rule matches", (engine) => useHba(engine, "local all bob trust")],
    ["pgpool is shutting down", (engine) => engine.terminateAll()],
  ])("is rejected when %s", async (_, change) => {
    const { engine, end } = await fixtureOf();
    change(engine);
    const client = new Client(engine);
    await until(() => engine.clientCount === 0);
    expect(client.observed.map(({ type }) => type)).toEqual([0x45]);
    await end();
  });
});

describe("a client in transaction pooling", () => {
  /** The second client has had the role checked, and stays. */
  async function poolingFixture(settings: Settings = {}) {
    const fixture = await fixtureOf({ ...settings, pool_mode: "transaction" });
    return { ...fixture, second: await logIn(fixture.engine) };
  }
  const counted = ({ cluster }: Engine) => cluster.sharedPools.view().map(({ clients }) => clients);

  test("is admitted even while all connections are in use", async () => {
    const { engine, first, second, end } = await poolingFixture({ default_pool_size: "1" });
    second.handler.onData(encodeFrontend({ kind: "Query", sql: "BEGIN" }));
    await until(() => engine.cluster.sharedPools.view()[0]?.inUse === 1);
    const third = await logIn(engine);
    expect(third.observed.map(({ type }) => type)).toEqual(first.observed.map(({ type }) => type));
    expect(counted(engine)).toEqual([2]);
    third.leave();
    await until(() => engine.clientCount === 1);
    expect(counted(engine)).toEqual([1]);
    await end();
  });

  test("is rejected when max_client_conn is reached", async () => {
    const { engine, end } = await poolingFixture({ max_client_conn: "1" });
    const client = new Client(engine);
    await until(() => engine.clientCount === 1);
    expect(client.observed.map(({ type }) => type)).toEqual([0x45]);
    await end();
  });
});

describe("a client that has sent nothing", () => {
  test("may disconnect", async () => {
    const { engine, end } = await fixtureOf();
    const conn = new ServerConn([]);
    engine.accept(conn);
    expect(engine.clientCount).toBe(1);
    conn.handler.onClose();
    await until(() => engine.clientCount === 0);
    expect(engine.slots.busyCount).toBe(0);
    await end();
  });

  test("is notified of shutdown", async () => {
    const { engine, end } = await fixtureOf();
    const conn = new ServerConn([]);
    engine.accept(conn);
    await end();
    expect(engine.clientCount).toBe(0);
  });
});
