import { beforeAll, expect, test } from "bun:test";
import {
  mayPrecedeSnapshot,
  needsParts,
  partsBeforeSnapshot,
  queryParts,
} from "../../../../core/sql/analysis/query_parts.ts";
import { StatementParser } from "../../../../proxy/parser/parser.ts";

let parser: StatementParser;
beforeAll(async () => {
  parser = await StatementParser.load();
});

/** `|` stands for a semicolon at which the string is cut, and W for a write. */
test.each([
  ["I", "BEGIN|W|COMMIT"],
  ["I", "start transaction read write| W; W |/* ; */ end"],
  ["I", "BEGIN|W|COMMIT|BEGIN|W|ROLLBACK|BEGIN"],
  ["I", "BEGIN|W"],
  ["I", "BEGIN|SELECT now(), f()"],
  ["I", "BEGIN|SET LOCAL a = 1|SET TRANSACTION READ WRITE|LOCK t|W|COMMIT"],
  ["I", "BEGIN|SAVEPOINT a|W|ROLLBACK TO a|RELEASE a|COMMIT AND CHAIN|W|ABORT"],
  ["I", "BEGIN|PREPARE p AS SELECT 1;W|PREPARE TRANSACTION 'a'|W"],
  ["I", "BEGIN|CREATE PROCEDURE p() BEGIN ATOMIC SELECT 1; END|END"],
  ["T", "W|COMMIT"],
  ["T", "COMMIT|BEGIN"],
  ["E", "ROLLBACK TO a|COMMIT"],
  ["I", "BEGIN|SET CONSTRAINTS ALL DEFERRED|W|COMMIT|SHOW transaction_isolation"],
  ["T", "COMMIT|SET application_name = 'local'"],
  ["I", "BEGIN|UPDATE names SET names = 1|COMMIT|RESET ROLE"],
  ["E", "ROLLBACK TO a|W"],
  // Statements outside of a block stay with the one that decides on their transaction.
  ["I", "SET a = 1;W;BEGIN|W|COMMIT"],
  ["I", "W;COMMIT|W;SAVEPOINT a;W"],
  ["I", "W;COMMIT"],
  // These would succeed alone, or warn.
  ["T", "W|COMMIT;VACUUM"],
  ["T", "W|COMMIT;SET LOCAL a = 1"],
  ["I", "BEGIN|W|PREPARE TRANSACTION 'a';COMMIT PREPARED 'a'"],
  ["I", "COMMIT PREPARED 'a';BEGIN|W|COMMIT"],
  // These need no cut.
  ["I", "W;W"],
  ["I", "BEGIN;SELECT 1;COMMIT"],
  ["I", "BEGIN;SET TRANSACTION READ ONLY"],
  ["I", "COMMIT;BEGIN"],
  ["T", "SAVEPOINT a;W"],
  ["T", "ROLLBACK;RESET ALL"],
  // A server would read the later parts otherwise.
  ["I", "BEGIN;SET LOCAL standard_conforming_strings = off;W;COMMIT"],
  ["I", "BEGIN;SET NAMES 'LATIN1';W;COMMIT"],
  ["I", "BEGIN;SELECT set_config('standard_conforming_strings', 'off', true);W;COMMIT"],
] as const)("with the status %s: %s", (status, marked) => {
  const expected = marked.replaceAll(/\bW\b/g, "INSERT INTO t VALUES (';')").split("|");
  const sql = expected.join(";");
  const context = { status, analyze: (part: string) => parser.analysis(part) };
  const parts = needsParts(parser.analysis(sql), sql, status)
    ? queryParts(sql, context).map(({ from, to }) => sql.slice(from, to))
    : [sql];
  expect(parts).toEqual(expected);
});

test.each([
  ["I", "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE|W;W"],
  ["I", "SET LOCAL a = 1|LOCK t|SET transaction_deferrable = on|SET b = 1;W;LOCK u"],
  ["I", "LOCK t|VACUUM"],
  ["T", "SET a = 1|SET TRANSACTION READ ONLY"],
  ["T", "LOCK t|SAVEPOINT a;W"],
  // Nothing in front of the first query minds the snapshot.
  ["I", "SET a = 1;SET CONSTRAINTS ALL DEFERRED;W"],
  ["T", "W;LOCK t"],
  // pgpool takes no snapshot for these.
  ["I", "SET a = 1;SET TRANSACTION READ ONLY"],
  ["I", "LOCK t;W;COMMIT"],
  ["E", "LOCK t;W"],
  ["T", "SET TRANSACTION SNAPSHOT '1-1';LOCK t;W"],
  // A server would read the later parts otherwise.
  ["I", "SET NAMES 'LATIN1';LOCK t;W"],
] as const)("before the snapshot, with the status %s: %s", (status, marked) => {
  const expected = marked.replaceAll(/\bW\b/g, "INSERT INTO t VALUES (';')").split("|");
  const sql = expected.join(";");
  const context = { status, analyze: (part: string) => parser.analysis(part) };
  const parts = mayPrecedeSnapshot(parser.analysis(sql), status)
    ? partsBeforeSnapshot(sql, context).map(({ from, to }) => sql.slice(from, to))
    : [sql];
  expect(parts).toEqual(expected);
});
