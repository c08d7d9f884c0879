/**
 * Server round trips must match those of a single PostgreSQL for any driver. Each line is what a
 * driver sends before waiting: one round trip on a direct connection.
 */
import { describe, expect, test } from "bun:test";
import type { ClusteringMode } from "../../../core/base/state.ts";
import { StatementCache } from "../../../proxy/session/statements/statement_cache.ts";
import { messageOf } from "../conversation.ts";
import { concat, Fixture } from "../fixture.ts";
import { enablePooling } from "../mock_leases.ts";

/** Without a name. */
const run = (sql: string) => `P "" ${sql} | B "" "" | D P "" | E ""`;
const end = (sql: string) => `P "" ${sql} | B "" "" | E ""`;
const bound = (name: string) => `B "" "${name}" | D P "" | E ""`;
const read = "SELECT n FROM t";
const write = "INSERT INTO t VALUES (1)";
const set = "SET application_name = 'app'";
const statements = [read, write, set, "BEGIN", read, write, read, "COMMIT", read];

type Talk = {
  readonly driver: string;
  /** Said once, before anything is counted. */
  readonly first?: readonly string[];
  readonly output: readonly string[];
};

const talks: readonly Talk[] = [
  {
    driver: "libpq and node-postgres without parameters",
    output: statements.map((sql) => `Q ${sql}`),
  },
  {
    driver: "libpq, node-postgres and psycopg 3 with parameters",
    output: statements.map((sql) => `${run(sql)} | S`),
  },
  {
    driver: "pipelines of libpq and psycopg 3",
    output: [
      `${run(write)} | ${run(write)} | S`,
      `${run(read)} | ${run(read)} | S`,
      `${run("BEGIN")} | ${run(write)} | ${run(read)} | ${run("COMMIT")} | S`,
      `${run("BEGIN")} | S | ${run(write)} | S | ${run(read)} | S | ${run("COMMIT")} | S`,
    ],
  },
  {
    driver: "pgjdbc",
    first: [`P "S_1" BEGIN | B "" "S_1" | E "" | S`, "Q ROLLBACK"],
    output: [
      `${run(read)} | S`,
      `${run(write)} | S`,
      `${end("BEGIN")} | ${run(read)} | S`,
      `${run(write)} | S`,
      `${end("COMMIT")} | S`,
      `B "" "S_1" | E "" | ${run(write)} | S`,
      `${end("ROLLBACK")} | S`,
      `B "" "S_1" | E "" | ${run(set)} | S`,
      `${end("COMMIT")} | S`,
    ],
  },
  {
    driver: "postgres.js and asyncpg, what is new",
    output: [`P "r" ${read} | D S "r" | H`, `B "" "r" | E "" | S`, `C S "r" | S`],
  },
  {
    driver: "postgres.js, asyncpg, psycopg 3 and pgx, what is prepared",
    first: [`P "r" ${read} | D S "r" | S`, `P "w" ${write} | D S "w" | S`],
    output: [
      `B "" "r" | E "" | S`,
      `B "" "w" | E "" | S`,
      "Q BEGIN",
      `B "" "r" | D P "" | E "" | S`,
      `B "" "w" | D P "" | E "" | S`,
      `B "" "w" | E "" | B "" "w" | E "" | B "" "r" | E "" | S`,
      "Q COMMIT",
      `B "" "r" | E "" | S | B "" "r" | E "" | S`,
      `B "" "w" | E "" | S | B "" "w" | E "" | S`,
      `Q ${set}`,
      `P "" ${set} | D S "" | H`,
      `B "" "" | E "" | S`,
    ],
  },
  {
    driver: "Npgsql",
    output: [
      `Q BEGIN | ${run(read)} | S`,
      `${run(write)} | S`,
      "Q COMMIT",
      `Q BEGIN | ${run(write)} | S`,
      "Q ROLLBACK",
      `${run(set)} | S`,
    ],
  },
];

