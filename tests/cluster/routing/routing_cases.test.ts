/**
 * The routing cases (tests/proxy/routing/case_table.ts) with the built binary and real servers,
 * whose logs show what they received. Each case runs as written, and in up to three variants of the
 * extended protocol, which must route identically except as listed in `whenExtended`.
 */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  type CaseGroup,
  caseGroups,
  expectedNodes,
  isReplicated,
  onOneNode,
  type RoutingCase,
  titleOfCase,
  titleOfGroup,
  weightsOf,
  withOurDifferences,
} from "../../proxy/routing/case_table.ts";
import { rotatedRows } from "../../runs.ts";
import {
  eventually,
  everyPostgres,
  type PostgresInstall,
  RawClient,
  Scope,
} from "../harness/harness.ts";
import { type Outcome, RoutingFixture, type Variant } from "../harness/routing_fixture.ts";

const allCases = caseGroups.flatMap(({ cases }) => cases);

/**
 * A case without setup statements has nothing to pipeline: "extended" sends the same bytes.
 * COMMIT PREPARED must still run, to release the locks of the preceding PREPARE TRANSACTION.
 */
const needsPipelinedRun = ({ before = [], sql }: RoutingCase) =>
  before.length > 0 || sql.startsWith("COMMIT PREPARED");

const casesFor = (variant: Variant, cases: readonly RoutingCase[]) =>
  variant === "pipelined" ? cases.filter(needsPipelinedRun) : cases;

const allVariants: readonly Variant[] = ["as written", "extended", "pipelined", "prepared"];

for (const [i, install] of (await everyPostgres()).entries()) {
  const variants = i === 0 ? rotatedRows(allVariants) : allVariants.slice(0, 1);
  describe(`PostgreSQL ${install.major}`, () => defineTests(install, variants));
}

function defineTests(install: PostgresInstall, variants: readonly Variant[]): void {
  const refused: string[] = [];
  const passed = new Map<Variant, number>(variants.map((variant) => [variant, 0]));
  let scope: Scope;
  let streaming: RoutingFixture;
  let replicated: RoutingFixture;

  beforeAll(async () => {
    scope = new Scope();
    streaming = await RoutingFixture.streaming(scope, install);
    replicated = await RoutingFixture.replicated(scope, install);
  }, 300_000);
  afterAll(() => scope.close());

  describe.each(caseGroups.map((group) => [titleOfGroup(group), group] as const))(
    "%s",
    (_, group) => {
      let fixture: RoutingFixture;
      let own: Scope;
      beforeAll(async () => {
        own = new Scope();
        const isLogical = group.mode === "logical_replication";
        const shared = isReplicated(group.mode) ? replicated : streaming;
        fixture = isLogical ? await RoutingFixture.logical(own, install) : shared;
        await fixture.configure(group);
      }, 300_000);
      afterAll(() => own.close());

      if (group.mode === "logical_replication") {
        test("no delay is measured when each server writes its own WAL", async () => {
          const nodes = await fixture.pgpool.show("pool_nodes");
          expect(nodes.map(({ pg_role }) => pg_role)).toEqual(["primary", "standby", "standby"]);
          expect(nodes.map(({ replication_delay }) => replication_delay)).toEqual(["0", "0", "0"]);
        });
      }

      const runs = variants.flatMap((variant) =>
        casesFor(variant, group.cases).map((row) => ({ variant, row })),
      );
      for (const { variant, row } of runs) {
        test(`${variant}: ${titleOfCase(row)}`, async () => {
          const ours = withOurDifferences(row);
          const read = variant === "as written" ? ours : whenExtended(ours, variant);
          const outcome = await fixture.runCase(row, variant);
          if (outcome.refused) {
            refused.push(row.id);
            return;
          }
          if (isReplicated(group.mode) || !followsBlock(row))
            expect(outcome.reached).toEqual(expectedTexts(onOneNode(read, group.mode), group));
          else {
            const nodes = outcome.reached.filter((texts) => texts.length > 0);
            // If the block has moved, its first server has logged pgpool's own ROLLBACK.
            expect(nodes.length).toBeLessThanOrEqual(row.sql === "ROLLBACK" ? 2 : 1);
          }
          expectResponse(read, outcome);
          passed.set(variant, (passed.get(variant) ?? 0) + 1);
        });
      }
    },
  );

  test("every case ran and reached its expected nodes", () => {
    const sums = [...passed].map(([variant, sum]) => `${sum} ${variant}`).join(", ");
    console.log(`routing cases on PostgreSQL ${install.major}: ${sums}`);
    if (refused.length > 0) console.log(`not prepared by PostgreSQL: ${refused.join(" ")}`);
    expect(allCases).toHaveLength(532);
    expect([...passed]).toEqual(
      variants.map((variant) => [
        variant,
        casesFor(variant, allCases).length - (variant === "prepared" ? refused.length : 0),
      ]),
    );
    // Parse fails for syntax errors, multiple statements, and objects that are created later.
    expect(refused.length).toBeLessThan(40);
  });

  test("in raw mode a session has one connection, to the main node", async () => {
    await streaming.configure({ mode: "raw", settings: {}, cases: [] });
    const login = { user: "postgres", database: "test" };
    const client = await RawClient.login(streaming.pgpool.tcp, login);
    await client.rows("SELECT * FROM t1");
    await eventually(
      () => streaming.sessions("test"),
      (counts) => counts.join() === "1,0,0",
      { what: "one connection" },
    );
    await client.terminate();
  });
}

