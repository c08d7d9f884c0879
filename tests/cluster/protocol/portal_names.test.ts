/** Portal names have the same lifetime as in PostgreSQL. */

import { expect } from "bun:test";
import { rotatedRows } from "../../runs.ts";
import { type TestCluster, withTestCluster } from "../harness/failover_fixture.ts";
import {
  bind,
  cString,
  execute,
  frame,
  gatherResult,
  type Postgres,
  parse,
  RawClient,
  superuser,
  sync,
  type Target,
  testNeeding,
} from "../harness/harness.ts";
import { describePortal, flush } from "../harness/messages.ts";
import { withReplicas } from "../harness/replicated_fixture.ts";

const portalTest = await testNeeding("dist/pgpool", "postgres");
const login = { user: superuser, database: "test" };

/** Messages are written as in the golden conversations, such as `B portal statement`. */
function messageOf(step: string): Buffer {
  const [kind, name = "", ...rest] = step.split(" ");
  if (kind === "P") return parse(name, rest.join(" "));
  if (kind === "B") return bind(rest.join(" "), [], { portal: name });
  if (kind === "D") return describePortal(name);
  if (kind === "E") return execute(name);
  if (kind === "C") return frame("C", Buffer.from("P"), cString(name));
  if (kind === "Q") return frame("Q", cString(step.slice(2)));
  return kind === "H" ? flush : sync;
}

/** The answers to a line in a new session, in which `read` and `write` are prepared. */
async function responsesTo(target: Target, line: string): Promise<string> {
  const client = await RawClient.login(target, login);
  const steps = `P read SELECT 1 | P write DELETE FROM t | S | ${line} | Q ROLLBACK`.split(" | ");
  client.send(Buffer.concat(steps.map(messageOf)));
  const responses = [];
  for (const _ of steps.filter((step) => /^[SQ]/.test(step))) {
    const frames = await client.until("Z");
    const { errors, status } = gatherResult(frames);
    const types = frames.map(({ type }) => type).join("");
    responses.push([types, status, ...errors.map(({ C }) => C)].join(":"));
  }
  await client.terminate();
  return responses.join(" ");
}

function* lines(): Generator<string> {
  for (const begin of ["", "Q BEGIN | "]) {
    for (const second of ["s", "read", "write"]) {
      for (const closing of ["B q s | E q", "B q s | B r s | E q | E r", "Q CLOSE ALL"]) {
        const closed = `${begin}P s CLOSE ALL | B p s | ${closing}`;
        yield `${closed} | B p ${second} | E p | S`;
        yield `${closed} | B q ${second} | S`;
      }
      for (const sql of ["ROLLBACK", "COMMIT", "BEGIN", "CALL nothing()", "DISCARD ALL"]) {
        for (const between of ["", "D p | H | ", "C p | ", "B q read | E q | ", "E p | "])
          yield `${begin}P s ${sql} | B p s | ${between}B p ${second} | S`;
      }
    }
  }
  yield "P s ROLLBACK | B p s | P v VACUUM t | B q v | E q | B p read | S";
  yield "P s CLOSE ALL | B p s | Q BEGIN | Q CLOSE ALL | E p | S";
  yield "P s ROLLBACK | B p s | Q BEGIN | B p read | S";
}

/** PostgreSQL's own answers by line, which are the same for all tests. */
const directResponses = new Map<string, string>();

async function expectAsDirectly({ nodes, pgpool }: TestCluster): Promise<void> {
  const { host, port } = nodes[0] as Postgres;
  await pgpool.sql("CREATE TABLE t (n int)");
  await pgpool.sql("CREATE PROCEDURE nothing() LANGUAGE sql AS 'SELECT'");
  const differing = [];
  for (const line of lines()) {
    const directly = directResponses.get(line) ?? (await responsesTo({ host, port }, line));
    directResponses.set(line, directly);
    const received = await responsesTo(pgpool.tcp, line);
    if (received !== directly) differing.push(`${line}: ${received}, and directly ${directly}`);
  }
  expect(differing).toEqual([]);
}

const title = "a second Bind to a name is answered as by one server";
const onOther = { backend_weight0: 0 };

for (const pool_mode of rotatedRows(["session", "transaction"])) {
  const runScenario = () => withTestCluster(1, { ...onOther, pool_mode }, expectAsDirectly);
  portalTest(`${title}: with a standby, pool_mode = ${pool_mode}`, runScenario, 120_000);
}

for (const [mode, settings] of rotatedRows(
  [
    ["native_replication", {}],
    ["snapshot_isolation", { default_transaction_isolation: "repeatable read" }],
  ],
  1,
)) {
  const config = { ...onOther, backend_clustering_mode: mode };
  portalTest(
    `${title}: ${mode}`,
    () => withReplicas(2, config, expectAsDirectly, settings),
    120_000,
  );
}
