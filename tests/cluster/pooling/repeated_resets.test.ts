/**
 * In transaction pooling, a client's reset queries get the same responses whether or not a server
 * runs them.
 */

import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { bind, execute, parse, query, sync } from "../../golden/model/model_scripts.ts";
import { eventually, Pgpool, Postgres, RawClient, Scope, type Target } from "../harness/harness.ts";

let scope: Scope;
let server: Postgres;
let pgpool: Pgpool;

beforeAll(async () => {
  scope = new Scope();
  server = await Postgres.create(scope, { settings: { log_statement: "all" } });
  await server.sql(
    `CREATE SEQUENCE s; CREATE ROLE other; CREATE ROLE ann SUPERUSER LOGIN; ALTER ROLE ann SET role = other;
    CREATE FUNCTION enter() RETURNS text RETURN set_config('app.tenant', '7', false)`,
    "test",
  );
  const config = { pool_mode: "transaction", default_pool_size: 1 };
  pgpool = await Pgpool.create(scope, { backends: [server], config });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => scope.close());

/** The answers to these requests, one after the other. Of an error only its code counts. */
async function responsesOf(
  target: Target,
  requests: readonly (string | Uint8Array)[],
  user = "postgres",
) {
  const login = { user, database: "test", parameters: { application_name: "app" } };
  return await RawClient.session(target, login, async (client) => {
    const responses: string[] = [];
    for (const request of requests) {
      client.send(typeof request === "string" ? query(request) : request);
      for (const { type, body } of await client.until("Z"))
        responses.push(
          type === "E" ? `${/C(\w{5})\0/.exec(body.toString())?.[1]}` : type + body.toString(),
        );
    }
    return responses;
  });
}

const unlock = "SELECT pg_advisory_unlock_all()";
const setting =
  "SELECT COALESCE(current_setting('app.tenant', true), ''), current_setting('application_name'), current_user";
const named = Buffer.concat([parse("n", "SELECT 1"), sync]);
const bound = (name: string) => Buffer.concat([bind("", name, []), execute(""), sync]);

describe.each([
  ["Npgsql", "DISCARD ALL"],
  ["asyncpg", `${unlock};\nCLOSE ALL;\nUNLISTEN *;\nRESET ALL;`],
  [
    "Npgsql with prepared statements",
    `SET SESSION AUTHORIZATION DEFAULT;RESET ALL;CLOSE ALL;UNLISTEN *;${unlock};DISCARD SEQUENCES;DISCARD TEMP`,
  ],
])("the reset of %s", (_, reset) => {
  const thrice = [reset, reset, reset];

  test("reaches a server only once while the client has no session state", async () => {
    const text = `${reset} -- counted`;
    const requests = Array(20).fill(["SELECT 1", text]).flat();
    const responses = await responsesOf(pgpool.tcp, requests);
    const runs = server.log().split(`${text.split("\n").at(-1)}`).length - 1;
    expect(runs).toBeLessThan(10); // a reset also reaches it while pgpool examines the client's connection
    expect(responses).toEqual(await responsesOf(server, requests));
  });

  test.each([
    ["a setting", ["SET application_name = 'other'"], setting],
    ["the setting of a function", ["SELECT enter()"], setting],
    ["a role", ["SET ROLE other"], setting],
    ["a temporary table", ["CREATE TEMP TABLE mine ()"], "SELECT count(*) FROM mine"],
    [
      "an advisory lock",
      ["SELECT pg_advisory_lock(1)"],
      "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'",
    ],
    ["a cursor", ["DECLARE c CURSOR WITH HOLD FOR SELECT 1"], "FETCH 1 FROM c"],
    ["a PREPARE", ["PREPARE p AS SELECT 1"], "EXECUTE p"],
    ["a named statement", [named], bound("n")],
    ["the unnamed statement", [Buffer.concat([parse("", "SELECT 1"), sync])], bound("")],
    ["the number of a sequence", ["SELECT nextval('s') > 0"], "SELECT lastval() > 0"],
    ["a transaction", ["BEGIN"], "COMMIT"],
  ])("does the same as in PostgreSQL after %s", async (_, before, after) => {
    const requests = [...thrice, ...before, reset, after, ...thrice];
    expect(await responsesOf(pgpool.tcp, requests)).toEqual(await responsesOf(server, requests));
  });

  test("does the same for a user with a default role", async () => {
    const requests = [setting, ...thrice, setting, ...thrice, setting];
    expect(await responsesOf(pgpool.tcp, requests, "ann")).toEqual(
      await responsesOf(server, requests, "ann"),
    );
  });
});

test("a ROLLBACK before a reset has its warning, although the first one had none", async () => {
  const requests = ["SET client_min_messages = error", ...Array(4).fill("ROLLBACK; RESET ALL")];
  expect(await responsesOf(pgpool.tcp, requests)).toEqual(await responsesOf(server, requests));
});

test("a SHOW after a reset has the server's current value", async () => {
  await using own = new Scope();
  const changing = await Postgres.create(own);
  const config = { pool_mode: "transaction" };
  const pooler = await Pgpool.create(own, { backends: [changing], config });
  await pooler.untilServing();
  await RawClient.session(pooler.tcp, { user: "postgres", database: "test" }, async (client) => {
    const level = async (sql: string) => (await client.query(sql)).rows[0]?.[0];
    const show = "SHOW transaction_isolation";
    for (let i = 0; i < 3; i++) {
      await client.query("SELECT 1");
      expect(await level(`RESET ALL; ${show}`)).toBe("read committed");
    }
    await changing.sql("ALTER SYSTEM SET default_transaction_isolation = 'repeatable read'");
    await changing.reload();
    await eventually(async () => (await level(show)) === "repeatable read");
    expect(await level(`RESET ALL; ${show}`)).toBe("repeatable read");
  });
});
