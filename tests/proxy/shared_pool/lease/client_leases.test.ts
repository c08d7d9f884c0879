/** Client behavior when a server connection is refused. */
import { expect, test } from "bun:test";
import { BackendRefused } from "../../../../core/auth/client.ts";
import type { PgpoolError } from "../../../../core/base/errors.ts";
import { type NodeId, nodeId } from "../../../../core/base/state.ts";
import { errorResponse } from "../../../../core/wire/backend.ts";
import { CodeSummaries } from "../../../../proxy/client_state/code/code_summaries.ts";
import { ImplicitCode } from "../../../../proxy/client_state/code/implicit_code.ts";
import { PlanOrigin } from "../../../../proxy/client_state/plans/plan_origin.ts";
import { CurrvalUsage } from "../../../../proxy/client_state/sequences/currval_usage.ts";
import {
  noSettings,
  settingsOf,
} from "../../../../proxy/client_state/settings/session_settings.ts";
import { NodeLink } from "../../../../proxy/session/protocol/pending_response.ts";
import { StatementCache } from "../../../../proxy/session/statements/shared_statements.ts";
import { ClientLeases, type LeaseHost } from "../../../../proxy/shared_pool/lease/client_leases.ts";
import type { Lease } from "../../../../proxy/shared_pool/lease/lease.ts";
import type { ServerConnection } from "../../../../proxy/shared_pool/server_connection.ts";
import { ServerPool } from "../../../../proxy/shared_pool/server_pool.ts";
import type { UserPools } from "../../../../proxy/shared_pool/user_pools.ts";
import { parser } from "../../../golden/fixture.ts";

/** A database without triggers. */
function knownCode(): ImplicitCode {
  const hiddenCode = new ImplicitCode(() => 0, new CodeSummaries({ write() {} }, "d"));
  hiddenCode.markChecked(hiddenCode.generation);
  return hiddenCode;
}

const [primary, standby] = [nodeId(0), nodeId(1)];
const greeting = { processId: 0, secretKey: new Uint8Array(), parameters: new Map(), notices: [] };

/** "fails": the client's statement does; "goes on": the session does without the server. */
function outcome(node: NodeId, code: string): string {
  const received: string[] = [];
  const links = [{ id: primary }, { id: standby }];
  const resume = () => received.push("goes on");
  const run = (work: () => void) => work();
  const session = {
    connectionAcquired: () => false,
    currentLinks: () => links,
    primaryLink: links[0],
    nodesChanged: resume,
    nodeLost: resume,
    run,
  };
  const host = { activeSession: session, session, failed: () => received.push("fails") };
  const leases = new ClientLeases(
    {
      mode: "transaction",
      pools: { pool: () => ({}) } as unknown as UserPools,
      login: { loginResponse: greeting } as never,
    },
    host as unknown as LeaseHost,
  );
  const { lease } = leases.open(node);
  const response = errorResponse({ severity: "FATAL", code, message: "no" });
  leases.refused(lease, new BackendRefused("refused", "", response));
  return received.join();
}

test("a server that starts or stops fails no statement, which goes elsewhere or waits", () => {
  expect(outcome(standby, "57P03")).toBe("goes on");
  expect(outcome(standby, "57P01")).toBe("goes on");
  expect(outcome(primary, "57P03")).toBe("goes on");
  expect(outcome(primary, "28P01")).toBe("fails");
  expect(outcome(standby, "28P01")).toBe("goes on");
});

