/** API responses match their schema. Uses no sockets. */
import { expect, test } from "bun:test";
import { answerApi } from "../../../pcp/http/api.ts";
import { sessionsOf } from "../../../pcp/http/overview.ts";
import { overviewSchema, sessionsSchema } from "../../../pcp/http/schema.ts";
import { busy, pool, view } from "../../core/admin/views.ts";
import { Stage } from "../stage.ts";

const at = "http://localhost/api/";
const get = (stage: Stage, path: string) =>
  answerApi(path.split("?")[0] ?? "", new Request(at + path), stage.services);

test("the overview and sessions match the schema", async () => {
  const stage = new Stage();
  const overview = overviewSchema.strict().parse(await (await get(stage, "overview")).json());
  expect(overview.nodes.map(({ node_id, delay }) => [node_id, delay])).toEqual([
    [0, 0],
    [1, 1_500_000],
  ]);
  expect(overview.clients).toMatchObject({ places: 2, idle_in_transaction: 1 });
  const found = sessionsSchema.strict().parse(await (await get(stage, "sessions")).json());
  expect(found.sessions[0]).toMatchObject({
    user: "ann",
    statements: [
      { node_id: 0, text: "BEGIN" },
      { node_id: 1, text: "SELECT 1" },
    ],
  });
});

test("sessions are searchable by any text field", async () => {
  const stage = new Stage();
  const total = async (search: string) => {
    const answer = await get(stage, `sessions?${new URLSearchParams({ search })}`);
    return ((await answer.json()) as { readonly total: number }).total;
  };
  expect(await total("select")).toBe(1);
  expect(await total("ANN")).toBe(1);
  expect(await total("nobody")).toBe(0);
});

test("a session is not found by a password that its statement hides", () => {
  const backends = [{ pid: 901, statement: "ALTER ROLE ann PASSWORD 'sesame'" }];
  const seen = { ...view, processes: () => [{ ...busy, pools: [{ ...pool, backends }] }] };
  const total = (search: string) => sessionsOf(seen, { search, limit: 1 }).total;
  expect(["alter role", "'ses"].map(total)).toEqual([1, 0]);
});

test("an action runs with its validated input", async () => {
  const stage = new Stage();
  const post = (name: string, body: unknown) =>
    answerApi(
      name,
      new Request(at + name, {
        method: "POST",
        headers: { "content-type": "application/json" },
        body: JSON.stringify(body),
      }),
      stage.services,
    );
  expect((await post("detach_node", { node_id: 1 })).status).toBe(200);
  expect((await post("pause", { database: 'my "own" db' })).status).toBe(200);
  expect((await post("detach_node", { node_id: -1 })).status).toBe(400);
  expect((await post("detach_node", { node_id: 1, force: true })).status).toBe(400);
  expect(stage.deeds.map((deed) => deed.slice(0, 3))).toMatchObject([
    ["detach", 1, { gracefully: false }],
    ["database", "pause", 'my "own" db'],
  ]);
});

test("a pause is cancelled with its request", async () => {
  const stage = new Stage();
  const headers = { "content-type": "application/json" };
  const init = { method: "POST", headers, body: "{}", signal: AbortSignal.abort() };
  await answerApi("pause", new Request(`${at}pause`, init), stage.services);
  expect(stage.deeds[0]?.[3]).toHaveProperty("aborted", true);
});
