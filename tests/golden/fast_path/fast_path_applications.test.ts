/**
 * An application's many statements share a few fast-path routes. All traffic must match the general
 * path.
 */
import { expect, test } from "bun:test";
import * as fc from "fast-check";
import { SharedFastPathCache } from "../../../proxy/session/forwarding/fast_path/fast_path_cache.ts";
import { concat } from "../fixture.ts";
import { runParameters, timeoutMs } from "../model/model_runner.ts";
import { bind, describeOf, execute, parse, query, sync } from "../model/model_scripts.ts";
import { anyEvent, runScenario, type Step } from "./fast_path_runner.ts";

/** More texts than a session keeps Parse messages. Blanks make them differ. */
const texts = ["BEGIN", "COMMIT"].concat(
  Array.from({ length: 20 }, (_, at) =>
    (at % 4 === 0 ? "INSERT INTO t VALUES ($1)" : "SELECT $1").padEnd(30 + at),
  ),
);
const protocols = ["simple", "extended", "prepared"] as const;

function requestOf(protocol: (typeof protocols)[number], at: number, value = at): Uint8Array {
  const sql = texts[at] as string;
  if (protocol === "simple") return query(sql.replace("$1", String(value)));
  const name = protocol === "prepared" ? `s${at}` : "";
  const run = [bind("", name, sql.includes("$1") ? [String(value)] : []), execute(""), sync];
  return concat(protocol === "prepared" ? run : [parse("", sql), ...run]);
}

const prepare = texts.map(
  (sql, at): Step => [concat([parse(`s${at}`, sql), describeOf("S", `s${at}`), sync])],
);
const work = [...texts.keys()].slice(2);
/** Each statement alone, and then all of them in a transaction. */
const round = (protocol: (typeof protocols)[number]): Step[] =>
  [...work, 0, ...work, 1].map((at) => [requestOf(protocol, at)]);
const learned = (protocol: (typeof protocols)[number]): Step[] => [
  ...prepare,
  ...[1, 2, 3].flatMap(() => round(protocol)),
];

const setUps = protocols.flatMap((protocol) =>
  [false, true].map((shares) => ({ protocol, shares })),
);

test.each(setUps)("all statements use the fast path: %j", ({ protocol, shares }) => {
  const fastPathCountOf = (steps: readonly Step[]) =>
    runScenario({ nodes: 1, shares }, steps, "fast").relayed;
  const before = fastPathCountOf(learned(protocol));
  expect(fastPathCountOf([...learned(protocol), ...round(protocol)]) - before).toBe(
    round(protocol).length,
  );
});

test.each(["simple", "extended"] as const)(
  "%s: a read that other clients have sent uses the fast path the first time, also after a change of the cluster",
  (protocol) => {
    const cluster = { nodes: 2, commonRequests: new SharedFastPathCache() };
    const reads = work.filter((at) => texts[at]?.startsWith("SELECT"));
    const steps = reads.map((at): Step => [requestOf(protocol, at)]);
    runScenario(cluster, [...steps, ...steps], "fast");
    const first: Step[] = [[query("SELECT 5")], [query("SELECT 5")], [query("SELECT 5")]];
    const fastPathCountOf = (...more: Step[]) =>
      runScenario(cluster, [...first, ...more], "fast").relayed;
    fastPathCountOf();
    const before = fastPathCountOf();
    expect(fastPathCountOf(...steps) - before).toBe(steps.length);
    const check: Step = [query("SELECT 5"), "nothing", "a check of the servers"];
    // The session follows the cluster with the first of the reads.
    expect(fastPathCountOf(...steps, check, ...steps) - before).toBe(2 * steps.length);
  },
);

test.each([[["BEGIN", "SAVEPOINT a", "RELEASE a", "COMMIT"]], [[";"]]])(
  "the routes survive %j",
  (others) => {
    const fastPathCountOf = (...more: Step[]) =>
      runScenario(
        { nodes: 1 },
        [
          ...learned("simple"),
          ...others.map((sql): Step => [query(sql)]),
          [query("SELECT 5")],
          ...more,
        ],
        "fast",
      ).relayed;
    expect(fastPathCountOf(...round("simple")) - fastPathCountOf()).toBe(round("simple").length);
  },
);

test(
  "any statements and events in any order",
  async () => {
    // BEGIN and COMMIT come often.
    const statement = fc.oneof(fc.nat(1), fc.nat(texts.length - 1), fc.nat(texts.length - 1));
    const step = fc.tuple(
      statement,
      fc.option(fc.constantFrom(...protocols)),
      fc.nat(999),
      anyEvent,
      anyEvent,
    );
    const steps = fc.array(step, { minLength: 8, maxLength: 30, size: "max" });
    await fc.assert(
      fc.property(
        fc.constantFrom(...setUps),
        fc.constantFrom(1, 2),
        steps,
        ({ protocol, shares }, nodes, others) => {
          const later = others.map(
            ([at, other, value, ...events]): Step => [
              requestOf(value % 4 === 0 && other ? other : protocol, at, value),
              ...events,
            ],
          );
          const receivedFrom = (variant: "fast" | "uncached") =>
            runScenario(
              { nodes, shares, slowClientReads: nodes > 1 },
              [...learned(protocol), ...later],
              variant,
            ).received;
          expect(receivedFrom("fast")).toEqual(receivedFrom("uncached"));
        },
      ),
      runParameters(6),
    );
  },
  timeoutMs,
);
