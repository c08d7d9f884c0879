/** API responses match their schema. Uses no sockets. */
import { expect, test } from "bun:test";
import { handleApi } from "../../../pcp/http/api.ts";
import { sessionsOf } from "../../../pcp/http/overview.ts";
import { overviewSchema, sessionsSchema } from "../../../pcp/http/schema.ts";
import { busy, pool, view } from "../../core/reports/views.ts";
import { Fixture } from "../fixture.ts";

const at = "http://localhost/api/";
const get = (fixture: Fixture, path: string) =>
  handleApi(path.split("?")[0] ?? "", new Request(at + path), fixture.services);
const postTo = (fixture: Fixture) => (name: string, body: unknown) =>
  handleApi(
    name,
    new Request(at + name, {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify(body),
    }),
    fixture.services,
  );

test("the overview and sessions match the schema", async () => {
  const fixture = new Fixture();
  const overview = overviewSchema.strict().parse(await (await get(fixture, "overview")).json());
  expect(overview.nodes.map(({ node_id, delay }) => [node_id, delay])).toEqual([
    [0, 0],
    [1, 1_500_000],
  ]);
  expect(overview.clients).toMatchObject({ places: 2, idle_in_transaction: 1 });
  const found = sessionsSchema.strict().parse(await (await get(fixture, "sessions")).json());
  expect(found.sessions[0]).toMatchObject({
    user: "ann",
    statements: [
      { node_id: 0, text: "BEGIN" },
      { node_id: 1, text: "SELECT 1" },
    ],
  });
});

test("sessions are searchable by any text field", async () => {
  const fixture = new Fixture();
  const total = async (search: string) => {
    const response = await get(fixture, `sessions?${new URLSearchParams({ search })}`);
    return ((await response.json()) as { readonly total: number }).total;
  };
  expect(await total("select")).toBe(1);
  expect(await total(String(pool.backends[0]?.pid))).toBe(1);
  expect(await total("ANN")).toBe(1);
  expect(await total("nobody")).toBe(0);
});

test("a session is not found by a password that its statement hides", () => {
  const backends = [{ pid: 901, statement: "ALTER ROLE ann PASSWORD 'sesame'" }];
  const seen = { ...view, processes: () => [{ ...busy, pools: [{ ...pool, backends }] }] };
  const total = (search: string) => sessionsOf(seen, { search, limit: 1 }).total;
  expect(["alter role", "'ses"].map(total)).toEqual([1, 0]);
});

test("waiting clients do not displace an open transaction from the session list", () => {
  const processes = () => [{ ...busy, status: "Wait for server connection" }, busy];
  const { sessions } = sessionsOf({ ...view, processes }, { search: "", limit: 1 });
  expect(sessions.map(({ state }) => state)).toEqual(["Idle in transaction"]);
});

test("an action runs with its validated input", async () => {
  const fixture = new Fixture();
  const post = postTo(fixture);
  expect((await post("detach_node", { node_id: 1 })).status).toBe(200);
  expect((await post("pause", { database: 'my "own" db' })).status).toBe(200);
  expect((await post("detach_node", { node_id: -1 })).status).toBe(400);
  expect((await post("detach_node", { node_id: 1, force: true })).status).toBe(400);
  expect(fixture.calls.map((deed) => deed.slice(0, 3))).toMatchObject([
    ["detach", 1, { gracefully: false }],
    ["database", "pause", 'my "own" db'],
  ]);
});

test("a standby is not recorded as the primary", async () => {
  const fixture = new Fixture({
    services: { probe: async () => ({ pgStatus: "up", serverRole: "standby" }) },
  });
  const response = await postTo(fixture)("promote_node", { node_id: 1 });
  expect(await response.json()).toMatchObject({
    error: { message: expect.stringContaining("its server is in recovery") },
  });
});

test("a switchover and its dry run return their warnings", async () => {
  const warnings = ["first", "second ".repeat(100)];
  const dryRuns: boolean[] = [];
  const fixture = new Fixture({
    services: {
      promoteNode: async (_, { dryRun = false }) => {
        dryRuns.push(dryRun);
        return warnings;
      },
    },
  });
  const promote = (input: object) => postTo(fixture)("promote_node", { node_id: 1, ...input });
  for (const dry_run of [true, false]) {
    const response = await promote({ switchover: true, dry_run });
    const expected = { command: "promote_node", successful: true, dry_run, warnings };
    expect(await response.json()).toEqual(expected);
  }
  expect((await promote({ dry_run: true })).status).toBe(400);
  expect((await promote({ dry_run: true, switchover: true, force: true })).status).toBe(400);
  expect(dryRuns).toEqual([true, false]);
});

test("pause takes a duration, and pause, resume and reload_config can cover peers", async () => {
  const fixture = new Fixture();
  const post = postTo(fixture);
  expect((await post("pause", { duration: "soon" })).status).toBe(400);
  await post("pause", { duration: "30s" });
  await post("pause", { duration: "1min", peers: true });
  for (const name of ["reload_config", "resume"]) await post(name, { peers: true });
  expect(fixture.calls[0]?.[4]).toBe(30_000);
  expect(fixture.calls.slice(1).map((call) => call[1])).toMatchObject([
    { action: "pause", durationMs: 60_000 },
    { action: "reload" },
    { action: "resume" },
  ]);
});

test("a pause is cancelled with its request", async () => {
  const fixture = new Fixture();
  const headers = { "content-type": "application/json" };
  const init = { method: "POST", headers, body: "{}", signal: AbortSignal.abort() };
  await handleApi("pause", new Request(`${at}pause`, init), fixture.services);
  expect(fixture.calls[0]?.[3]).toHaveProperty("aborted", true);
});