/** What a server is told by a client whose connection to it is being cleaned at this step. */
async function sentDuring(step: "examine" | "resetSettings"): Promise<readonly string[]> {
  const sent: string[] = [];
  const conn = {
    send: (bytes: Uint8Array) => sent.push(Buffer.from(bytes).toString()) > 0,
    pause() {},
    resume() {},
  };
  const leased: { lease?: Lease } = {};
  const during = (present: typeof step) => {
    if (present === step) leased.lease?.send(Buffer.from("asked meanwhile"));
  };
  const server = {
    backend: { conn, closed: false },
    settings: noSettings,
    reported: { text: "", frames: new Map() },
    inspect: async () => {
      during("examine");
      return { settings: noSettings, pinReason: undefined, statements: 0 };
    },
    canApply: () => true,
    resetSettings: async () => during("resetSettings"),
    deallocateAll: async () => {},
    statements: new StatementCache(),
    planOrigin: new PlanOrigin(),
  };
  const limits = {
    size: 1,
    min: 0,
    reserve: 0,
    reserveAfterMs: 0,
    waitMs: 0,
    idleMs: 0,
    lifeMs: 0,
    checkMs: 0,
  };
  const pool = new ServerPool({
    check: async () => true,
    limits: () => limits,
    clock: () => 0,
    isServing: () => true,
    keepsMin: () => true,
    isStandby: () => false,
    open: () => Promise.reject(new Error("there is only one connection")),
    watch() {},
    cancel() {},
  });
  pool.add(server as unknown as ServerConnection);
  const link = new NodeLink(standby, conn);
  const cleaning: Promise<void>[] = [];
  const host = {
    activeSession: {
      connectionAcquired: () => false,
      guardAsync: (work: Promise<void>) => cleaning.push(work),
      busy: false,
      primaryLink: { id: primary },
      currentLinks: () => [undefined, link],
      nodesChanged() {},
      onInternalQuery() {},
      router: { session: {}, onSettingsReplayable() {}, onSettingsPinned() {} },
      released: () => true,
    },
    session: { run: (work: () => void) => work() },
  };
  const leases = new ClientLeases(
    {
      mode: "transaction",
      pools: { pool: () => pool, implicitCode: knownCode(), user: "u" } as unknown as UserPools,
      login: { settings: noSettings, reported: server.reported, loginResponse: greeting } as never,
    },
    host as unknown as LeaseHost,
  );
  leased.lease = leases.open(standby).lease;
  expect(leased.lease.acquire()).toBe(true);
  leases.ranUnknown(standby);
  leases.onResponse();
  await Promise.all(cleaning);
  return sent;
}

test("messages sent during a connection reset reach a server", async () => {
  expect(await sentDuring("examine")).toEqual(["asked meanwhile"]);
  expect(await sentDuring("resetSettings")).toEqual(["asked meanwhile"]);
});

test.each([false, true])(
  "a connection whose server has reported a new value (%p) is examined before another client gets it",
  async (mayHaveOthers) => {
    let examined = 0;
    const conn = { send: () => true, pause() {}, resume() {} };
    const server = {
      backend: { conn, closed: false },
      settings: noSettings,
      reported: { text: "", frames: new Map() },
      hasParameterDrift: mayHaveOthers,
      inspect: async () => {
        examined++;
        return { settings: noSettings, pinReason: undefined, statements: 0 };
      },
      resetSettings: async () => {},
      beginChanges: () => undefined,
      deallocateAll: async () => {},
      statements: new StatementCache(),
      planOrigin: new PlanOrigin(),
    };
    const link = new NodeLink(primary, conn);
    const cleaning: Promise<void>[] = [];
    const host = {
      activeSession: {
        connectionAcquired: () => false,
        guardAsync: (work: Promise<void>) => cleaning.push(work),
        busy: false,
        primaryLink: link,
        currentLinks: () => [link],
        nodesChanged() {},
        onInternalQuery() {},
        router: { session: {}, onSettingsReplayable() {}, onSettingsPinned() {} },
        released: () => false,
      },
      session: { run: (work: () => void) => work() },
    };
    const pool = { tryAcquire: () => server, release() {} };
    const leases = new ClientLeases(
      {
        mode: "transaction",
        pools: {
          pool: () => pool,
          implicitCode: knownCode(),
          user: "u",
        } as unknown as UserPools,
        login: {
          settings: noSettings,
          reported: server.reported,
          loginResponse: greeting,
        } as never,
      },
      host as unknown as LeaseHost,
    );
    leases.open(primary).lease.acquire();
    leases.onResponse();
    await Promise.all(cleaning);
    expect(examined).toBe(mayHaveOthers ? 1 : 0);
  },
);

