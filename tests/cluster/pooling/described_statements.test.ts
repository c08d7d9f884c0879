/**
 * In transaction pooling, Describe of a statement whose table changed gets PostgreSQL's response,
 * however it was prepared.
 */

import { afterAll, describe, expect, test } from "bun:test";
import { frameOf } from "../../../core/wire/frame.ts";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { traceBackend } from "../../core/wire/trace.ts";
import { rotatedRows } from "../../runs.ts";
import { frame, RawClient, type Target } from "../harness/harness.ts";
import {
  bind,
  closeStatement,
  describeStatement,
  execute,
  parse,
  sync,
} from "../harness/messages.ts";
import { login, oneConnection } from "../harness/one_connection.ts";
import { query } from "../protocol/pipelines_generator.ts";

const servers = oneConnection();

type Messages = readonly Uint8Array[];

/** Sends the messages at once, and returns their answers without the places of errors in PostgreSQL's source. */
async function responses(client: RawClient, messages: Messages): Promise<readonly string[]> {
  client.send(...messages);
  const lines: string[] = [];
  for (const _ of messages.filter(([type]) => type === 0x51 || type === 0x53)) {
    for (const { type, body } of await client.until("Z")) {
      const line = traceBackend(frameOf(frame(type, body)), { regress: "ET".includes(type) });
      lines.push(line.replace(/( F "SSSS" L "SSSS")? R "SSSS"/, ""));
    }
  }
  return lines;
}

const typed = (name: string, sql: string) => parse(name, sql, sql.includes("$") ? [23] : []);

/** The name of the statement, and the messages that make it. */
const makings: Record<string, readonly [name: string, (sql: string) => Messages]> = {
  "a Parse": ["s", (sql) => [parse("s", sql), sync]],
  "a Parse with a Describe": ["s", (sql) => [parse("s", sql), describeStatement("s"), sync]],
  "a Parse behind a SET LOCAL": [
    "s",
    (sql) => [
      ...[query("BEGIN"), query("SET LOCAL search_path = public")],
      ...[parse("s", sql), sync, query("COMMIT")],
    ],
  ],
  "a Parse behind a PREPARE": [
    "s",
    (sql) => [query("PREPARE other AS SELECT 1"), parse("s", sql), sync],
  ],
  "a Parse without a name": ["", (sql) => [typed("", sql), sync]],
  PREPARE: ["s", (sql) => [query(`PREPARE s AS ${sql}`)]],
  "PREPARE in a pipeline": ["s", (sql) => [query(`PREPARE s AS ${sql}`), query("SELECT 1")]],
  "a Parse of EXECUTE": [
    "s",
    (sql) => [
      ...[parse("other", sql), sync],
      ...[parse("s", `EXECUTE other${sql.includes("$") ? "(1)" : ""}`), sync],
    ],
  ],
};

const texts = [
  "SELECT a FROM t",
  "SELECT * FROM t WHERE b = $1",
  "INSERT INTO t (a) VALUES ($1)",
  "INSERT INTO t (a) VALUES (1)",
  "UPDATE t SET b = $1 RETURNING a",
  "EXPLAIN SELECT a FROM t WHERE b = $1",
];
const changesFor = (sql: string) => [
  "ALTER TABLE t RENAME a TO z",
  "DROP TABLE t",
  ...(sql.includes("*") ? ["ALTER TABLE t ADD c int"] : []),
  "ALTER TABLE t ALTER b TYPE bigint",
];

/** Alone, after other messages, in a transaction, and in a failed one. A Query would remove the unnamed statement. */
function askings(name: string): readonly Messages[] {
  const run = (sql: string) => [closeStatement("one"), parse("one", sql), bind("one"), execute()];
  const requested = [describeStatement(name), sync];
  return [
    requested,
    [...run("SELECT 1"), ...requested],
    [...run("BEGIN"), sync, ...requested, ...run("ROLLBACK"), sync],
    [...run("BEGIN"), ...run("SELECT 1/0"), sync, ...requested, ...run("ROLLBACK"), sync],
  ];
}

/** What other clients do with the connection after the change. */
const others: Record<string, (sql: string) => Messages> = {
  "remove all statements": () => [query("DEALLOCATE ALL")],
  "prepare the same text": (sql) => [
    closeStatement("x"),
    parse("x", sql),
    describeStatement("x"),
    sync,
  ],
};

type Case = {
  sql: string;
  created: readonly Messages[];
  change: string;
  other: Messages;
  requested: readonly Messages[];
};

