/**
 * Resets that go to a real server with the next client's first request. The engine runs in this process with a
 * clock that hardly moves, so that its log-ins follow each other closely however busy the machine is.
 */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { createLog } from "../../../core/log/log.ts";
import { decodeBackend, errorField } from "../../../core/wire/backend.ts";
import { type Frame, FrameDecoder } from "../../../core/wire/frame.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import type { Engine } from "../../../proxy/engine/engine.ts";
import { nodeTransport } from "../../../proxy/transport/node.ts";
import { messageOf } from "../../golden/conversation.ts";
import { parser } from "../../golden/fixture.ts";
import { MemoryConn } from "../../proxy/engine_fixture.ts";
import { memoryEngine } from "../../proxy/memory_engine.ts";
import { configOf } from "../../proxy/routing/rules.ts";
import { eventually, everyPostgres, Postgres, RawClient, Scope } from "../harness/harness.ts";

const login = { user: "postgres", database: "test" };
const startup = encodeFrontend({
  kind: "StartupMessage",
  major: 3,
  minor: 0,
  parameters: new Map(Object.entries(login)),
});

const schema = `
  CREATE TABLE runs (state text);
  CREATE FUNCTION leave_things() RETURNS void LANGUAGE plpgsql AS $$ BEGIN
    PERFORM set_config('work_mem', '77MB', false), pg_advisory_lock(1);
    LISTEN news;
    PREPARE old AS SELECT 1;
    CREATE TEMP TABLE mine (n int);
  END $$;
  CREATE FUNCTION change_zone() RETURNS text LANGUAGE sql
    RETURN set_config('TimeZone', 'Asia/Tokyo', false);
  CREATE VIEW leaving AS SELECT leave_things()::text;
  CREATE VIEW own_pid AS SELECT pg_backend_pid();
  CREATE VIEW zone AS SELECT change_zone();
  CREATE VIEW session_state AS SELECT concat_ws(' ', 'left:',
    CASE current_setting('work_mem') WHEN '77MB' THEN 'setting' END,
    (SELECT locktype FROM pg_locks WHERE locktype = 'advisory'),
    (SELECT pg_listening_channels()),
    (SELECT name FROM pg_prepared_statements WHERE name = 'old'),
    (SELECT relname FROM pg_class WHERE relname = 'mine'))`;
const look = "INSERT INTO runs TABLE session_state RETURNING *";
const lookExtended = `P "" ${look} | B "" "" | E ""`;

