/** RESET and DISCARD ALL return to a client's start-up parameters, which a shared connection was opened without. */
// No second run: a statement may have run with other settings than its client's.

import { expect, test } from "bun:test";
import { cString, frame, Pgpool, Postgres, RawClient, Scope, type Target } from "./harness.ts";
import { bind, execute, parse, sync } from "./messages.ts";

const login = { user: "postgres", database: "test" };

test("start-up parameters hold again right behind a RESET, in a pipeline, a transaction and on a kept connection", async () => {
  await using own = new Scope();
  const primary = await Postgres.create(own);
  await primary.sql("CREATE ROLE limited");
  const standby = await primary.createStandby();
  const pgpool = await Pgpool.create(own, {
    backends: [primary, standby].map(({ host, port }, id) => ({ host, port, weight: id })),
    config: { pool_mode: "transaction", default_pool_size: 1 },
  });
  await pgpool.untilServing();
  const parameters = {
    search_path: 'app, "Odd, ""name""", public',
    TimeZone: "Asia/Tokyo",
    "app.tenant": "it's 5",
    options: "-c role=limited",
  };
  const query = (sql: string) => frame("Q", cString(sql));
  const run = (sql: string) => Buffer.concat([parse("", sql), bind(""), execute()]);
  const names = ["search_path", "TimeZone", "app.tenant", "role"];
  const shown = `SELECT ${names.map((name) => `current_setting('${name}')`).join()}`;
  const looks = [query(shown), query(`/*NO LOAD BALANCE*/ ${shown}`)];
  const answersTo = async (target: Target, messages: readonly Buffer[]) => {
    const client = await RawClient.login(target, { ...login, parameters });
    client.send(...messages, ...looks, frame("X"));
    const answers = await client.closed();
    const lines = answers.map(({ type, body }) => (type === "E" ? type : `${type}${body}`));
    // The client is also told that it is a superuser between the RESET of its role and pgpool's SET.
    return lines.filter((line) => !line.startsWith("Sis_superuser"));
  };
  for (const messages of [
    [query("DISCARD ALL")],
    [run("DISCARD ALL"), sync],
    [run("DISCARD ALL"), run("SELECT 1/0"), sync],
    [query("SET TIME ZONE 'Europe/Rome'"), query("RESET ROLE"), run("RESET ALL"), sync],
    [query("SELECT pg_advisory_unlock_all(); CLOSE ALL; UNLISTEN *; RESET ALL")],
    [query("RESET ALL; SET search_path = other")],
    [query("SET SESSION AUTHORIZATION DEFAULT")],
    ["BEGIN", "RESET ALL", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"].map(query),
    ["SET search_path = a", "BEGIN", "SET LOCAL search_path TO DEFAULT", shown, "END"].map(query),
    ["SET search_path = a", "BEGIN", "RESET search_path", "ROLLBACK"].map(query),
    ["SET search_path = a", "BEGIN", "SELECT 1/0", "RESET ALL", "ROLLBACK"].map(query),
  ])
    expect(await answersTo(pgpool.tcp, messages)).toEqual(await answersTo(primary, messages));

  const keeper = await RawClient.login(pgpool.tcp, { ...login, parameters });
  await keeper.rows("LISTEN news");
  await keeper.rows("SELECT set_config('TimeZone', NULL, false)");
  const zone = await keeper.rows("/*NO LOAD BALANCE*/ SELECT current_setting('TimeZone') AS zone");
  expect(zone).toEqual([{ zone: "Asia/Tokyo" }]);
}, 120_000);