type Clients = { readonly client: RawClient; readonly neighbour: RawClient };

const connect = async (target: Target): Promise<Clients> => ({
  client: await RawClient.login(target, login),
  neighbour: await RawClient.login(target, login),
});

async function runScenario(
  { client, neighbour }: Clients,
  { sql, created, change, other, requested }: Case,
) {
  await neighbour.rows("DROP TABLE IF EXISTS t; CREATE TABLE t (a int, b int)");
  await responses(neighbour, [parse("first", sql), sync]);
  for (const messages of created) await responses(client, messages);
  await neighbour.rows(change);
  const lines: string[] = [];
  for (const messages of requested) {
    await responses(neighbour, other);
    lines.push(...(await responses(client, messages)));
  }
  return lines;
}

async function pgpoolOutput(each: Case) {
  const clients = await connect(servers.pgpool.tcp);
  try {
    return await runScenario(clients, each);
  } finally {
    await Promise.all([clients.client.terminate(), clients.neighbour.terminate()]);
  }
}

/** All cases use the same two sessions of PostgreSQL, as new ones would take most of the time. */
let direct: Clients | undefined;
afterAll(() => {
  direct?.client.destroy();
  direct?.neighbour.destroy();
});

async function directOutput(each: Case) {
  direct ??= await connect(servers.primary);
  for (const client of [direct.client, direct.neighbour])
    await responses(client, [query("ROLLBACK"), query("DISCARD ALL")]);
  return await runScenario(direct, each);
}

for (const [making, [name, make]] of Object.entries(makings)) {
  describe(`a statement of ${making}`, () => {
    test.each(texts)("%s", async (sql) => {
      // Nobody is asked for the columns of the unnamed statement, which only this text would change.
      const applied = name === "" && sql.includes("*") ? ["DROP TABLE t"] : changesFor(sql);
      for (const [index, change] of applied.entries())
        for (const [doing, other] of rotatedRows(Object.entries(others), index)) {
          const each = {
            sql,
            created: [make(sql)],
            change,
            other: other(sql),
            requested: askings(name),
          };
          const title = `${change}; others ${doing}`;
          const expected = [title, ...(await directOutput(each))];
          expect([title, ...(await pgpoolOutput(each))]).toEqual(expected);
        }
    });
  });
}

test.each([
  ["too few values", [], []],
  ["too many formats", [0, 0], [null]],
])(
  "a Bind with %s is rejected for that, although its table is gone",
  async (_, parameterFormats, parameters) => {
    const sql = "DELETE FROM t WHERE a = $1";
    const names = { portal: "", statement: "s" };
    const miscounted = encodeFrontend({
      kind: "Bind",
      ...names,
      parameterFormats,
      parameters,
      resultFormats: [],
    });
    const requested = [
      [miscounted, sync],
      [query("BEGIN"), miscounted, sync, query("ROLLBACK")],
    ];
    for (const other of Object.values(others)) {
      const each = {
        sql,
        created: [[parse("s", sql), sync]],
        change: "DROP TABLE t",
        other: other(sql),
        requested,
      };
      expect(await pgpoolOutput(each)).toEqual(await directOutput(each));
    }
  },
);

const binary = (statement: string, hex: string): Messages => [
  encodeFrontend({
    kind: "Bind",
    portal: "",
    statement,
    parameterFormats: [1],
    parameters: [Buffer.from(hex, "hex")],
    resultFormats: [],
  }),
  execute(),
];

test.each([
  ["through pgpool", () => servers.pgpool.tcp],
  ["on the server", () => servers.primary],
])("a parameter keeps its type when that of its column is changed %s", async (title, where) => {
  const sql = `INSERT INTO p VALUES ($1) /* ${title} */`;
  const [asInteger, asReal] = ["00000007", "40e00000"];
  const change = (text: string) => RawClient.session(where(), login, (each) => each.rows(text));
  await change("DROP TABLE IF EXISTS p; CREATE TABLE p (n int)");
  await RawClient.session(servers.pgpool.tcp, login, (early) =>
    RawClient.session(servers.pgpool.tcp, login, async (late) => {
      await responses(early, [parse("s", sql), sync]);
      await change("ALTER TABLE p ALTER n TYPE real");
      await responses(late, [parse("s", sql), ...binary("s", asReal), sync]);
      for (let round = 0; round < 4; round++) {
        await responses(early, [...binary("s", asInteger), sync]);
        await responses(late, [...binary("s", asReal), sync]);
      }
      await responses(early, [query("BEGIN"), parse("again", sql), sync]);
      await responses(early, [...binary("s", asInteger), ...binary("again", asReal), sync]);
      await early.rows("COMMIT");
    }),
  );
  expect(await servers.primary.value("SELECT string_agg(n::text, '') FROM p")).toBe("7".repeat(11));
});

