/** A statement policy sees each Query and Bind exactly once, on every path, and can reject it. */

import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { errorResponse } from "../../core/wire/backend.ts";
import { BACKEND, FRONTEND } from "../../core/wire/codes.ts";
import type { StatementText } from "../../proxy/protocol/statement_text.ts";
import { QueryCache } from "../../proxy/query_cache/query_cache.ts";
import { StatementCache } from "../../proxy/session/statements/statement_cache.ts";
import type { StatementPolicy } from "../../proxy/session/statements/statement_policies.ts";
import { cacheParams } from "../proxy/query_cache/cache_params.ts";
import { messageOf } from "./conversation.ts";
import { fastPathOf } from "./fast_path/fast_path_of.ts";
import { concat, Fixture, type FixtureNode, type FixtureOptions, messagesIn } from "./fixture.ts";
import { enablePooling } from "./mock_leases.ts";
import { runParameters } from "./model/model_runner.ts";

const overLimit = errorResponse({ severity: "ERROR", code: "53400", message: "over the limit" });
const conflict = errorResponse({ severity: "ERROR", code: "40001", message: "recovery conflict" });
const READ = "SELECT n FROM t";

/** Admits `max` statements, not counting transaction control. */
class Limit implements StatementPolicy {
  readonly seen: string[] = [];
  #left: number;

  constructor(max: number) {
    this.#left = max;
  }

  check({ sql, analysis }: StatementText): Uint8Array | undefined {
    this.seen.push(sql);
    if (analysis.statement.kind === "transaction") return undefined;
    return this.#left-- > 0 ? undefined : overLimit;
  }
}

const pooled = (nodes: number): FixtureOptions => ({
  nodes,
  shares: true,
  statements: enablePooling([new StatementCache(), new StatementCache()]),
});

const modes = {
  "session pooling": () => ({ nodes: 2 }),
  "transaction pooling": () => pooled(2),
  "the query cache": () => ({
    nodes: 1,
    cache: new QueryCache({ params: cacheParams, clock: () => 0 }),
  }),
  "native replication": () => ({ nodes: 2, mode: "native_replication" }),
  "snapshot isolation": () => ({ nodes: 2, mode: "snapshot_isolation" }),
} satisfies Record<string, () => FixtureOptions>;

const bytesOf = (line: string) => concat(line.split(" | ").map(messageOf));

/** A session that has prepared `READ` as "s". */
function connect(options: FixtureOptions) {
  const fixture = new Fixture(options);
  /** Each line is one write. */
  const run = (lines: readonly string[], chunkSize?: number) => {
    for (const line of lines) {
      fixture.send(bytesOf(line), chunkSize);
      fixture.settle();
    }
  };
  /** Enables a limit. `outcome` counts what has happened since. */
  const limitTo = (max: number) => {
    const limit = new Limit(max);
    const from = fixture.seen.length;
    fixture.policies.enable(limit);
    const outcome = () => {
      const responses = [...messagesIn(fixture.seen.subarray(from))].map((each) =>
        Buffer.from(each),
      );
      const isRead = (each: Buffer) =>
        each[0] === BACKEND.CommandComplete && each.includes("SELECT");
      return {
        seen: limit.seen.filter((sql) => sql === READ).length,
        completed: responses.filter(isRead).length,
        rejected: responses.filter((each) => each.equals(overLimit)).length,
      };
    };
    return { limit, outcome };
  };
  run([`P "s" ${READ} | D S "s" | S`]);
  return { fixture, run, limitTo };
}

const simple = `Q ${READ}`;
const unnamed = `P "" ${READ} | B "" "" | D P "" | E "" | S`;
const named = 'B "" "s" | E "" | S';
const requests = Object.entries({ simple, unnamed, named });
const sixtyOf100 = { seen: 100, completed: 60, rejected: 40 };

