/** A transaction block has one start time, although it reads from a standby. */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { rotatedRows } from "../../runs.ts";
import { gatherResult, type Pgpool, type RawClient, Scope, superuser } from "../harness/harness.ts";
import { LoadBalanceFixture } from "../harness/load_balance_fixture.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";

const objects = [
  "CREATE TABLE t (i int); INSERT INTO t VALUES (1)",
  "CREATE TABLE events (at timestamptz DEFAULT now())",
  "CREATE VIEW plain AS SELECT i, CURRENT_USER AS name FROM t",
  "CREATE VIEW clock AS SELECT CURRENT_TIMESTAMP AS at",
  "CREATE VIEW nested_clock AS SELECT at FROM clock",
  "CREATE TABLE offers AS SELECT timestamptz 'infinity' AS expires",
  "ALTER TABLE offers ENABLE ROW LEVEL SECURITY",
  "CREATE POLICY unexpired ON offers USING (expires > now())",
  "CREATE FUNCTION twice(int) RETURNS int STABLE LANGUAGE sql AS 'SELECT 2 * $1'",
  "CREATE FUNCTION started() RETURNS timestamptz STABLE LANGUAGE plpgsql AS 'BEGIN RETURN now(); END'",
  "CREATE FUNCTION of_view() RETURNS timestamptz STABLE LANGUAGE sql AS 'SELECT at FROM nested_clock'",
  "CREATE FUNCTION of_row(t) RETURNS timestamptz STABLE LANGUAGE sql AS 'SELECT CURRENT_TIMESTAMP'",
  "CREATE OPERATOR @#@ (RIGHTARG = t, FUNCTION = of_row)",
  `CREATE FUNCTION of_default(at timestamptz DEFAULT CURRENT_TIMESTAMP) RETURNS timestamptz
     STABLE LANGUAGE sql AS 'SELECT at'`,
  `CREATE FUNCTION dynamic() RETURNS timestamptz STABLE LANGUAGE plpgsql
     AS $$ DECLARE at timestamptz; BEGIN EXECUTE 'SELECT no' || 'w()' INTO at; RETURN at; END $$`,
];

const timeReads = [
  "now() FROM t",
  "CURRENT_TIMESTAMP FROM t",
  "'now'::text::timestamptz FROM t",
  "at FROM nested_clock",
  "started()",
  "of_view()",
  "t.of_row FROM t",
  "@#@ t FROM t",
  "of_default()",
  "dynamic()",
];
const otherReads = [
  "i FROM t",
  "CURRENT_USER FROM t",
  "'new'::text::name FROM t",
  "name FROM plain",
  "twice(i) FROM t",
  "max(at)::date FROM events",
];
/** Repeated statements take the fast path. */
const REPEATS = 6;

let scope: Scope;
let fixture: LoadBalanceFixture;
let pools: { session: Pgpool; transaction: Pgpool };
beforeAll(async () => {
  scope = new Scope();
  fixture = await LoadBalanceFixture.create(scope, objects);
  const transaction = await fixture.another(scope, { pool_mode: "transaction" });
  pools = { session: fixture.pgpool, transaction };
}, 300_000);
afterAll(() => scope.close());

const select = (read: string) => `SELECT inet_server_port(), ${read}`;
const run = (sql: string) => [parse("", sql), bind(""), execute()];

async function request(client: RawClient, ...messages: Uint8Array[]) {
  client.send(...messages, sync);
  const { rows, errors } = gatherResult(await client.until("Z"));
  expect(errors).toEqual([]);
  return rows;
}

/** Prepares a read outside any block. The result runs `begin`, then the read, and returns its row. */
type Style = (
  client: RawClient,
  sql: string,
  name: string,
) => Promise<(begin: string) => Promise<readonly (string | null)[] | undefined>>;

const styles: Record<string, Style> = {
  Query: async (client, sql) => async (begin) => {
    await client.rows(begin);
    return (await client.query(sql)).rows[0];
  },
  "a pipeline with BEGIN": async (client, sql) => async (begin) =>
    (await request(client, ...run(begin), ...run(sql)))[0],
  "a named statement": async (client, sql, name) => {
    await request(client, parse(name, sql), bind(name), execute());
    return async (begin) => {
      await client.rows(begin);
      return (await request(client, bind(name), execute()))[0];
    };
  },
  EXECUTE: async (client, sql, name) => {
    await client.rows(`PREPARE ${name} AS ${sql}`);
    return async (begin) => {
      await client.rows(begin);
      return (await client.query(`EXECUTE ${name}`)).rows[0];
    };
  },
};

describe.each(rotatedRows(["session", "transaction"]))("pool_mode = %s", (mode) => {
  const inSession = (body: (client: RawClient) => Promise<void>) =>
    fixture.session(body, { user: superuser }, pools[mode]);
  const portOf = (node: 0 | 1) => String(fixture.nodes[node].port);

  describe.each(Object.entries(styles))("%s", (_name, prepare) => {
    test.each([
      ["BEGIN", "INSERT INTO events DEFAULT VALUES RETURNING at"],
      ["BEGIN READ ONLY", "SELECT now()"],
      ["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", "SELECT now(), pg_is_in_recovery()"],
    ] as const)("%s has one time", (begin, second) =>
      inSession(async (client) => {
        for (const [index, read] of timeReads.entries()) {
          const readInBlock = await prepare(client, select(read), `s${index}`);
          for (let repeat = 0; repeat < REPEATS; repeat++) {
            const [port, time] = (await readInBlock(begin)) ?? [];
            expect((await client.query(second)).rows[0]?.[0], read).toBe(time ?? "");
            expect(port, read).toBe(portOf(0));
            await client.rows("ROLLBACK");
          }
        }
      }),
    );
  });

  test("only reads that may use the time of a block leave the standby", () =>
    inSession(async (client) => {
      const usingTime = [...timeReads, "count(*) FROM offers"];
      const expectOn = async (node: 0 | 1, reads: readonly string[]) => {
        for (const read of reads)
          expect((await client.query(select(read))).rows[0]?.[0], read).toBe(portOf(node));
      };
      for (let repeat = 0; repeat < REPEATS; repeat++) {
        await expectOn(1, usingTime);
        await client.rows("BEGIN");
        await expectOn(1, otherReads);
        await expectOn(0, usingTime);
        // The block now holds table locks on the primary.
        await expectOn(0, otherReads);
        await client.rows("COMMIT");
      }
    }));

  test("the arguments of EXECUTE have the block's time", () =>
    inSession(async (client) => {
      await client.rows("PREPARE s (timestamptz) AS SELECT $1 FROM t");
      await client.rows("BEGIN");
      const { rows } = await client.query("EXECUTE s (now())");
      expect((await client.query("SELECT now()")).rows).toEqual(rows);
      await client.rows("COMMIT");
    }));
});