const seven = "00000007";
const once = (sql: string) => [parse("", sql), ...binary("", seven), sync];
const executing = [query("EXECUTE s(7.4)")];

/** How a statement with a parameter is made, and how it is run after its column has got another type. */
const forms: Record<string, readonly [made: (sql: string) => readonly Messages[], run: Messages]> =
  {
    "PREPARE, run by EXECUTE": [(sql) => [[query(`PREPARE s AS ${sql}`)]], executing],
    "PREPARE, run by a Bind": [
      (sql) => [[query(`PREPARE s AS ${sql}`)]],
      [...binary("s", seven), sync],
    ],
    "PREPARE among other statements": [
      (sql) => [[query(`BEGIN; /* as */ PREPARE "s" (unknown) AS ${sql}; SELECT 1`), query("END")]],
      [parse("", "EXECUTE s(7.4)"), bind(""), execute(), sync],
    ],
    "PREPARE that declares it as unknown": [
      (sql) => [[query(`PREPARE s (pg_catalog."unknown") AS ${sql}`)]],
      executing,
    ],
    "a Parse without a name": [(sql) => [[parse("", sql), sync]], [...binary("", seven), sync]],
    "a Parse without a name that is described": [
      (sql) => [[parse("", sql), describeStatement(""), sync]],
      [...binary("", seven), sync],
    ],
    "a Parse without a name that has run": [(sql) => [once(sql)], [...binary("", seven), sync]],
    "a Parse without a name that has run twice": [
      (sql) => [once(sql), [...binary("", seven), sync]],
      [...binary("", seven), sync],
    ],
  };

describe.each(Object.entries(forms))("a parameter of %s", (_, [make, requested]) => {
  // The second text cannot be parsed again, as its columns have two types then.
  test.each(["INSERT INTO t (b) VALUES ($1)", "INSERT INTO t VALUES ($1, $1) RETURNING a"])(
    "keeps its type in %s",
    async (sql) => {
      const stored = async (received: typeof directOutput) => {
        const change = "ALTER TABLE t ALTER b TYPE real";
        const other = [query("DEALLOCATE ALL")];
        const lines = await received({
          ...{ sql, change, other },
          created: make(sql),
          requested: [requested, requested],
        });
        return [...lines, await servers.primary.value("SELECT string_agg(b::text, ' ') FROM t")];
      };
      const expected = await stored(directOutput);
      expect(expected.at(-1)).toMatch(/^7( 7)+$/);
      expect(await stored(pgpoolOutput)).toEqual(expected);
    },
  );
});

test("the same unnamed Parse after a change has the new types and columns", async () => {
  const sql = "INSERT INTO t (b) VALUES ($1) RETURNING *";
  const asReal = [...binary("", "40e00000"), sync];
  const described = [describeStatement(""), sync];
  const each = {
    sql,
    created: [once(sql), [query("SELECT 1")], once(sql), described],
    change: "ALTER TABLE t ALTER b TYPE real, ADD c int",
    requested: Array(4)
      .fill([[parse("", sql), ...asReal], asReal, described])
      .flat(),
  };
  await expectSame(each);
});

/** Expects the same answers through pgpool as from the server, while others remove all statements. */
async function expectSame(each: Omit<Case, "other">): Promise<readonly string[]> {
  const whole = { ...each, other: [query("DEALLOCATE ALL")] };
  const expected = await directOutput(whole);
  expect(await pgpoolOutput(whole)).toEqual(expected);
  return expected;
}