/** The writes that run one statement. */
const contexts: Record<string, (request: string) => string[]> = {
  alone: (request) => [request],
  "in a transaction": (request) => ["Q BEGIN", request, "Q COMMIT"],
  "after a pipelined BEGIN": (request) => [`Q BEGIN | ${request}`, "Q COMMIT"],
  "after a BEGIN without Sync": (request) => [
    `P "" BEGIN | B "" "" | E "" | ${request}`,
    "Q COMMIT",
  ],
};

const repeat = (count: number, lines: readonly string[]): string[] =>
  Array(count).fill(lines).flat();

const countStatements = (lines: readonly string[]): number =>
  lines
    .flatMap((line) => [...messagesIn(bytesOf(line))])
    .filter(([type]) => type === FRONTEND.Query || type === FRONTEND.Bind).length;

describe.each(Object.entries(modes))("with %s, a limit of 60 admits exactly 60", (_, mode) => {
  describe.each(requests)("%s statements", (_, request) => {
    test.each(Object.entries(contexts))("repeated %s", (_, context) => {
      const { run, limitTo } = connect(mode());
      run(repeat(20, context(request)));
      const { limit, outcome } = limitTo(60);
      const lines = repeat(100, context(request));
      run(lines);
      expect(outcome()).toEqual(sixtyOf100);
      expect(limit.seen).toHaveLength(countStatements(lines));
    });

    test.each([undefined, 7])("in one pipeline, with chunk size %p", (chunkSize) => {
      const { run, limitTo } = connect(mode());
      const { outcome } = limitTo(60);
      run([repeat(100, [request]).join(" | ")], chunkSize);
      expect(outcome()).toEqual(sixtyOf100);
    });
  });

  test("statements in any order and any chunks", async () => {
    const request = fc.constantFrom(
      simple,
      unnamed,
      named,
      `P "" ${READ} | H | B "" "" | E "" | S`,
    );
    const script = fc.array(fc.tuple(request, fc.nat(60), fc.boolean()), {
      minLength: 100,
      maxLength: 100,
    });
    await fc.assert(
      fc.property(script, (steps) => {
        const { fixture, limitTo } = connect(mode());
        const { outcome } = limitTo(60);
        for (const [line, chunkSize, awaitsResponse] of steps) {
          fixture.send(bytesOf(line), chunkSize > 0 && chunkSize < 30 ? chunkSize : undefined);
          if (awaitsResponse) fixture.settle();
        }
        fixture.settle();
        expect(outcome()).toEqual(sixtyOf100);
      }),
      runParameters(20),
    );
  });
});

describe.each(requests)("%s statements", (_, request) => {
  test("stay on the fast path under a policy", () => {
    const { fixture, run, limitTo } = connect(modes["session pooling"]());
    run(repeat(20, [request]));
    const { outcome } = limitTo(60);
    run([request]);
    expect(fastPathOf(fixture.session)?.bypassesSession).toBe(true);
    expect(outcome()).toEqual({ seen: 1, completed: 1, rejected: 0 });
  });

  test("count when the query cache serves them", () => {
    const options = modes["the query cache"]();
    const { run, limitTo } = connect(options);
    run(repeat(20, [request]));
    const { hits } = options.cache;
    const { outcome } = limitTo(60);
    run(repeat(100, [request]));
    expect(outcome()).toEqual(sixtyOf100);
    expect(options.cache.hits - hits).toBe(60);
  });

  test.each([0, 3])(
    "count once if they wait for a connection and are read %d more times",
    (rereads) => {
      const { fixture, run, limitTo } = connect(pooled(1));
      const { session, mockLeases } = fixture;
      run(repeat(20, [request]));
      const { outcome } = limitTo(60);
      let waited = 0;
      for (let n = 0; n < 100; n++) {
        session.nodesChanged(); // the mock releases connections only outside the fast path
        mockLeases?.setFull(true, session);
        run([request]);
        if (session.busy) waited++;
        for (let i = 0; i < rereads; i++) session.nodesChanged();
        mockLeases?.setFull(false, session);
        fixture.settle();
      }
      expect(outcome()).toEqual(sixtyOf100);
      expect(waited).toBe(60);
    },
  );

  test("leave no verdict for the next one when they are cancelled while waiting", () => {
    const { fixture, run, limitTo } = connect(pooled(1));
    const { outcome } = limitTo(1);
    fixture.mockLeases?.setFull(true, fixture.session);
    run([request]);
    expect(fixture.session.cancelWaiting()).toBe(true);
    fixture.mockLeases?.setFull(false, fixture.session);
    run([request]);
    expect(outcome()).toEqual({ seen: 2, completed: 0, rejected: 1 });
  });

  test("count once if they are retried on the primary", () => {
    const { fixture, run, limitTo } = connect(modes["session pooling"]());
    run(repeat(20, [request]));
    const { outcome } = limitTo(1);
    (fixture.nodes[1] as FixtureNode).server.failAfter(0, conflict);
    run([`${request} | ${request}`, request]);
    expect(fixture.statements.some((line) => line.endsWith("(retried)"))).toBe(true);
    expect(outcome()).toEqual({ seen: 3, completed: 1, rejected: 2 });
  });
});