const boundEnds: Talk = {
  driver: "libpq with a prepared BEGIN and COMMIT",
  first: [`P "b" BEGIN | S`, `P "r" ${read} | S`, `P "w" ${write} | S`, `P "c" COMMIT | S`],
  output: [..."brcbwcbrwc"].map((name) => `${bound(name)} | S`),
};

type Cluster = {
  readonly mode: ClusteringMode;
  readonly nodes: number;
  readonly shares?: boolean;
  /** The relay gets no request. */
  readonly isAlwaysNew?: boolean;
};

/** Each line with the number of its exchanges, once the catalogs have been asked. */
function count(cluster: Cluster, { first = [], output }: Talk): readonly string[] {
  const kept = [new StatementCache(), new StatementCache()];
  const fixture = new Fixture({
    ...cluster,
    statements: cluster.shares ? enablePooling(kept) : undefined,
  });
  const send = (line: string) => {
    if (cluster.isAlwaysNew) fixture.session.requests.clearRequestCache();
    fixture.send(concat(line.split(" | ").map(messageOf)));
    return fixture.countRoundTrips();
  };
  for (const line of [...first, ...output, ...output]) send(line);
  return output.map((line) => `${send(line)}: ${line}`);
}

const drivers = talks.map((talk) => [talk.driver, talk] as const);

describe.each([
  ["one server", 1, false],
  ["two servers", 2, false],
  ["one server whose connections are shared", 1, true],
  ["two servers whose connections are shared", 2, true],
])("same as a direct connection, with %s", (_, nodes, shares) => {
  test.each([...drivers, [boundEnds.driver, boundEnds] as const])("%s", (_, talk) => {
    // pgpool answers a mere BEGIN, and a block that has read on the standby is rolled back before it writes.
    const isDeclared = (line: string) =>
      nodes > 1 && ["Q BEGIN", `${run("BEGIN")} | S`, `${bound("b")} | S`].includes(line);
    const isClose = (line: string) => shares && line.startsWith("C S");
    const moves = (at: number) => {
      const since =
        talk.output
          .slice(0, at + 1)
          .join()
          .split(/BEGIN|"b"/)
          .slice(1)
          .at(-1) ?? "";
      const uses = since.match(/SELECT|INSERT|COMMIT|"[rwc]"/g)?.join(" ") ?? "";
      return nodes > 1 && /^(SELECT INSERT|"r" "w")$/.test(uses) && !talk.driver.startsWith("pipe");
    };
    const directly = talk.output.map(
      (line, at) => `${isDeclared(line) || isClose(line) ? 0 : moves(at) ? 2 : 1}: ${line}`,
    );
    const cluster = { mode: "streaming_replication", nodes, shares } as const;
    expect(count(cluster, talk)).toEqual(directly);
    expect(count({ ...cluster, isAlwaysNew: true }, talk)).toEqual(directly);
  });
});

/**
 * Where pgpool replicates, two further waits are needed. The main node runs a write before the others, so that
 * locks are taken in one order: one exchange more. One node commits before the main node, which also rolls back
 * last: one more for COMMIT and ROLLBACK. A write that is its own transaction has both, and its COMMIT cannot go
 * with it, as the nodes' answers are compared first: four.
 *
 * A BEGIN goes with the statement after it, and a snapshot with the statement that needs it. Reads for one node
 * go together. A COMMIT waits until all nodes have agreed on the writes before it. These waits in a pipeline are
 * needed too, as tests/cluster/native/native_batches.test.ts shows on real servers:
 *
 * - Between two different writes. The main node may wait for a lock in the second, and the first would then see
 *   newer rows and sequence values on the others.
 * - Between a write and a read on the main node. If the read fails, that node releases the locks of the write, and
 *   another client could change its rows on the others first.
 * - Between a commit and a read for another node than the main one. The read could keep a lock from a client for
 *   which the commit waits on the main node.
 * - In snapshot isolation between reads with a Sync each. Nobody could commit until the second has its snapshot,
 *   and the first may wait for the lock of a transaction that wants to.
 *
 * In native replication the main node gets the next statement right after a COMMIT, so two writes with a Sync
 * each take seven exchanges. In snapshot isolation they need eight: the second would take its snapshots in the turn of
 * the commit, in which other sessions commit too. batch_rules.ts lists the other waits.
 */