describe("a PREPARE that is repeated as a Parse", () => {
  const [name, quoted] = ['S "1"', '"S ""1"""'];
  const run = query(`EXECUTE ${quoted}(7)`);
  const text = (sql: string) => query(`EXECUTE ${quoted}(7); ${sql}`);
  const [begin, fail, end] = [query("BEGIN"), query("SELECT 1/0"), query("END")];

  test.each<[string, readonly Messages[]]>([
    ["is removed by DEALLOCATE", [[text(`DEALLOCATE ${quoted}`)], [run]]],
    ["keeps its name taken", [[text(`PREPARE ${quoted} AS SELECT 1`)], [run]]],
    ["outlives failed transactions", [[begin, fail, run, end, begin, run, fail, run, end, run]]],
    ["is bound in a pipeline", [[...binary(name, seven), ...binary(name, seven), sync, run]]],
  ])("%s", async (_, requested) => {
    for (const sql of ["SELECT a FROM t WHERE b = $1", "INSERT INTO t (b) VALUES ($1)"]) {
      const created = [[query(`PREPARE /* é😀 */\n${quoted} AS ${sql};`)]];
      for (const change of ["SELECT 1", "ALTER TABLE t RENAME b TO z", "DROP TABLE t"])
        await expectSame({ sql, created, change, requested });
    }
  });
});

describe.each(["a Parse", "PREPARE"])("a statement of %s whose table was dropped", (making) => {
  const sql = "SELECT a FROM t WHERE b = $1";
  const deallocate = query("DEALLOCATE s");

  test.each<[string, Messages]>([
    ["a Query", [deallocate]],
    ["an Execute", [parse("", "DEALLOCATE s"), bind(""), execute(), sync]],
    ["a transaction", [query("BEGIN"), deallocate, query("COMMIT")]],
    ["a failed transaction", [query("BEGIN; SELECT 1/0"), deallocate, query("END"), deallocate]],
  ])("is deallocated in or after %s", async (_, removal) => {
    const created = [makings[making]?.[1](sql) ?? []];
    const requested = [removal, [deallocate], [query("PREPARE s AS SELECT 1"), query("EXECUTE s")]];
    const lines = await expectSame({ sql, created, change: "DROP TABLE t", requested });
    expect(lines.join()).toContain('CommandComplete\t "DEALLOCATE"');
  });
});

test.each([
  ["is missing", []],
  ["has no columns", [parse("other", "INSERT INTO t VALUES (1)"), sync]],
])("a Parse of EXECUTE whose statement %s gets no columns from a later one", async (_, before) => {
  const sql = "SELECT a FROM t";
  for (const name of ["", "s"]) {
    const created = [before, [parse(name, "EXECUTE other"), sync]];
    const requested = [[closeStatement("other"), parse("other", sql), sync], ...askings(name)];
    expect((await expectSame({ sql, created, change: "SELECT 1", requested })).join()).toContain(
      "NoData",
    );
  }
});

test("a Describe that has found the same columns after a change takes no snapshot again", async () => {
  const isolated = [query("BEGIN"), describeStatement("s"), sync];
  const ending = [query("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"), query("ROLLBACK")];
  const sql = "SELECT a FROM t";
  const lines = await expectSame({
    sql,
    created: [[parse("s", sql), sync]],
    change: "ALTER TABLE t ADD c int",
    requested: Array(3).fill([...isolated, ...ending]),
  });
  // PostgreSQL needs a snapshot too when it revalidates the statement.
  expect(lines.filter((line) => line.includes("25001"))).toHaveLength(1);
});

test("a DEALLOCATE leaves the shared statements of its connection prepared", () =>
  RawClient.session(servers.pgpool.tcp, login, async (client) => {
    await responses(client, [parse("kept", "SELECT 1 AS kept"), parse("s", "SELECT 1"), sync]);
    await client.rows("DEALLOCATE s");
    const kept = "SELECT name FROM pg_prepared_statements WHERE statement LIKE '%kept'";
    expect(await client.rows(kept)).toHaveLength(1);
  }));

describe("a PREPARE keeps the bytes of another encoding than UTF-8", () => {
  const latin1 = (type: string, body: string) => frame(type, Buffer.from(body, "latin1"));

  test.each<[string, (sql: string) => Messages]>([
    ["in a Query", (sql) => [latin1("Q", `${sql}\0`)]],
    ["among other statements", (sql) => [latin1("Q", `SELECT 'ä' = ''; ${sql}; SELECT 1\0`)]],
    ["in a Parse", (sql) => [latin1("P", `\0${sql}\0\0\0`), bind(""), execute(), sync]],
  ])("%s", async (_, make) => {
    for (const type of ["", "(int)"]) {
      const sql = `PREPARE s ${type} AS SELECT ascii('é')::text, count(*) FROM t WHERE b = $1`;
      const created = [[query("SET client_encoding = latin1")], make(sql)];
      const lines = await expectSame({ sql, created, change: "SELECT 1", requested: [executing] });
      expect(lines.join()).toContain("'233'");
    }
  });
});