test("repeated write transactions count once in native replication", () => {
  const writes = [0, 0];
  const { run, limitTo } = connect({
    ...modes["native replication"](),
    onNode(node, bytes) {
      if (Buffer.from(bytes).includes("UPDATE")) writes[node] = (writes[node] ?? 0) + 1;
    },
  });
  const transaction = ["BEGIN", "UPDATE t SET n = 1", "COMMIT"];
  const lines = transaction.map((sql) => `Q ${sql}`);
  run(repeat(20, lines));
  writes.fill(0);
  const { limit, outcome } = limitTo(60);
  run(repeat(100, lines));
  expect(limit.seen).toEqual(repeat(100, transaction));
  expect(writes).toEqual([60, 60]);
  expect(outcome().rejected).toBe(40);
});

test("a streamed Query counts once", () => {
  const { run, limitTo } = connect({ nodes: 2, wholeSizeMax: 64 });
  const { limit, outcome } = limitTo(60);
  run(repeat(100, [`${simple}${" ".repeat(200)};`]), 80);
  expect(limit.seen).toHaveLength(100);
  expect(outcome()).toMatchObject({ completed: 60, rejected: 40 });
});

test("each Bind of one Parse counts, and a Parse alone does not", () => {
  const { run, limitTo } = connect({ nodes: 2 });
  const { outcome } = limitTo(2);
  run([`P "" ${READ} | S`, `P "" ${READ} | ${repeat(4, ['B "" "" | E ""']).join(" | ")} | S`]);
  // The fourth Bind is skipped after the error.
  expect(outcome()).toEqual({ seen: 3, completed: 2, rejected: 1 });
});

test("a policy sees the client, and cannot reject transaction control", () => {
  const { fixture, run } = connect({ nodes: 2 });
  const seen: string[] = [];
  fixture.policies.enable({
    check({ sql }, { user, database }) {
      seen.push(`${user}@${database}: ${sql}`);
      return overLimit;
    },
  });
  const statusAfter = (line: string) => {
    run([line]);
    return String.fromCharCode(fixture.seen.at(-1) ?? 0);
  };
  expect(["Q BEGIN", simple, "Q ROLLBACK"].map(statusAfter)).toEqual(["T", "E", "I"]);
  expect(seen).toEqual(["BEGIN", READ, "ROLLBACK"].map((sql) => `alice@db: ${sql}`));
});

test("a disabled policy sees nothing", () => {
  const { fixture, run, limitTo } = connect({ nodes: 2 });
  const { limit, outcome } = limitTo(0);
  run([simple]);
  fixture.policies.disable(limit);
  run([simple]);
  expect(outcome()).toEqual({ seen: 1, completed: 1, rejected: 1 });
  expect(fixture.policies.isActive).toBe(false);
});
