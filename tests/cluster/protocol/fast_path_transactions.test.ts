/** Repeated transactions use the fast path and commit, fail and end normally. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { bind, describeOf, execute, parse, sync } from "../../golden/model/model_scripts.ts";
import { eventually, Pgpool, Postgres, RawClient, Scope } from "../harness/harness.ts";
import { gatherResult } from "../harness/raw_client.ts";

const login = { user: "postgres", database: "test" };
let scope: Scope;
let primary: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
}, 300_000);
afterAll(() => scope.close());

const texts = {
  begin: "BEGIN",
  insert: "INSERT INTO notes VALUES ($1)",
  read: "SELECT note FROM notes WHERE note = $1",
  commit: "COMMIT",
};
type Name = keyof typeof texts;

/** The messages for a statement with this value. */
const protocols = {
  simple: (client: RawClient, name: Name, note: string) =>
    client.query(texts[name].replace("$1", `'${note}'`)),
  prepared: async (client: RawClient, name: Name, note: string) => {
    const values = texts[name].includes("$1") ? [note] : [];
    client.send(Buffer.concat([bind("", name, values), execute(""), sync]));
    return gatherResult(await client.until("Z"));
  },
};

/** A pgpool with two server connections before an empty table, and a way to run statements through it. */
async function start(own: Scope, pool_mode: string, protocol: keyof typeof protocols) {
  await primary.sql("DROP TABLE IF EXISTS notes; CREATE TABLE notes (note text UNIQUE)", "test");
  const config = { pool_mode, default_pool_size: 2 };
  const pgpool = await Pgpool.create(own, { backends: [primary], config });
  await pgpool.untilServing();
  const run = protocols[protocol];
  /** A client that has committed so many notes. */
  const afterTransactions = async (prefix: string, count: number) => {
    const client = await RawClient.login(pgpool.tcp, login);
    for (const [name, sql] of Object.entries(texts)) {
      client.send(Buffer.concat([parse(name, sql), describeOf("S", name), sync]));
      await client.until("Z");
    }
    for (let at = 0; at < count; at++) {
      const note = `${prefix} ${at}`;
      for (const name of ["begin", "insert"] as const) await run(client, name, note);
      expect((await run(client, "read", note)).rows).toEqual([[note]]);
      expect((await run(client, "commit", note)).status).toBe("I");
    }
    return client;
  };
  return { pgpool, run, afterTransactions };
}

const notes = async () => Number(await primary.value("SELECT count(*) FROM notes", "test"));

describe.each([
  ["session", "simple"],
  ["transaction", "simple"],
  ["transaction", "prepared"],
] as const)("pool_mode = %s, %s", (mode, protocol) => {
  test("each client sees its own writes, and all are committed and counted", async () => {
    await using own = new Scope();
    const { pgpool, afterTransactions } = await start(own, mode, protocol);
    const clients = await Promise.all([..."abcde"].map((name) => afterTransactions(name, 60)));
    expect(await notes()).toBe(300);
    expect((await pgpool.show("pool_backend_stats"))[0]).toMatchObject({ insert_cnt: "300" });
    await Promise.all(clients.map((client) => client.terminate()));
  });

  test("an error or a disconnect rolls back the transaction", async () => {
    await using own = new Scope();
    const { run, afterTransactions } = await start(own, mode, protocol);
    const [failing, leaving] = [await afterTransactions("a", 12), await afterTransactions("b", 12)];
    await run(failing, "begin", "");
    await run(failing, "insert", "undone");
    expect(await run(failing, "insert", "a 0")).toMatchObject({
      status: "E",
      errors: [{ C: "23505" }],
    });
    expect((await run(failing, "commit", "")).status).toBe("I");
    await run(leaving, "begin", "");
    await run(leaving, "insert", "left");
    leaving.destroy();
    const open = "SELECT count(*) FROM pg_stat_activity WHERE state LIKE 'idle in transaction%'";
    await eventually(
      () => primary.value(open),
      (count) => count === "0",
    );
    await (await afterTransactions("c", 3)).terminate();
    expect(await notes()).toBe(27);
    await failing.terminate();
  });
});