const changed = settingsOf(new Map([["work_mem", "8MB"]]));

/**
 * The client's settings after a statement that only one node has kept, by the node that is examined first.
 * `applied` receives those with which the client gets its next connection to that node. `before` is called when
 * both nodes have run the statement.
 */
async function learned(
  changedOn: NodeId,
  run: (leases: ClientLeases, node: NodeId) => void,
  applied: unknown[] = [],
  before?: (leases: ClientLeases, links: readonly NodeLink[], held: readonly Lease[]) => void,
): Promise<readonly unknown[]> {
  const found: unknown[] = [];
  for (const first of [primary, standby]) {
    const responses = [Promise.withResolvers<void>(), Promise.withResolvers<void>()] as const;
    const cleaning: Promise<void>[] = [];
    const conn = { send: () => true, pause() {}, resume() {} };
    const poolOf = (node: NodeId) => {
      const server = {
        backend: { conn, closed: false },
        settings: noSettings,
        reported: { text: "", frames: new Map() },
        inspect: async () => {
          await responses[node as 0 | 1].promise;
          const settings = node === changedOn ? changed : noSettings;
          return { settings, pinReason: undefined, statements: 0 };
        },
        clearShortTimeout: async () => {},
        applySettings: async (settings: unknown) => applied.push(settings),
        resetSettings: async () => {},
        beginChanges: () => undefined,
        deallocateAll: async () => {},
        statements: new StatementCache(),
        planOrigin: new PlanOrigin(),
      };
      return { tryAcquire: () => server, release() {} };
    };
    const pools = [poolOf(primary), poolOf(standby)];
    const links = [new NodeLink(primary, conn), new NodeLink(standby, conn)];
    const host = {
      activeSession: {
        connectionAcquired: () => false,
        guardAsync: (work: Promise<void>) => cleaning.push(work),
        busy: false,
        primaryLink: links[0],
        currentLinks: () => links,
        linkTo: (node: number) => links[node],
        nodesChanged() {},
        onInternalQuery() {},
        router: { session: {}, onSettingsReplayable() {}, onSettingsPinned() {} },
        released: () => true,
      },
      session: { run: (work: () => void) => work() },
    };
    const leases = new ClientLeases(
      {
        mode: "transaction",
        pools: {
          pool: (node: NodeId) => pools[node],
          implicitCode: knownCode(),
          user: "u",
        } as unknown as UserPools,
        login: {
          settings: noSettings,
          reported: { text: "", frames: new Map() },
          loginResponse: greeting,
        } as never,
      },
      host as unknown as LeaseHost,
    );
    const held = [primary, standby].map((node) => {
      const { lease } = leases.open(node);
      lease.acquire();
      run(leases, node);
      return lease;
    });
    before?.(leases, links, held);
    leases.onResponse();
    responses[first as 0 | 1].resolve();
    await cleaning[first];
    held[first]?.acquire();
    for (const each of responses) each.resolve();
    await Promise.all(cleaning);
    await leases.pendingInspection;
    found.push(leases.settings);
  }
  return found;
}

test("a setting that a query string has changed on the primary alone is not undone by a standby", async () => {
  const settings = await learned(primary, (leases, node) => leases.ranUnknown(node));
  expect(settings).toEqual([changed, changed]);
});

test("the next connection has the settings that another one of the client has yet to report", async () => {
  const applied: unknown[] = [];
  await learned(primary, (leases, node) => leases.ranUnknown(node), applied);
  expect(applied).toEqual([changed, changed]);
});

