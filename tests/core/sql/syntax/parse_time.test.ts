import { expect, test } from "bun:test";
import {
  hasRelativeTime,
  isRelativeTime,
  mayDependOnClock,
  mayDependOnParseTime,
} from "../../../../core/sql/syntax/parse_time.ts";

/** Each kind implies those after it. */
const kinds = ["relative", "clock", "settings", "fixed"] as const;

const cases: Record<(typeof kinds)[number], readonly string[]> = {
  relative: [
    ...["'now'", "'NOW()'", "'(now)'", "'_now_'", "'TODAY'", "'today04:05'", "'10:00 tomorrow'"],
    ...["'{yesterday}'", "'[2026-01-01,tomorrow]'", `'[n"o"w,)'`, "'{n\\ow}'", `'(1,"now")'`],
    ...["$$now$$", "$1, $a$today$a$", "E'tod\\x61y'", "E'n\\157w'", "E'\\tnow'", "E'\\fnow'"],
    ...["U&'tod!0061y' UESCAPE '!'", "'tod'\n'ay'", "'tod' -- x\n\n 'ay'", "'it\\'s', 'now'"],
  ],
  clock: ["'10:00'", "timetz '04:05 MSK'", "'{10:00}'"],
  settings: [
    ...["'2020-01-01 10:00'", "'1/2/03'", "'Jan 8 1999'", "'20200102'", "'-1 day 2 hours'"],
    ...["'$1.50'", "'{NULL}'", "a = NULL", "'a\\_b'", "a LIKE $1 ESCAPE '\\'"],
  ],
  fixed: [
    ...["now(), 'a'", "'it''s known', snowfall FROM todays", "'nowhere', 'a' , 'b'"],
    ...[`today, "now", 'a' FROM tomorrow WHERE yesterday = $1`, "'a' /* now */"],
    ...["interval '30 days'", "'0'", "a IS NULL", "1.5"],
  ],
};

test.each(kinds.flatMap((kind, rank) => cases[kind].map((sql) => [sql, kind, rank] as const)))(
  "%j is %s",
  (sql, _, rank) => {
    const rules = [hasRelativeTime, mayDependOnClock, mayDependOnParseTime];
    expect(rules.map((rule) => rule(`SELECT ${sql}`))).toEqual(rules.map((_, at) => at >= rank));
  },
);

test.each([
  ["\0\0\0\x05today", true],
  ["\0\0\0\x04\0\0\0\\", false],
])("the parameter values %j are relative: %p", (values, expected) => {
  expect(isRelativeTime(values)).toBe(expected);
});

test("a backslash in a comment or a name is not an escape", () => {
  const sql = String.raw`SELECT /* App\Users\Block */ "a\b" FROM t WHERE address = 'local'`;
  expect([hasRelativeTime(sql), mayDependOnClock(sql)]).toEqual([false, false]);
});