/** A client of the engine. `observed` has values, error codes, and the types of other messages. */
class Visitor {
  observed: string[] = [];
  greeting: string[] = [];
  #decoder = new FrameDecoder({ bodySizeMax: 0x3fff_ffff });
  #onReady = () => {};
  #conn = new MemoryConn((bytes) => {
    for (const frame of this.#decoder.push(bytes)) this.#hear(frame);
  });

  #hear(frame: Frame) {
    const message = decodeBackend(frame);
    if (message.kind === "DataRow")
      this.observed.push(Buffer.from(message.values[0] ?? []).toString());
    else if (message.kind === "ErrorResponse") this.observed.push(errorField(message, "C") ?? "");
    else if (message.kind === "ParameterStatus") this.observed.push(message.value);
    else this.observed.push(String.fromCharCode(frame.type));
    if (message.kind === "ReadyForQuery") this.#onReady();
  }

  /** The next step follows in the same turn of the event loop, so no timer can send a reset before it. */
  #send(bytes: Uint8Array, readyCount: number) {
    this.observed = [];
    const { promise, resolve } = Promise.withResolvers<string[]>();
    let left = readyCount;
    this.#onReady = () => --left === 0 && resolve(this.observed);
    this.#conn.handler.onData(bytes);
    return promise;
  }

  async enter(engine: Engine) {
    engine.accept(this.#conn);
    this.greeting = await this.#send(startup, 1);
    return this;
  }

  async send(line: string) {
    const parts = line.split(" | ");
    const readyCount = parts.filter((part) => /^[QS]/.test(part)).length;
    return (await this.#send(Buffer.concat(parts.map(messageOf)), readyCount)).join(" ");
  }

  leave() {
    this.#conn.handler.onData(messageOf("X"));
  }
}

describe.each(await everyPostgres())("PostgreSQL $major", (install) => {
  let scope: Scope;
  let server: Postgres;

  beforeAll(async () => {
    scope = new Scope();
    server = await Postgres.create(scope, { install });
    await server.sql(schema);
  }, 300_000);
  afterAll(() => scope.close());

  /** An engine with one connection, on which a client is about to leave after this statement. */
  async function fixtureOf(sql = "SELECT * FROM leaving", settings = {}) {
    await eventually(
      () => server.value("TABLE session_state"),
      (sessionState) => sessionState === "left:",
    );
    await server.sql("TRUNCATE runs");
    const { config } = configOf({ num_init_children: "1", ...settings }, 1);
    const log = createLog(
      { settings: () => config, write() {}, clock: Date.now },
      { processName: "MAIN", applicationName: "main", pid: 1 },
    );
    const writes: string[] = [];
    const connect = async () => {
      const conn = await nodeTransport.connect({ kind: "tcp", ...server }, { timeoutMs: 30_000 });
      const send = conn.send.bind(conn);
      conn.send = (bytes) => writes.push(Buffer.from(bytes).toString("latin1")) > 0 && send(bytes);
      return conn;
    };
    let now = 0;
    const steadyClock = () => ++now / 1000;
    const engine = memoryEngine({ config, parser, log, clock: Date.now, steadyClock, connect });
    const enter = () => new Visitor().enter(engine);
    for (let count = 0; count < 3; count++) (await enter()).leave();
    const last = await enter();
    const pid = (await last.send("Q SELECT * FROM own_pid")).split(" ")[1] ?? "";
    expect(await last.send(`Q ${sql}`)).toEndWith("Z");
    return {
      engine,
      pid,
      /** The first letters of the writes to the server that have a reset. */
      resets: () => writes.filter((text) => text.includes("DISCARD ALL")).map((text) => text[0]),
      leave: () => last.leave(),
      next() {
        last.leave();
        return enter();
      },
      async [Symbol.asyncDispose]() {
        engine.terminateAll();
        await engine.untilEmpty();
        for (const set of engine.pool.removeIdle(() => true)) set.close();
      },
    };
  }

  test.each([
    [`Q ${look}`, "P", "T left: C Z"],
    [`${lookExtended} | S`, "P", "1 2 left: C Z"],
    [`Q ${look} | Q ${look}`, "Q", "T left: C Z T left: C Z"],
    [`${lookExtended} | S | ${lookExtended} | S`, "Q", "1 2 left: C Z 1 2 left: C Z"],
    ["Q SELECT 1/0", "P", "22012 Z"],
    [`B "" "" | E "" | S`, "Q", "26000 Z"],
  ])("the next client finds nothing of the last one: %s", async (line, reset, response) => {
    await using fixture = await fixtureOf();
    const next = await fixture.next();
    expect(await next.send(line)).toBe(response);
    expect(fixture.resets()).toEqual([reset]);
    expect(await next.send("Q TABLE session_state")).toBe("T left: C Z");
    expect(await next.send("Q SELECT pg_backend_pid()")).toBe(`T ${fixture.pid} C Z`);
  });

  test.each([
    ["nobody comes", "leave"],
    ["the next client says nothing", "next"],
  ] as const)("the locks of the last client are released when %s", async (_, step) => {
    await using fixture = await fixtureOf();
    const next = fixture[step]();
    expect(fixture.resets()).toEqual([]);
    await next;
    await server.sql("SELECT pg_advisory_lock(1)");
    expect(fixture.resets()).toEqual(["Q"]);
  });

  test.each([
    ["a SET", "SET work_mem = '77MB'", {}],
    ["an open transaction", "BEGIN", {}],
    ["a parameter that the server has reported", "SELECT * FROM zone", {}],
    ["a function of users", "SELECT leave_things()", {}],
    ["a write", look, {}],
    ["another reset_query_list", "SELECT 1", { reset_query_list: "DISCARD ALL; SELECT 1" }],
  ])("the reset is sent at once with %s", async (_, sql, settings) => {
    await using fixture = await fixtureOf(sql, settings);
    const next = fixture.next();
    expect(fixture.resets()).toEqual(["Q"]);
    expect((await next).greeting).not.toContain("Asia/Tokyo");
  });

  /** A reset cannot drop the temporary table while this lock is held. */
  async function lockCatalog() {
    const locker = await RawClient.login(server, login);
    await locker.query("BEGIN; LOCK pg_depend");
    return locker;
  }

  /** Waits until a reset waits for the lock, and returns when it has begun. */
  async function blockedSince(pid: string, other = ""): Promise<string> {
    const sql = `SELECT max(query_start) FROM pg_stat_activity WHERE pid = ${pid} AND wait_event_type = 'Lock'`;
    const isNew = (since: string | null) => since !== null && since !== other;
    return (await eventually(() => server.value(sql), isNew)) ?? "";
  }

  describe.each([
    [`Q ${look}`, "T left: C Z"],
    [`${lookExtended} | S`, "1 2 left: C Z"],
  ])("in front of %s", (line, response) => {
    test.each([1, 2])("a reset is cancelled %d times", async (count) => {
      await using fixture = await fixtureOf();
      const locker = await lockCatalog();
      const observed = (await fixture.next()).send(line);
      const cancel = `SELECT pg_cancel_backend(${fixture.pid})`;
      const first = await blockedSince(fixture.pid);
      await server.sql(cancel);
      await blockedSince(fixture.pid, first);
      if (count === 2) {
        await server.sql(cancel);
        expect(await observed).toMatch(/^(08|40|57)... Z$/);
      }
      await locker.terminate();
      if (count === 1) expect(await observed).toBe(response);
      expect(fixture.resets()).toEqual(["P", "Q"]);
      expect(await server.sql("TABLE runs")).toEqual(count === 1 ? [{ state: "left:" }] : []);
    });
  });
});
