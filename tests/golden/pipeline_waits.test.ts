/**
 * Server round trips for pipelines that mix reads, writes, settings and transaction statements. A
 * direct connection needs one for each. Messages are pipelined only while they go to the
 * same node; batch_rules.ts has the rules of native replication.
 */
import { describe, expect, test } from "bun:test";
import { QueryCache, type QueryCacheParams } from "../../proxy/query_cache/query_cache.ts";
import { StatementCache } from "../../proxy/session/statements/statement_cache.ts";
import { cacheParams } from "../proxy/query_cache/cache_params.ts";
import { messageOf } from "./conversation.ts";
import { concat, Fixture, type FixtureOptions } from "./fixture.ts";
import { enablePooling } from "./mock_leases.ts";

const texts: Record<string, string> = {
  read: "SELECT n FROM t",
  write: "INSERT INTO t VALUES (1)",
  fail: "INSERT INTO missing VALUES (1)",
  SET: "SET application_name = 'app'",
  LOCAL: "SET LOCAL application_name = 'app'",
  LEVEL: "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
  SAVEPOINT: "SAVEPOINT a",
  RELEASE: "RELEASE a",
  DISCARD: "DISCARD ALL",
  reset: "SET SESSION AUTHORIZATION DEFAULT; RESET ALL; CLOSE ALL; UNLISTEN *",
  writes: "INSERT INTO t VALUES (1); INSERT INTO t VALUES (2)",
  PREPARE: "PREPARE q AS INSERT INTO t VALUES (1)",
  DEALLOCATE: "DEALLOCATE q",
  CHAIN: "COMMIT AND CHAIN",
  UNDO: "ROLLBACK TO a",
  DECLARE: "DECLARE c CURSOR FOR SELECT generate_series(1, 4)",
  CLOSE: "CLOSE c",
  LISTEN: "LISTEN c",
};

/**
 * A word is a statement in the extended protocol, or a Query when it ends with a semicolon. `S` is a Sync. `a=read` parses
 * a statement of that name, `!a` runs it in a portal of that name, `-a` closes it, and `~a` closes a portal.
 */
function messagesOf(word: string): string[] {
  if (word === "S") return ["S"];
  if (/^[-~]/.test(word)) return [`C ${word[0] === "-" ? "S" : "P"} "${word.slice(1)}"`];
  if (word[0] === "!") return [`B "${word.slice(1)}" "${word.slice(1)}"`, `E "${word.slice(1)}"`];
  const [named, parsed] = word.split("=");
  if (parsed !== undefined) return [`P "${named}" ${texts[parsed]}`];
  const name = word.replace(";", "");
  const sql = texts[name] ?? name;
  return word.endsWith(";") ? [`Q ${sql}`] : [`P "" ${sql}`, 'B "" ""', 'D P ""', 'E ""'];
}

/** The exchanges for what follows the last `|`, when the client repeats it. It waits for its answers at each `|`. */
function exchangesOf(line: string, cluster: FixtureOptions) {
  const kept = [new StatementCache(), new StatementCache()];
  const fixture = new Fixture({
    ...cluster,
    statements: cluster.shares ? enablePooling(kept) : undefined,
  });
  const turns = `BEGIN; read; | ROLLBACK; | ${line} | ROLLBACK; | ${line}`.split(" | ");
  const counts = turns.map((turn) => {
    fixture.send(concat(turn.split(" ").flatMap(messagesOf).map(messageOf)));
    return fixture.countRoundTrips();
  });
  return counts.at(-1);
}

const clusters: FixtureOptions[] = [
  { nodes: 1 },
  { nodes: 1, shares: true },
  { nodes: 2 },
  { nodes: 2, shares: true },
  { nodes: 2, mode: "native_replication" },
  { nodes: 2, mode: "snapshot_isolation" },
];