test("a client keeps all connections with a new setting until the primary can report it", async () => {
  const settings = await learned(
    primary,
    (leases, node) => leases.ranUnknown(node),
    [],
    (leases, [link], held) => {
      if (link === undefined) throw new Error("there is a primary");
      link.joinSegment();
      leases.onResponse();
      expect(held.map(({ isCleaning }) => isCleaning)).toEqual([false, false]);
      link.leaveSegment();
    },
  );
  expect(settings).toEqual([changed, changed]);
});

test("a setting that the primary has rolled back does not come back from a standby", async () => {
  const sql = "SET work_mem = '8MB'";
  const info = parser.analysis(sql);
  const settings = await learned(standby, (leases, node) =>
    leases.recordStatement(node, "", sql, info),
  );
  expect(settings).toEqual([noSettings, noSettings]);
});

test("no other client gets a connection that its server is ending", () => {
  const server = {
    statements: new StatementCache(),
    planOrigin: new PlanOrigin(),
    backend: { conn: { send: () => true, pause() {}, resume() {} }, closed: false },
    settings: noSettings,
    reported: { text: "", frames: new Map() },
    isOutdated: false,
    markOutdated() {
      this.isOutdated = true;
    },
  };
  const given: boolean[] = [];
  const pool = { tryAcquire: () => server, release: () => given.push(server.isOutdated) };
  const link = new NodeLink(standby, server.backend.conn);
  const session = {
    busy: false,
    currentLinks: () => [undefined, link],
    released: () => false,
    router: { session: {} },
  };
  const leases = new ClientLeases(
    {
      mode: "transaction",
      pools: { pool: () => pool, implicitCode: knownCode() } as unknown as UserPools,
      login: { settings: noSettings, reported: server.reported, loginResponse: greeting } as never,
    },
    { activeSession: session, session } as unknown as LeaseHost,
  );
  const { lease } = leases.open(standby);
  for (const connection of ["open", "terminating"] as const) {
    if (connection === "terminating") link.markTerminating();
    lease.acquire();
    leases.onResponse();
  }
  expect(given).toEqual([false, true]);
});

test("a transaction without a free connection retries its BEGIN every second", () => {
  for (const [inTransaction, times] of [
    [true, 1],
    [false, 0],
  ] as const) {
    let reminded = 0;
    const links = [new NodeLink(primary, { send: () => true, pause() {}, resume() {} })];
    const host = {
      activeSession: {
        busy: false,
        inTransaction,
        currentLinks: () => links,
        lacks: () => false,
        nodesChanged: () => reminded++,
      },
      session: { run: (work: () => void) => work() },
    };
    const leases = new ClientLeases(
      {
        mode: "transaction",
        pools: { pool: () => ({}) } as unknown as UserPools,
        login: { loginResponse: greeting } as never,
      },
      host as unknown as LeaseHost,
    );
    leases.tick([primary]);
    expect(reminded).toBe(times);
  }
});

type Examination = {
  /** The nodes that have run the statement. */
  readonly ranOn?: readonly NodeId[];
  /** The node whose connection breaks while it is asked. */
  readonly breaksOn?: NodeId;
  /** The servers have reported a new value of a parameter. */
  readonly mayHaveOthers?: boolean;
  readonly pinReason?: string;
  readonly meanwhile?: (session: { primaryLink: NodeLink | undefined }, held: Lease[]) => void;
};

