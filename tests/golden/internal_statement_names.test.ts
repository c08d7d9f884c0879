/** Names of internal statements behave like that of a prepared SHOW on a single server. */
import { describe, expect, test } from "bun:test";
import { FrameDecoder } from "../../core/wire/frame.ts";
import { concat, Fixture } from "./fixture.ts";
import { runDirect, traceOf } from "./model/model_runner.ts";
import {
  bind,
  closeOf,
  execute,
  flush,
  parse,
  query,
  runs,
  type Script,
  sync,
} from "./model/model_scripts.ts";

const read = "PREPARE a AS SELECT 7";
const write = "PREPARE a AS INSERT INTO t VALUES (1)";
const inExtended = (sql: string) => [parse("", sql), ...runs("")];
/** The name is free on every node, and stands for the next statement. */
const usedAgain = [parse("a", "INSERT INTO t VALUES (1)"), ...runs("a"), query("EXECUTE a")];

const cases: readonly (readonly [title: string, script: Script])[] = [
  ["PREPARE of a read is refused", [query(read), query(read)]],
  ["PREPARE of a write is refused", [query(write)]],
  ["PREPARE is refused in the extended protocol", [...inExtended(read), ...inExtended(write)]],
  ["PREPARE is refused behind a Flush", [parse("", read), bind("", ""), flush, execute(""), sync]],
  [
    "PREPARE is refused behind other statements, which are undone",
    [query(`INSERT INTO t VALUES (1); ${read}`), query("SELECT n FROM t")],
  ],
  [
    "PREPARE makes its transaction fail",
    [query("BEGIN"), query("SELECT 1"), query(read), query("SELECT 1"), query("COMMIT")],
  ],
  [
    "PREPARE is refused behind the end of a failed transaction",
    [query("BEGIN"), query("SELECT 1/0"), query(`ROLLBACK; ${read}`)],
  ],
  [
    "a Close frees the name that PREPARE was refused",
    [query(read), closeOf("S", "a"), ...usedAgain],
  ],
  ["so does DEALLOCATE", [...inExtended(read), query("DEALLOCATE a"), ...usedAgain]],
  ["so does DEALLOCATE ALL", [query(write), query("DEALLOCATE ALL"), ...usedAgain]],
  [
    "DEALLOCATE frees the name within a text of several statements",
    [query(`DEALLOCATE a; ${write}`), query("EXECUTE a"), query("SELECT n FROM t")],
  ],
];

const clusters = [
  { nodes: 1 },
  { nodes: 2 },
  { nodes: 2, shares: true },
  { nodes: 2, mode: "native_replication" },
  { nodes: 2, mode: "snapshot_isolation" },
] as const;

describe.each([...clusters])("with %j", (cluster) => {
  test.each([...cases])("%s", (_, script) => {
    const expected = traceOf(
      runDirect([parse("a", "SHOW statement_timeout"), sync, ...script]).output,
    );
    const output = [parse("a", "SHOW pool_version"), sync, ...script];
    for (const chunks of [output, [concat(output)]]) {
      const fixture = new Fixture({ ...cluster, random: () => 0.9 });
      for (const chunk of chunks) {
        fixture.send(chunk.slice());
        fixture.settle();
      }
      const received = [...new FrameDecoder({ bodySizeMax: 10_000 }).push(fixture.seen)];
      expect(traceOf(received.map(({ raw }) => raw))).toEqual(expected);
      expect(fixture.session.busy).toBe(false);
    }
  });
});
