/** Client-visible behavior when connections are refused, inspected or lost. */
import { expect, test } from "bun:test";
import { BackendRefused } from "../../../../../core/auth/client.ts";
import type { NodeId } from "../../../../../core/base/state.ts";
import { errorResponse } from "../../../../../core/wire/backend.ts";
import type { Lease } from "../../../../../proxy/pool/shared/lease/lease.ts";
import { noSettings, settingsOf } from "../../../../../proxy/server/session_settings.ts";
import { parameterStatus } from "../../../../core/wire/messages.ts";
import { LeaseFixture, primary, standby } from "./lease_fixture.ts";

const both = [primary, standby];
const changed = settingsOf(new Map([["work_mem", "8MB"]]));
const hasChanged = { set: [["work_mem", "8MB", "user", false]] };
/** The fixture sends no response, so its outcome is unknown and it is inspected. */
const SET = "SET work_mem = '8MB'";

const reportTimeZone = ({ status: { server } }: Lease) =>
  server?.backend.recordParameter(parameterStatus("TimeZone", "CET"));

test.each([
  [standby, "57P03", false],
  [standby, "57P01", false],
  [standby, "28P01", false],
  [primary, "57P03", false],
  [primary, "28P01", true],
])("node %d refuses a connection with %s: the statement fails: %p", (node, code, fails) => {
  const fixture = new LeaseFixture();
  const response = errorResponse({ severity: "FATAL", code, message: "no" });
  fixture.leases.open(node).lease.borrower.refused(new BackendRefused("refused", "", response));
  expect(fixture.events).toEqual(fails ? ["statement failed"] : []);
  expect(fixture.resumeCount).toBe(fails ? 0 : 1);
});

test.each(["pg_settings", "DEALLOCATE ALL"])(
  "a message sent during the query with %s reaches a server",
  async (step) => {
    const fixture: LeaseFixture = new LeaseFixture({
      script(_, sql) {
        if (sql.includes(step)) lease.send(Buffer.from("pipelined"));
        return { statements: 1 };
      },
    });
    const lease = fixture.run(standby);
    fixture.leases.onResponse();
    await fixture.settle();
    while (lease.status.isBusy) await new Promise(setImmediate);
    expect(fixture.servers[standby]?.received).toEqual(["pipelined"]);
  },
);

test.each([0, 1])(
  "a connection with %d unexpected ParameterStatus messages is inspected that many times",
  async (count) => {
    const fixture = new LeaseFixture();
    const lease = fixture.run(primary, "SELECT 1");
    if (count > 0) reportTimeZone(lease);
    fixture.leases.onResponse();
    await fixture.settle();
    expect(fixture.servers[primary]?.inspectionCount).toBe(count);
  },
);

/**
 * Runs a statement on both nodes, of which only `changedOn` keeps a setting. The inspection of `first`
 * ends first, and the client then acquires that connection again.
 */
async function inspectBoth(first: NodeId, changedOn: NodeId, sql?: string) {
  const responses = both.map(() => Promise.withResolvers<void>());
  const fixture = new LeaseFixture({
    async script(node) {
      await responses[node]?.promise;
      return node === changedOn ? hasChanged : {};
    },
  });
  const lease = both.map((node) => fixture.run(node, sql))[first] as Lease;
  fixture.leases.onResponse();
  responses[first]?.resolve();
  await fixture.cleanups[first];
  lease.acquire();
  for (const response of responses) response.resolve();
  await fixture.settle();
  while (lease.status.isBusy) await new Promise(setImmediate);
  return {
    ofClient: fixture.leases.state.settings,
    ofConnection: fixture.servers[first]?.connection.state.settings,
  };
}

test.each(both)(
  "a setting made only on the primary reaches the next connection (node %d first)",
  async (first) => {
    expect(await inspectBoth(first, primary)).toEqual({ ofClient: changed, ofConnection: changed });
  },
);

test.each(both)(
  "a standby does not restore a setting that the primary rolled back (node %d first)",
  async (first) => {
    expect((await inspectBoth(first, standby, SET)).ofClient).toEqual(noSettings);
  },
);

test("no other client gets a connection that its server is terminating", () => {
  const fixture = new LeaseFixture();
  for (const isTerminating of [false, true]) {
    if (isTerminating) fixture.links[standby]?.markTerminating();
    fixture.run(standby, "SELECT 1");
    fixture.leases.onResponse();
  }
  expect(fixture.releases).toEqual([true, false]);
});

test.each([
  [true, 1],
  [false, 0],
])("a tick retries a deferred BEGIN (in a transaction: %p)", (inTransaction, count) => {
  const fixture = new LeaseFixture();
  fixture.session.inTransaction = inTransaction;
  fixture.leases.tick([primary]);
  expect(fixture.resumeCount).toBe(count);
});

type Inspection = {
  readonly ranOn?: readonly NodeId[];
  /** The node whose connection breaks during its inspection. */
  readonly breaksOn?: NodeId;
  readonly hasDrift?: boolean;
  readonly temporary?: boolean;
  readonly meanwhile?: (fixture: LeaseFixture) => void;
};

async function inspectAfter(sql: string, inspection: Inspection) {
  const { ranOn = [primary], breaksOn, hasDrift, temporary, meanwhile } = inspection;
  const fixture = new LeaseFixture({
    script(node) {
      if (node === breaksOn) throw new Error("connection reset");
      return { ...hasChanged, temporary };
    },
  });
  for (const node of ranOn) {
    const lease = fixture.run(node, sql);
    if (hasDrift) reportTimeZone(lease);
  }
  fixture.leases.onResponse();
  meanwhile?.(fixture);
  expect(fixture.cleanups).toHaveLength(ranOn.length);
  await fixture.settle();
  return { errors: fixture.events, settings: fixture.leases.state.settings };
}

test.each<[string, Inspection]>([
  [SET, { breaksOn: primary }],
  [SET, { ranOn: both, breaksOn: primary }],
  ["RESET ROLE", { breaksOn: primary }],
  ["DISCARD ALL", { breaksOn: primary }],
  ["CREATE TEMP TABLE own (n int)", { breaksOn: primary }],
  ["INSERT INTO t VALUES (1)", { breaksOn: primary, hasDrift: true }],
])("a session ends if no server can report the state left by %s (%j)", async (sql, inspection) => {
  expect((await inspectAfter(sql, inspection)).errors).toEqual(["FATAL 57P01"]);
});

test.each(["INSERT INTO t VALUES (1)", "CREATE TABLE made (n int)", "SELECT price_of(1)"])(
  "a client is unaffected when its connection breaks after %s",
  async (sql) => expect((await inspectAfter(sql, { breaksOn: primary })).errors).toEqual([]),
);

test("the primary reports a setting if the standby's connection breaks", async () => {
  const outcome = await inspectAfter(SET, { ranOn: both, breaksOn: standby });
  expect(outcome).toEqual({ errors: [], settings: changed });
});

test("a setting is kept if another node becomes the primary during the inspection", async () => {
  const outcome = await inspectAfter(SET, {
    meanwhile({ session, links }) {
      session.primaryLink = links[standby];
    },
  });
  expect(outcome).toEqual({ errors: [], settings: changed });
});

test("a session ends if its node is detached before reporting a temporary table", async () => {
  const { errors } = await inspectAfter("CREATE TEMP TABLE own (n int)", {
    temporary: true,
    meanwhile: ({ leases }) => leases.leaseOf(primary)?.end(),
  });
  expect(errors).toEqual(["FATAL 57P01"]);
});