/** What becomes of a client whose connections are examined after this statement. */
async function examined(sql: string, examination: Examination) {
  const { ranOn = [primary], breaksOn, mayHaveOthers = false, pinReason, meanwhile } = examination;
  const conn = { send: () => true, pause() {}, resume() {} };
  const reported = { text: "", frames: new Map() };
  const poolOf = (node: NodeId) => {
    const server = {
      backend: { conn, closed: false },
      settings: noSettings,
      reported,
      markOutdated() {},
      hasParameterDrift: mayHaveOthers,
      inspect: async () => {
        if (node === breaksOn) throw new Error("connection reset");
        return { settings: changed, pinReason, statements: 0 };
      },
      resetSettings: async () => {},
      beginChanges: () => undefined,
      deallocateAll: async () => {},
      statements: new StatementCache(),
      planOrigin: new PlanOrigin(),
    };
    return { tryAcquire: () => server, release() {}, currvalUsage: new CurrvalUsage() };
  };
  const links = [new NodeLink(primary, conn), new NodeLink(standby, conn)];
  const cleaning: Promise<void>[] = [];
  const errors: string[] = [];
  const session = {
    guardAsync: (work: Promise<void>) => cleaning.push(work),
    busy: false,
    primaryLink: links[0],
    currentLinks: () => links,
    linkTo: (node: number) => links[node],
    nodesChanged() {},
    onInternalQuery() {},
    router: { session: {}, onSettingsReplayable() {}, onSettingsPinned() {} },
    released: () => false,
  };
  const host = {
    activeSession: session,
    session,
    log: { write() {} },
    terminate: ({ severity, sqlstate }: PgpoolError) => errors.push(`${severity} ${sqlstate}`),
  };
  const hiddenCode = new ImplicitCode(() => 0, new CodeSummaries({ write() {} }, "d"));
  const leases = new ClientLeases(
    {
      mode: "transaction",
      pools: { pool: poolOf, implicitCode: hiddenCode, user: "u" } as unknown as UserPools,
      login: { settings: noSettings, reported, loginResponse: greeting } as never,
    },
    host as unknown as LeaseHost,
  );
  const held = ranOn.map((node) => {
    const { lease } = leases.open(node);
    lease.acquire();
    leases.recordStatement(node, "", sql, parser.analysis(sql));
    return lease;
  });
  leases.onResponse();
  meanwhile?.(session, held);
  expect(cleaning).toHaveLength(ranOn.length);
  await Promise.all(cleaning);
  return { errors, settings: leases.settings };
}

const both = [primary, standby];

test.each<[string, Examination]>([
  ["SET work_mem = '8MB'", { breaksOn: primary }],
  ["SET work_mem = '8MB'", { ranOn: both, breaksOn: primary }],
  ["RESET ROLE", { breaksOn: primary }],
  ["DISCARD ALL", { breaksOn: primary }],
  ["CREATE TEMP TABLE own (n int)", { breaksOn: primary }],
  ["INSERT INTO t VALUES (1)", { breaksOn: primary, mayHaveOthers: true }],
])("a session ends if no server can report the state left by %s (%j)", async (sql, examination) => {
  expect((await examined(sql, examination)).errors).toEqual(["FATAL 57P01"]);
});

test.each(["INSERT INTO t VALUES (1)", "CREATE TABLE made (n int)", "SELECT price_of(1)"])(
  "a client notices nothing when its connection breaks after %s",
  async (sql) => expect((await examined(sql, { breaksOn: primary })).errors).toEqual([]),
);

test("the primary reports a setting that a standby no longer can", async () => {
  const outcome = await examined("SET work_mem = '8MB'", { ranOn: both, breaksOn: standby });
  expect(outcome).toEqual({ errors: [], settings: changed });
});

test("a setting counts though another node becomes the primary before it is reported", async () => {
  const outcome = await examined("SET work_mem = '8MB'", {
    meanwhile: (session) => {
      session.primaryLink = { id: standby } as NodeLink;
    },
  });
  expect(outcome).toEqual({ errors: [], settings: changed });
});

test("a session ends if its node is detached before reporting a temporary table", async () => {
  const { errors } = await examined("CREATE TEMP TABLE own (n int)", {
    pinReason: "temporary_objects",
    meanwhile: (_, [lease]) => lease?.end(),
  });
  expect(errors).toEqual(["FATAL 57P01"]);
});
