/**
 * A prepared FETCH has the columns of the cursor that was open at its Parse. It is described with them in later
 * transactions too, whichever node or connection has the cursor then.
 */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { cString, frame, Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";
import { bind, describeStatement, execute, parse, sync } from "../harness/messages.ts";

let scope: Scope;
let backends: { host: string; port: number; weight: number }[];
const login = { user: "postgres", database: "test" };

beforeAll(async () => {
  scope = new Scope();
  const primary = await Postgres.create(scope);
  const standby = await primary.createStandby();
  backends = [primary, standby].map(({ host, port }, weight) => ({ host, port, weight }));
}, 300_000);
afterAll(() => scope.close());

/** The types of the messages that answer one request. */
async function ask(client: RawClient, ...messages: Buffer[]): Promise<string> {
  client.send(...messages);
  return (await client.until("Z")).map(({ type }) => type).join("");
}

const query = (sql: string) => frame("Q", cString(sql));

/** Each begins a transaction in which `c` is open. */
const opens = {
  async primary(client: RawClient) {
    await client.rows("BEGIN");
    await client.rows("SAVEPOINT reads_stay_here");
    await ask(client, parse("", "SELECT 1 AS one"), bind("", [], { portal: "c" }), sync);
  },
  async standby(client: RawClient) {
    await client.rows("BEGIN");
    await ask(client, parse("", "SELECT 1 AS one"), bind("", [], { portal: "c" }), sync);
  },
  async declared(client: RawClient) {
    await client.rows("BEGIN");
    await client.rows("DECLARE c CURSOR FOR SELECT 1 AS one");
  },
};

describe.each(["transaction", "session"])("with pool_mode = %s", (pool_mode) => {
  let pgpool: Pgpool;
  beforeAll(async () => {
    pgpool = await Pgpool.create(scope, { backends, config: { pool_mode, default_pool_size: 1 } });
    await pgpool.untilServing();
  }, 300_000);

  test.each([
    ["declared", "declared"],
    ["standby", "standby"],
    ["primary", "standby"],
    ["standby", "declared"],
  ] as const)("a FETCH is described where its cursor is: %s, then %s", async (before, after) => {
    const client = await RawClient.login(pgpool.tcp, login);
    const other = await RawClient.login(pgpool.tcp, login);
    try {
      await opens[before](client);
      expect(await ask(client, parse("f", "FETCH c"), describeStatement("f"), sync)).toBe("1tTZ");
      await client.rows("COMMIT");
      // The same text has no columns for a client without the cursor.
      expect(await ask(other, parse("g", "FETCH c"), describeStatement("g"), sync)).toBe("1tnZ");
      await opens[after](client);
      expect(await ask(client, describeStatement("f"), sync)).toBe("tTZ");
      expect(await ask(client, bind("f"), execute(), sync)).toBe("2DCZ");
      expect(await ask(client, query("COMMIT"))).toBe("CZ");
    } finally {
      client.destroy();
      other.destroy();
    }
  });
});