test.each([
  "BEGIN; read;",
  "BEGIN; read S",
  "BEGIN read write COMMIT S",
  "BEGIN LOCAL read SAVEPOINT write RELEASE COMMIT S",
  "BEGIN; read; write; COMMIT;",
  "BEGIN; | read; COMMIT; BEGIN; read;",
])("a block that stays on the primary waits as on one server: %s", (line) => {
  const settings = { load_balance_transactions: "read_only" };
  for (const shares of [false, true]) {
    const used = new Set<number>();
    const onNode = (node: number, bytes: Uint8Array) => {
      if (/BEGIN|SELECT|COMMIT/.test(Buffer.from(bytes).toString())) used.add(node);
    };
    expect(exchangesOf(line, { nodes: 2, shares, settings, onNode })).toBe(
      exchangesOf(line, { nodes: 1, shares }),
    );
    expect([...used]).toEqual([0]);
  }
});

/** The numbers are in the order of `clusters`. */
test.each([
  // Reads and writes.
  ["read; read; read;", "1 1 1 1 1 3"],
  ["BEGIN; | read; | read; read; read;", "1 1 1 1 1 1"],
  ["BEGIN; | read S | read S read S read; read S", "1 1 1 1 1 1"],
  ["BEGIN; | write; | write S write S write S", "1 1 1 1 6 6"],
  ["write read S", "1 1 1 1 5 5"],
  ["read write S", "1 1 2 2 5 5"],
  ["read S write S", "1 1 2 2 5 5"],
  ["write S read S", "1 1 2 2 5 5"],
  ["BEGIN; | read write S", "1 1 4 4 3 3"],
  // Whole transactions.
  ["BEGIN; read;", "1 1 1 1 1 1"],
  ["BEGIN write read COMMIT S", "1 1 1 1 5 5"],
  ["BEGIN read read COMMIT S", "1 1 1 1 3 3"],
  ["BEGIN read write COMMIT S", "1 1 4 4 5 5"],
  ["BEGIN write COMMIT S BEGIN write COMMIT S", "1 1 1 1 7 8"],
  ["BEGIN write COMMIT BEGIN write COMMIT S", "1 1 1 1 7 8"],
  ["BEGIN; write; COMMIT; BEGIN; write; COMMIT;", "1 1 1 1 8 8"],
  // The end of a transaction that is open.
  ["BEGIN; | write; | write COMMIT S", "1 1 1 1 4 4"],
  ["BEGIN; | write; | write; COMMIT;", "1 1 1 1 4 4"],
  ["BEGIN; | read; | read COMMIT S", "1 1 1 1 3 3"],
  ["BEGIN; | SET; | write COMMIT S", "1 1 1 1 4 4"],
  ["BEGIN; | SAVEPOINT; | write COMMIT S", "1 1 1 1 4 4"],
  ["BEGIN; | write; | COMMIT; write;", "1 1 1 1 5 6"],
  ["BEGIN; | write; | COMMIT S read S", "1 1 2 2 3 3"],
  // Settings.
  ["SET SET SET S", "1 1 1 1 1 1"],
  ["SET S SET S SET S", "1 1 1 1 3 3"],
  ["SET; SET; write;", "1 1 1 1 6 6"],
  ["SET S read S", "1 2 2 2 2 2"],
  ["SET write S", "1 1 1 1 4 4"],
  ["SET read S", "1 1 1 1 4 4"],
  ["BEGIN; | SET read S", "1 1 1 1 1 1"],
  ["BEGIN; | LOCAL write S", "1 1 1 1 2 2"],
  ["BEGIN; LOCAL LOCAL read S", "1 1 1 1 1 1"],
  ["BEGIN S LOCAL read S", "1 1 1 1 2 2"],
  ["BEGIN LOCAL read COMMIT S", "1 1 1 1 3 3"],
  ["BEGIN S LOCAL S write S COMMIT S", "1 1 2 2 5 5"],
  ["BEGIN; LOCAL; write; COMMIT;", "1 1 2 2 5 5"],
  // Savepoints, as of pgjdbc with autosave and of Npgsql.
  ["BEGIN SAVEPOINT write S", "1 1 1 1 2 2"],
  ["BEGIN SAVEPOINT read S", "1 1 1 1 1 1"],
  ["BEGIN; SAVEPOINT write S", "1 1 1 1 2 2"],
  ["BEGIN; | SAVEPOINT; | write; | RELEASE SAVEPOINT write S", "1 1 1 1 2 2"],
  ["BEGIN; SAVEPOINT; write S", "1 1 2 2 2 2"],
  ["BEGIN; | read; | SAVEPOINT; read S", "1 1 3 3 1 1"],
  ["BEGIN; | SAVEPOINT; | write; | RELEASE; SAVEPOINT; write S", "1 1 1 1 2 2"],
  ["BEGIN; | SAVEPOINT read S", "1 1 1 1 1 1"],
  ["BEGIN; | write; | SAVEPOINT; write S", "1 1 1 1 2 2"],
  ["BEGIN; | write; | SAVEPOINT write RELEASE S", "1 1 1 1 3 3"],
  // The first statement on a connection from Npgsql's pool.
  ["DISCARD; read S", "1 2 2 2 2 2"],
  ["DISCARD; write S", "1 1 1 1 5 5"],
  ["DISCARD; BEGIN; write S", "1 1 2 2 3 3"],
  ["reset; write S", "1 1 1 1 5 5"],
  ["reset; read S", "1 1 2 2 2 2"],
  // After statements whose answer shows what is left of the transaction and of names.
  ["PREPARE; | DEALLOCATE write S", "1 2 1 2 6 6"],
  ["PREPARE; | DEALLOCATE; write;", "1 1 1 1 6 6"],
  ["writes; write; read;", "1 1 2 2 8 9"],
  ["writes; writes; writes;", "1 1 1 1 10 12"],
  ["BEGIN; | write; | CHAIN write S", "1 1 1 1 4 4"],
  ["BEGIN; | SAVEPOINT; | write; | UNDO; write;", "1 1 1 1 4 4"],
  ["BEGIN; | write; | DECLARE; | CLOSE write S", "1 1 1 1 4 4"],
  ["BEGIN; | write; | COMMIT; BEGIN; LISTEN; COMMIT;", "1 1 1 1 6 7"],
])("%s", (line, exchanges) => {
  expect(clusters.map((cluster) => exchangesOf(line, cluster)).join(" ")).toBe(exchanges);
});

