/**
 * Transactions that a primary and a standby share are relayed too. Whatever happens meanwhile, servers and client are
 * told the same as by a session that handles each message alone.
 */
import { expect, test } from "bun:test";
import fc from "fast-check";
import { numRuns, seed, timeoutMs } from "./model_play.ts";
import { bind, describeOf, execute, parse, query, sync } from "./model_scripts.ts";
import { anyEvent, type Event, type PlayOptions, play, type Step } from "./relay_play.ts";
import { concat } from "./stage.ts";

const [read, write] = ["SELECT n FROM t", "INSERT INTO t VALUES ($1)"];
const serializable = "BEGIN ISOLATION LEVEL SERIALIZABLE";
const transactions = [
  ["BEGIN", read, write, read, "COMMIT"],
  ["BEGIN", read, "SELECT $1", "COMMIT"],
  ["BEGIN", write, "SELECT $1", "ROLLBACK"],
  ["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", read, "SELECT $1", "COMMIT"],
  [serializable, read, write, "COMMIT"],
  [read, write],
];
const texts = [...new Set(transactions.flat())];
const nameOf = (sql: string) => `s${texts.indexOf(sql)}`;

const protocols = ["simple", "extended", "prepared"] as const;
type SetUp = PlayOptions & { readonly protocol: (typeof protocols)[number] };

/** The messages that libpq sends. */
function requestOf({ protocol }: SetUp, sql: string, value = 1): Uint8Array {
  if (protocol === "simple") return query(sql.replace("$1", String(value)));
  const name = protocol === "prepared" ? nameOf(sql) : "";
  const values = sql.includes("$1") ? [String(value)] : [];
  const run = [bind("", name, values), describeOf("P", ""), execute(""), sync];
  return concat(protocol === "prepared" ? run : [parse("", sql), ...run]);
}

const stepsOf = (setUp: SetUp, sqls: readonly string[]): Step[] =>
  sqls.map((sql) => [requestOf(setUp, sql)]);
const prepare = texts.map((sql): Step => [concat([parse(nameOf(sql), sql), sync])]);
/** Each kind of request has come often enough to be relayed. */
const learned = (setUp: SetUp): Step[] => [
  ...(setUp.protocol === "prepared" ? prepare : []),
  ...[1, 2, 3, 4].flatMap(() => stepsOf(setUp, transactions.flat())),
];

const setUps = protocols.flatMap((protocol) =>
  [false, true].flatMap((shares) =>
    ["transaction", "off"].map(
      (onWrite): SetUp => ({
        nodes: 2,
        protocol,
        shares,
        settings: { disable_load_balance_on_write: onWrite },
        slowClientReads: true,
        mindsQueries: true,
      }),
    ),
  ),
);

function expectSame(setUp: SetUp, later: readonly Step[]) {
  const steps = [...learned(setUp), ...later];
  expect(play(setUp, steps, "relayed").told).toEqual(play(setUp, steps, "single").told);
}

test.each(setUps)("each request is relayed: %j", (setUp) => {
  // A standby needs another text, which the relay makes only of a Query.
  const mayRelay = ([begin]: string[]) => begin !== serializable || setUp.protocol === "simple";
  const steps = stepsOf(setUp, transactions.filter(mayRelay).flat());
  const relayedOf = (...more: Step[]) =>
    play(setUp, [...learned(setUp), ...steps, ...more], "relayed").relayed;
  expect(relayedOf(...steps) - relayedOf()).toBe(steps.length);
  expectSame(setUp, steps);
});

test.each(setUps.filter(({ protocol }) => protocol !== "simple"))(
  "a server refuses a value for BEGIN or COMMIT: %j",
  (setUp) => {
    const withValue = (sql: string): Step => {
      const name = setUp.protocol === "prepared" ? nameOf(sql) : "";
      const run = [bind("", name, ["1"]), describeOf("P", ""), execute(""), sync];
      return [concat(name === "" ? [parse("", sql), ...run] : run)];
    };
    const reads = stepsOf(setUp, ["BEGIN", read]);
    expectSame(setUp, [...reads, withValue("COMMIT"), ...stepsOf(setUp, ["ROLLBACK"])]);
    expectSame(setUp, [withValue("BEGIN"), ...reads]);
  },
);

test(
  "any transactions and events in any order",
  () => {
    const rareEvent = fc.oneof(anyEvent, fc.constant<Event>("nothing"));
    const first = fc.constantFrom<Event>("nothing", "the primary's answer", "the standby's answer");
    const events = fc.array(fc.tuple(fc.nat(9), first, rareEvent, rareEvent), { minLength: 5 });
    const transaction = fc.tuple(fc.constantFrom(...transactions), events);
    const program = fc.array(transaction, { minLength: 1, maxLength: 5, size: "max" });
    fc.assert(
      fc.property(fc.constantFrom(...setUps), program, (setUp, all) => {
        const steps = all.flatMap(([sqls, each]) =>
          sqls.map((sql, at): Step => {
            const [value, answer, before, after] = each[at] as (typeof each)[number];
            return [requestOf(setUp, sql, value), [answer, before], after];
          }),
        );
        expectSame(setUp, steps);
      }),
      { seed, numRuns: Math.ceil(numRuns / 3) },
    );
  },
  timeoutMs,
);
