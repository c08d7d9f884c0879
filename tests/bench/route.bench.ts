/**
 * `bun tests/bench/route.bench.ts` measures how long a session takes to find the node for a
 * statement: it decodes the message, analyzes it, routes it, and records the result.
 * New SQL must be normalized, and a new normalized query must be
 * parsed.
 *
 *  It measures the CPU time of this process with all its threads, so that a busy machine shows
 *  about the same as an idle one. The result is the best and the median of many rounds.
 */

import { Buffer } from "node:buffer";
import { nodeId } from "../../core/base/state.ts";
import { normalizeQuery } from "../../core/sql/syntax/normalize.ts";
import { RelationCache } from "../../proxy/catalog/lookups/relcache.ts";
import { StatementParser } from "../../proxy/parser/parser.ts";
import { text } from "../../proxy/protocol/messages.ts";
import { SessionRouter } from "../../proxy/session/router/router.ts";
import { loadUncached } from "../core/sql/uncached.ts";
import { clusterOf, rulesOf, trackingOf } from "../proxy/routing/rules.ts";
import { routed } from "../proxy/session/routed.ts";

const ROUNDS = 31;
const PER_ROUND = 5000;

const parser = await StatementParser.load();
const uncached = await loadUncached();
const router = new SessionRouter({
  engine: {
    coarseNow: 0,
    parser,
    state: clusterOf([{ weight: 0.2 }, { weight: 0.4 }, { weight: 0.4 }]),
    rules: rulesOf({}),
    relcache: new RelationCache({ sizeMax: 256, expireMs: 0, clock: Date.now }),
    random: Math.random,
    writes: trackingOf(Date.now),
    nodeOfPid: () => undefined,
  },
  user: "u",
  database: "d",
  applicationName: "",
  nodes: [nodeId(0), nodeId(1), nodeId(2)],
  reset: true,
});

const statements: { readonly [name: string]: (n: number) => string } = {
  select: (n) => `SELECT abalance FROM pgbench_accounts WHERE aid = ${n};`,
  update: (n) => `UPDATE pgbench_accounts SET abalance = abalance + ${n % 99} WHERE aid = ${n};`,
  insert: (n) =>
    `INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (${n}, 1, ${n}, -4, 'x${n}');`,
  join: (n) =>
    `SELECT count(*), max(a.x) FROM a JOIN b USING (id) WHERE lower(b.n) = 'x${n}' AND f(a.y)`,
  begin: () => "BEGIN",
};

/** Returns a new number each time. */
let serial = 0;

function routedBytes(bytes: Uint8Array): void {
  const sql = text(bytes, 0, bytes.length);
  routed(router, sql, router.analysis(sql));
}

type Variant = (make: (n: number) => string) => () => void;

/** Each function prepares a round, and returns the function to measure. */
const variants: { readonly [title: string]: Variant } = {
  "prepared: facts are known": (make) => {
    const sql = make(1);
    const info = router.analysis(sql);
    return () => {
      for (let i = 0; i < PER_ROUND; i++) routed(router, sql, info);
    };
  },
  "the same text again": (make) => {
    const bytes = Buffer.from(make(1));
    return () => {
      for (let i = 0; i < PER_ROUND; i++) routedBytes(bytes);
    };
  },
  "a text with new constants": (make) => {
    const all = Array.from({ length: PER_ROUND }, () => Buffer.from(make(serial++)));
    return () => {
      for (const bytes of all) routedBytes(bytes);
    };
  },
  "of that, its shape": (make) => {
    const all = Array.from({ length: PER_ROUND }, () => make(serial++));
    return () => {
      for (const sql of all) normalizeQuery(sql);
    };
  },
  "a text of a new shape: parsed": (make) => {
    const all = Array.from({ length: PER_ROUND }, () => make(serial++));
    return () => {
      for (const sql of all) uncached.analysis(sql);
    };
  },
};

/** Nanoseconds of CPU for one statement. */
function costOf(run: () => void): number {
  const before = process.cpuUsage();
  run();
  const { user, system } = process.cpuUsage(before);
  return ((user + system) * 1000) / PER_ROUND;
}

console.log("CPU per statement in ns, best of all rounds / median\n");
console.log(
  `${"".padEnd(32)}${Object.keys(statements)
    .map((name) => name.padStart(16))
    .join("")}`,
);
for (const [title, prepare] of Object.entries(variants)) {
  const cells = Object.values(statements).map((make) => {
    const rounds = title.endsWith("parsed") ? 3 : ROUNDS;
    const costs = Array.from({ length: rounds }, () => costOf(prepare(make)));
    costs.sort((a, b) => a - b);
    const [best = 0, median = 0] = [costs[0], costs[Math.floor(rounds / 2)]];
    return `${best.toFixed(0)} / ${median.toFixed(0)}`.padStart(16);
  });
  console.log(`${title.padEnd(32)}${cells.join("")}`);
}