test.each([
  // Names that do not exist.
  ["-a -b -a ~a ~b S", "1 0 1 0"],
  ["-a S -a S ~a S", "1 0 1 0"],
  ["-a a=read S", "1 1 1 1"],
  ["write -a ~a S", "1 1 1 1"],
  ["read -a S", "1 1 2 1"],
  // Statements that a driver drops from its cache.
  ["a=write S | -a read S", "1 1 3 1"],
  ["a=read S | -a write S", "1 1 2 1"],
  ["a=write S | -a BEGIN read S", "1 1 3 1"],
  ["a=write S | BEGIN; | read; | -a read S", "1 1 3 1"],
  ["a=write b=read c=write d=read S | -a -b -c -d S", "1 0 5 0"],
  ["a=SET b=SET S | -a S -b S", "1 0 1 0"],
  ["PREPARE; | -q write S", "1 1 1 1"],
  // A statement and a portal whose first use was not answered yet.
  ["-a S | a=write !a S !a S", "1 2 1 2"],
  ["-a S | a=read S !a S !a S", "1 2 1 2"],
  ["q=read S | DEALLOCATE read S", "1 2 2 3"],
  ["PREPARE; | -a DEALLOCATE S", "1 2 1 2"],
])("with server-side replication: %s", (line, exchanges) => {
  const counts = clusters.slice(0, 4).map((cluster) => exchangesOf(line, cluster));
  expect(counts.join(" ")).toBe(exchanges);
});