describe.each([
  [
    "native_replication",
    [
      [1, 4, 1, 1, 1, 2, 1, 2, 1],
      [1, 4, 1, 1, 1, 2, 1, 2, 1],
      [6, 1, 5, 5],
      [1, 4, 1, 2, 2, 2, 2, 1, 2],
      [1, 1, 1],
      [1, 4, 1, 1, 2, 3, 2, 1, 7, 1, 1, 1],
      [1, 2, 2, 2, 2, 1],
    ],
  ],
  [
    "snapshot_isolation",
    [
      [1, 4, 1, 1, 1, 2, 1, 2, 1],
      [1, 4, 1, 1, 1, 2, 1, 2, 1],
      [6, 1, 5, 5],
      [1, 4, 1, 2, 2, 2, 2, 1, 2],
      [1, 1, 1],
      [1, 4, 1, 1, 2, 3, 2, 2, 8, 1, 1, 1],
      [1, 2, 2, 2, 2, 1],
    ],
  ],
] as const)("in %s", (mode, byDriver) => {
  test.each(drivers)("%s", (_, talk) => {
    const exchanges = byDriver[talks.indexOf(talk)] ?? [];
    const expected = talk.output.map((line, i) => `${exchanges[i]}: ${line}`);
    expect(count({ mode, nodes: 2 }, talk)).toEqual(expected);
  });
});

const block = (end: string) => `${run("BEGIN")} | ${run(write)} | ${run(end)}`;
const boundBlock = `${bound("b")} | ${bound("w")} | ${bound("c")}`;
const failing = `P "" INSERT INTO t VALUES ($1) | B "" "" bad | E ""`;
const twice = (line: string) => `${line} | ${line}`;

/** Only in native replication does the main node get a statement right after the end of the transaction before it. */
describe.each([
  ["native_replication", 0],
  ["snapshot_isolation", 1],
] as const)("transactions in one pipeline, in %s", (mode, waits) => {
  const first = [`P "b" BEGIN | P "w" ${write} | P "c" COMMIT | S`];

  test.each([
    ["libpq and psycopg 3, with one Sync", 7, `${twice(block("COMMIT"))} | S`],
    ["libpq and psycopg 3, with a Sync each", 7, twice(`${block("COMMIT")} | S`)],
    ["libpq and psycopg 3, behind a ROLLBACK", 7, `${block("ROLLBACK")} | ${block("COMMIT")} | S`],
    ["libpq, behind a write that fails", 7, `${failing} | S | ${run(write)} | S`],
    ["libpq, a function that writes", 7, twice(`${run("SELECT nextval('s')")} | S`)],
    ["libpq, a SET", 4, `${run(write)} | S | ${run("SET statement_timeout = '7'")} | S`],
    ["libpq, a Close", 5, `${run(write)} | S | C S "none" | S`],
    ["pgx, a batch", 7, `${twice(boundBlock)} | S`],
    [
      "Npgsql, a batch with error barriers",
      7,
      twice(`${run("BEGIN")} | S | ${run(write)} | S | ${run("COMMIT")} | S`),
    ],
    ["postgres.js, a new statement", 4, `${bound("w")} | S | P "" ${write} | D S "" | H`],
    ["postgres.js, simple queries", 7, twice(`Q ${write}`)],
    ["postgres.js, a simple query and a prepared one", 7, `Q ${write} | ${bound("w")} | S`],
    ["postgres.js, a prepared query and a simple one", 7, `${bound("w")} | S | Q ${write}`],
    ["postgres.js, a reserved connection", 7, twice(`Q BEGIN | ${bound("w")} | S | Q COMMIT`)],
  ])("%s", (driver, exchanges, line) => {
    const counted = count({ mode, nodes: 2 }, { driver, first, output: [line] });
    expect(counted).toEqual([`${exchanges + waits}: ${line}`]);
  });
});