/** These go wherever their block is, which depends on timing. pgpool responds if no server has it. */
const followsBlock = ({ before = [], sql }: RoutingCase) =>
  /^(BEGIN|START)\b/i.test(sql) ||
  (before.some((each) => /^(BEGIN|START)\b/i.test(each)) &&
    (/^(COMMIT|END|ROLLBACK|ABORT|SAVEPOINT|RELEASE|SET (LOCAL|TRANSACTION))\b/i.test(sql) ||
      before.some((each) => each.includes("1/0"))));

/** These reads fail on the standby, which lacks their objects, and are retried on the primary. */
const retriedCases = ["A066", "A101", "M1002", "M1003", "M1004", "M2000"];

/** The statements that each node should have received. */
function expectedTexts(row: RoutingCase, { mode }: CaseGroup): string[][] {
  const nodes = [...expectedNodes(row, mode), ...(retriedCases.includes(row.id) ? [0] : [])];
  const text = (node: number) => (node === 0 ? row.sql : (row.otherNodesSql ?? row.sql));
  return weightsOf(mode).map((_, node) => (nodes.includes(node) ? [text(node)] : []));
}

/** Every statement gets one response. Those that pgpool generates are checked in detail. */
function expectResponse(row: RoutingCase, { response }: Outcome): void {
  const failed = row.before?.some((sql) => sql.includes("1/0")) === true;
  if (row.expected !== "answered-by-proxy") {
    expect(response.status).toBeDefined();
    return;
  }
  expect(response.errors.map(({ C }) => C)).toEqual(failed ? ["25P02"] : []);
  expect(response.status).toBe(failed ? "E" : "I");
  if (!failed) expect(response.tags).toHaveLength(1);
}

/** The cases that are routed differently in the extended protocol. */
function whenExtended(row: RoutingCase, variant: Variant): RoutingCase {
  const { id } = row;
  // The read is sent before the error arrives, so it goes to the same node, which rejects it.
  if (variant === "pipelined" && id === "A252") return { ...row, expected: "load-balanced" };
  // In a failed transaction the server rejects the statement. pgpool handles only its own commands.
  if (row.expected === "answered-by-proxy" && !/^(?:SHOW pool_|PGPOOL )/.test(row.sql)) {
    return { ...row, expected: "primary" };
  }
  // A read that is pipelined after a statement for the primary follows it.

  if (variant === "pipelined" && ["A243", "G000", "G001", "G005", "J001"].includes(id))
    return { ...row, expected: "primary" };
  return row;
}
