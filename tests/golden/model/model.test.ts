/**
 * The core property: for any client input, chunking and node timing, the client gets exactly the
 * responses of a single PostgreSQL.
 */
import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { QueryCache } from "../../../proxy/query_cache/query_cache.ts";
import { cacheParams } from "../../proxy/query_cache/cache_params.ts";
import type { Settings } from "../../proxy/routing/rules.ts";
import {
  check,
  checkInTurn,
  numRuns,
  randomFraction,
  runParameters,
  timeoutMs,
} from "./model_runner.ts";
import {
  bind,
  block,
  closeOf,
  closing,
  copyDone,
  execute,
  message,
  mixed,
  mixedWithNames,
  parse,
  query,
  reading,
  runs,
  type Script,
  sync,
  transactions,
} from "./model_scripts.ts";

/** A cache, and a clock of its own that moves on whenever somebody looks. */
function freshCache(params = cacheParams): QueryCache {
  let now = 0;
  const clock = () => {
    now += 100;
    return now;
  };
  return new QueryCache({ params, clock });
}

describe("a cluster responds like a single PostgreSQL", () => {
  for (const nodes of [1, 2, 3]) {
    test(
      `with ${nodes} nodes`,
      async () => {
        await fc.assert(
          fc.property(
            // Ends that leave nobody waiting for data.
            fc.array(block, { maxLength: 8 }).map((blocks) => [...blocks.flat(), copyDone, sync]),
            fc.array(fc.nat(500), { maxLength: 60, size: "max" }),
            fc.array(randomFraction, { minLength: 1, maxLength: 4 }),
            (script, moves, draws) => check({ nodes }, script, moves, draws),
          ),
          runParameters(),
        );
      },
      timeoutMs,
    );
  }

  test(
    "also when pipelines with settings and several transactions follow answered ones",
    async () => {
      const pipeline = mixed("SET LOCAL statement_timeout = '9'");
      const turn = fc.oneof(
        { weight: 3, arbitrary: pipeline },
        { weight: 3, arbitrary: mixedWithNames },
        { weight: 2, arbitrary: transactions },
        { weight: 2, arbitrary: closing },
        { weight: 2, arbitrary: fc.constant([query("BEGIN")]) },
      );
      const shown = ["ROLLBACK", "SHOW statement_timeout", "SHOW application_name"].map(query);
      await fc.assert(
        fc.property(
          fc.record({ nodes: fc.constantFrom(1, 2, 2, 3), shares: fc.nat(3).map((n) => n === 0) }),
          fc.constantFrom<Settings | "cache">(
            {},
            {},
            { statement_level_load_balance: "on" },
            { load_balance_transactions: "read_only" },
            { disable_load_balance_on_write: "dml_adaptive_global" },
            "cache",
          ),
          fc.array(turn, { minLength: 2, maxLength: 6 }),
          fc.array(randomFraction, { minLength: 1, maxLength: 4 }),
          (cluster, settings, turns, draws) => {
            const more = settings === "cache" ? { cache: freshCache() } : { settings };
            checkInTurn({ ...cluster, ...more }, [...turns, shown], draws);
          },
        ),
        runParameters(),
      );
    },
    timeoutMs,
  );

  test(
    "with transaction pooling",
    async () => {
      await fc.assert(
        fc.property(
          fc.constantFrom(2, 3),
          fc.array(block, { maxLength: 8 }).map((blocks) => [...blocks.flat(), copyDone, sync]),
          fc.array(fc.nat(500), { maxLength: 60, size: "max" }),
          fc.array(randomFraction, { minLength: 1, maxLength: 4 }),
          fc.boolean(),
          (nodes, script, moves, draws, waits) => {
            const cluster = { nodes, shares: true };
            // Who waits after each message may have heard of an error before the end of a segment.
            if (waits) checkInTurn(cluster, [...script.map((each) => [each])], draws);
            else check(cluster, script, moves, draws);
          },
        ),
        runParameters(),
      );
    },
    timeoutMs,
  );

  test(
    "with read consistency",
    async () => {
      await fc.assert(
        fc.property(
          fc.constantFrom(2, 3),
          fc.boolean(),
          fc.array(block, { maxLength: 8 }).map((blocks) => [...blocks.flat(), copyDone, sync]),
          fc.array(fc.nat(500), { maxLength: 60, size: "max" }),
          fc.array(randomFraction, { minLength: 1, maxLength: 4 }),
          (nodes, shares, script, moves, draws) => {
            check({ nodes, shares, readConsistency: "global" }, script, moves, draws);
          },
        ),
        runParameters(4),
      );
    },
    timeoutMs,
  );

  test(
    "with the query cache",
    async () => {
      let hits = 0;
      await fc.assert(
        fc.property(
          fc.constantFrom(1, 2, 3),
          fc.boolean(),
          fc.array(fc.oneof({ weight: 3, arbitrary: reading }, block), {
            minLength: 12,
            maxLength: 30,
          }),
          fc.array(randomFraction, { minLength: 1, maxLength: 4 }),
          (nodes, shares, turns, draws) => {
            const cache = freshCache();
            checkInTurn({ nodes, shares, cache }, [...turns, [copyDone, sync]], draws);
            hits += cache.hits;
          },
        ),
        runParameters(),
      );
      expect(hits).toBeGreaterThan(numRuns / 2);
    },
    timeoutMs,
  );

  test.each([
    ["sent without another decision", "eventual", false],
    ["sent without another decision, also when no read may miss a commit", "global", false],
    ["answered from memory", "eventual", true],
    ["answered from memory, also when no read may miss a commit", "global", true],
  ] as const)(
    "with repeated reads, and %s",
    async (_, readConsistency, memory_cache_enabled) => {
      const params = { ...cacheParams, memory_cache_enabled, read_consistency: readConsistency };
      const turn = fc.oneof({ weight: 3, arbitrary: reading }, block);
      await fc.assert(
        fc.property(
          fc.constantFrom(1, 2, 3),
          fc.array(fc.tuple(turn, fc.integer({ min: 1, max: 5 }), fc.option(turn)), {
            maxLength: 10,
          }),
          fc.array(randomFraction, { minLength: 1, maxLength: 4 }),
          (nodes, turns, draws) => {
            const repeated = turns.flatMap(([output, times, behind]) => [
              ...Array<Script>(times).fill(output),
              ...(behind === null ? [] : [[...output, ...behind]]), // at once
            ]);
            const cache = memory_cache_enabled ? freshCache(params) : undefined;
            checkInTurn({ nodes, cache, readConsistency }, [...repeated, [copyDone, sync]], draws);
          },
        ),
        runParameters(),
      );
    },
    timeoutMs,
  );

  test("a statement without columns is described in a failed transaction on another connection", () => {
    const parsed = [parse("s", "INSERT INTO t VALUES ($1)"), sync];
    const described = [message({ kind: "Describe", target: "S", name: "s" }), sync];
    checkInTurn(
      { nodes: 2, shares: true },
      [parsed, [query("BEGIN; SELECT 1/0")], described],
      [0.5],
    );
  });

  test("a Describe after a refused Bind finds no portal that a Query on a standby has dropped", () => {
    const failed = [parse("", "BEGIN"), ...runs(""), query("SELECT 1/0")];
    const described = [message({ kind: "Describe", target: "P", name: "" }), sync];
    for (const draw of [0, 0.9])
      checkInTurn(
        { nodes: 2 },
        [failed, [parse("", "SELECT 1"), ...runs(""), ...described]],
        [draw],
      );
  });

  test("the portal of a BEGIN that no server has received can be described", () => {
    const begun = [parse("s", "BEGIN"), bind("", "s"), execute("")];
    const described = [message({ kind: "Describe", target: "P", name: "" }), sync];
    for (const shares of [false, true]) {
      checkInTurn({ nodes: 2, shares }, [[...begun, ...described], [query("BEGIN")]], [0]);
      checkInTurn({ nodes: 2, shares }, [[...begun, sync], described, [execute(""), sync]], [0]);
    }
  });

  test("a second Close removes a portal whose first Close was skipped", () => {
    const opened = [query("BEGIN"), parse("s", "SELECT 1"), bind("p", "s"), sync];
    const closed = [parse("", "SELCT"), closeOf("P", "p"), sync, closeOf("P", "p"), sync];
    const ended = [parse("", "ROLLBACK"), bind("p", ""), execute("p"), sync];
    checkInTurn({ nodes: 1 }, [opened, closed, ended], [0.5]);
  });

  test("a standby without a connection joins after a COMMIT that the primary has skipped", () => {
    const run = (sql: string) => [parse("", sql), bind("", ""), execute("")];
    const failed = [query("BEGIN"), ...run("UPDATE busy SET n = 1"), ...run("COMMIT"), sync];
    const turns = [[...failed, query("BEGIN")], [query("COMMIT")], [query("SELECT n FROM t")]];
    checkInTurn({ nodes: 2, shares: true }, turns, [0.5]);
  });

  test("SQL finds a statement whose repeated Parse was skipped", () => {
    const parsed = [parse("s", "DEALLOCATE x"), sync];
    const skipped = [parse("", "INSERT INTO missing VALUES (1)"), ...runs("s")];
    checkInTurn({ nodes: 1, shares: true }, [parsed, [...skipped, query("DEALLOCATE s")]], [0.5]);
  });

  test("CLOSE ALL leaves its own portal, also for a statement that no server has parsed", () => {
    const parsed = [query("BEGIN"), parse("s", "COMMIT"), ...runs("s")];
    const closed = [parse("", "CLOSE ALL"), bind("p", ""), execute("p")];
    check({ nodes: 2, shares: true }, [...parsed, ...closed, bind("p", "s"), sync], [], [0]);
  });

  const ends: readonly (readonly [title: string, ends: Script])[] = [
    ["a transaction", []],
    ["a failed transaction", [query("SELECT 1/0")]],
  ];
  for (const [title, fails] of ends) {
    for (const nodes of [1, 2]) {
      test(`a cache hit in ${title} leaves no state after it ends, on ${nodes} nodes`, () => {
        const read = [query("SELECT n FROM t")];
        // In one segment it ends, and another begins after a write that has yet to be committed.
        const round = [parse("", "ROLLBACK"), ...runs("").slice(0, -1)];
        const write = [parse("", "INSERT INTO t VALUES (1)"), ...runs("").slice(0, -1)];
        const again = [...round, ...write, query("BEGIN"), sync];
        const turns = [read, read, [query("BEGIN")], read, fails, again, [query("ROLLBACK")], read];
        checkInTurn({ nodes, cache: freshCache() }, turns, [0.5]);
      });
    }
  }
});