test.each(["write read write S", "write S write S read S", "BEGIN; | write; write; read;"])(
  "%s takes one round trip to the last node in native replication",
  (line) => expect(exchangesOf(line, { nodes: 1, mode: "native_replication" })).toBe(1),
);

test.each([
  ["BEGIN LEVEL read S", "1 1"],
  ["BEGIN LEVEL LOCAL read S", "1 1"],
  ["BEGIN; | LEVEL read S", "2 2"],
])("in replication modes: %s", (line, exchanges) => {
  const counts = clusters.slice(4).map((cluster) => exchangesOf(line, cluster));
  expect(counts.join(" ")).toBe(exchanges);
});

const cached = (params: Partial<QueryCacheParams>): Partial<FixtureOptions> => ({
  cache: new QueryCache({ params: { ...cacheParams, ...params }, clock: () => 1000 }),
});

describe.each<readonly [string, () => Partial<FixtureOptions>]>([
  ["the defaults", () => ({})],
  ["a node for each read", () => ({ settings: { statement_level_load_balance: "on" } })],
  ["the query cache", () => cached({})],
  ["read_consistency", () => ({ readConsistency: "session" })],
  ...["always", "dml_adaptive_global"].map(
    (value) => [value, () => ({ settings: { disable_load_balance_on_write: value } })] as const,
  ),
])("with %s", (_, options) => {
  test.each([
    ["BEGIN write read COMMIT S BEGIN write COMMIT S", "1 1 1 1"],
    ["BEGIN; LOCAL; write S write S", "1 1 2 2"],
    ["BEGIN; | SAVEPOINT; write S", "1 1 2 2"],
    ["BEGIN; | write; | write COMMIT write S", "1 1 1 1"],
    ["SET; SET; write;", "1 1 1 1"],
    ["DISCARD; BEGIN; write S", "1 1 2 2"],
    ["-a BEGIN; write S", "2 1 3 1"],
    ["BEGIN write LISTEN COMMIT S", "1 1 1 1"],
    ["-a S | writes; a=write S", "1 1 1 1"],
    ["-a S | BEGIN; | fail; | ROLLBACK; a=write S", "1 1 1 1"],
    // After a BEGIN that pgpool has answered.
    ["BEGIN; | write S write S", "1 1 2 2"],
    ["BEGIN; | write; COMMIT; write;", "1 1 2 2"],
    // After a failed transaction.
    ["BEGIN; | fail; | ROLLBACK; write;", "1 1 1 1"],
    ["BEGIN; | SAVEPOINT; | fail; | UNDO write S", "1 1 1 1"],
    ["BEGIN; | fail; | ROLLBACK; BEGIN; write;", "1 1 2 2"],
  ])("%s", (line, exchanges) => {
    const counts = clusters.slice(0, 4).map((each) => exchangesOf(line, { ...each, ...options() }));
    expect(counts.join(" ")).toBe(exchanges);
  });
});

test("a read after DISCARD ALL looks up no temporary table, until the client may have created another", () => {
  const requested = (line: string) => {
    let count = 0;
    const onNode = (_: number, bytes: Uint8Array) => {
      if (Buffer.from(bytes).includes("pg_my_temp_schema")) count++;
    };
    const fixture = new Fixture({ nodes: 2, onNode });
    for (const turn of `write; | write; | read; | ${line}`.split(" | ")) {
      count = 0;
      fixture.send(concat(turn.split(" ").flatMap(messagesOf).map(messageOf)));
      fixture.settle();
    }
    return count;
  };
  const lines = ["DISCARD; | read;", "DISCARD; write; | read;", "DISCARD; | write; | read;"];
  expect(
    [...lines, "BEGIN; | DISCARD; | ROLLBACK; | DISCARD; write; | read;"].map(requested),
  ).toEqual([0, 1, 1, 1]);
});
