/** A shared connection gets a client's settings in one write with its request, which runs only with these settings. */

import { describe, expect, test } from "bun:test";
import {
  cString,
  eventually,
  frame,
  gatherResult,
  RawClient,
  serverPid,
  type Target,
} from "../harness/harness.ts";
import { bind, execute, parse, sync } from "../harness/messages.ts";
import { login, oneConnection } from "../harness/one_connection.ts";
import { cancelRequest } from "../harness/raw_peer.ts";

const servers = oneConnection();
const query = (sql: string) => frame("Q", cString(sql));
const run = (sql: string) => Buffer.concat([parse("", sql), bind(""), execute()]);

/** Two clients whose settings were applied to the connection. The other client used it last. */
async function twoClients(target: Target, parameters: Record<string, string>) {
  const client = await RawClient.connect(target);
  const { key } = await client.login({ ...login, parameters });
  const cancel = async () => {
    const canceller = await RawClient.connect(target);
    if (key !== undefined) canceller.send(cancelRequest(key.pid, key.secret));
    await canceller.closed();
  };
  const others = { application_name: "other", TimeZone: "Europe/Rome" };
  const other = await RawClient.login(target, { ...login, parameters: others });
  for (const each of [client, other, client, other]) await each.rows("SELECT 1");
  const leave = async () => void (await Promise.all([client.terminate(), other.terminate()]));
  return { client, other, cancel, [Symbol.asyncDispose]: leave };
}

const shown = "SELECT current_setting('TimeZone'), current_setting('application_name'), 'é'";
const requests: Record<string, readonly Buffer[]> = {
  "a read": [query(shown)],
  "an error": [run("SELECT 1/0"), sync],
  "a rollback": ["BEGIN", "ROLLBACK"].map(query),
  "another isolation level": [query("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SELECT 1")],
  "a statement that cannot run in a block": [run("VACUUM pg_am"), sync],
  "the time of the transaction": [query("SELECT now() = statement_timestamp()")],
  "the other client's value": [query("SET TimeZone = 'Europe/Rome'")],
  "that value for a transaction": [
    query("BEGIN; SET LOCAL application_name = other"),
    query("END"),
  ],
  "a reset": [query("DISCARD ALL")],
  "a reset of one parameter": [run("RESET TimeZone"), sync],
  "new values": [query("SET application_name = third; SET DateStyle = SQL")],
  "a missing unnamed statement": [bind(""), execute(), sync],
  "a pipeline": [run(shown), sync, run("SELECT 1/0"), sync, run(shown), sync],
  "a long text": [query(`SELECT length('${"x".repeat(5_000_000)}')`)],
  "a long result": [query("SELECT repeat('x', 1000) FROM generate_series(1, 1000)")],
};

test.each(Object.keys(requests))("responses match PostgreSQL's: %s", async (name) => {
  const responsesFrom = async (target: Target) => {
    const parameters = { application_name: "mine", TimeZone: "CET", client_encoding: "LATIN1" };
    await using clients = await twoClients(target, parameters);
    const messages = [...(requests[name] ?? []), query(shown)];
    clients.client.send(...messages);
    const responses = [];
    for (const message of messages)
      if (/[QS]/.test(message.toString("latin1", 0, 1)))
        responses.push(...(await clients.client.until("Z")));
    for (const each of [clients.other, clients.client]) {
      each.send(query(shown));
      responses.push(...(await each.until("Z")));
    }
    return responses.map(({ type, body }) =>
      type === "E" ? type : type + body.toString("latin1"),
    );
  };
  expect(await responsesFrom(servers.pgpool.tcp)).toEqual(await responsesFrom(servers.primary));
});

const inserts: Record<string, (table: string) => readonly Buffer[]> = {
  simple: (table) => [1, 2].map((id) => query(`INSERT INTO ${table} VALUES (${id})`)),
  extended: (table) => [1, 2].flatMap((id) => [run(`INSERT INTO ${table} VALUES (${id})`), sync]),
  named: (table) =>
    [1, 2].flatMap((id) => [
      parse(`s${id}`, `INSERT INTO ${table} VALUES (${id})`),
      bind(`s${id}`),
      execute(),
      sync,
    ]),
};

async function createWriter(name: string) {
  await servers.primary.sql(`CREATE ROLE ${name};
    CREATE TABLE ${name} (id int, writer text DEFAULT current_user); GRANT ALL ON ${name} TO public`);
  return await twoClients(servers.pgpool.tcp, { options: `-c role=${name}` });
}

test.each(Object.keys(inserts))("nothing runs after a role that is rejected: %s", async (kind) => {
  const name = `dropped_${kind}`;
  await using clients = await createWriter(name);
  await servers.primary.sql(`DROP ROLE ${name}`);
  clients.client.send(...(inserts[kind]?.(name) ?? []));
  const received = (await clients.client.closed()).map(({ type, body }) => `${type}${body}`);
  expect(received).toEqual([
    expect.stringContaining("no longer accepts a setting of this session"),
  ]);
  expect(await clients.other.rows(`SELECT count(*), current_user FROM ${name}`)).toEqual([
    { count: "0", current_user: "postgres" },
  ]);
});

/** The server must reload an altered role, and waits for a lock until `during` finishes. */
function whileRoleWaits(
  name: string,
  send: () => void,
  during: (pid: number, waitsFor: (pattern: string) => Promise<number>) => unknown,
) {
  return RawClient.session(servers.primary, login, async (locker) => {
    await locker.rows(`ALTER ROLE ${name} CONNECTION LIMIT 5`);
    await locker.rows("BEGIN; LOCK pg_authid");
    send();
    const waitsFor = async (pattern: string) => {
      const waiting = `SELECT pid FROM pg_stat_clear_snapshot(), pg_stat_activity
        WHERE wait_event_type = 'Lock' AND query LIKE '${pattern}'`;
      return Number(await eventually(async () => (await locker.query(waiting)).rows[0]?.[0]));
    };
    await during(await waitsFor("SELECT pg_catalog.set_config(E''role''%"), waitsFor);
    await locker.rows("COMMIT");
  });
}

describe.each(Object.keys(inserts))("when a setting is cancelled: %s", (kind) => {
  test.each([
    ["all runs once", "operator", undefined, ["1", "2"]],
    ["the first request fails if its client has asked for that", "client", "57014", ["2"]],
  ])("%s", async (_, by, code, ids) => {
    const name = `${by}_${kind}`;
    await using clients = await createWriter(name);
    await whileRoleWaits(
      name,
      () => clients.client.send(...(inserts[kind]?.(name) ?? [])),
      (pid) => (by === "client" ? clients.cancel() : process.kill(pid, "SIGINT")),
    );
    for (const expected of [code, undefined])
      expect(gatherResult(await clients.client.until("Z")).errors[0]?.C).toBe(expected);
    expect(await clients.other.rows(`SELECT *, current_user FROM ${name}`)).toEqual(
      ids.map((id) => ({ id, writer: name, current_user: "postgres" })),
    );
  });
});

test("a cancel request that hits the settings does not separate a BEGIN from the writes after it", async () => {
  await using clients = await createWriter("undoer");
  const texts = ["BEGIN", "INSERT INTO undoer VALUES (1)", "ROLLBACK"];
  await whileRoleWaits("undoer", () => clients.client.send(...texts.map(query)), clients.cancel);
  for (const _ of texts) await clients.client.until("Z");
  expect(await clients.other.rows("SELECT * FROM undoer")).toEqual([]);
});

const appliedAlone = "%; SELECT pg_catalog.set_config(E''role''%";
const pipelines: Record<string, (insert: string) => readonly Buffer[]> = {
  query: (insert) => [query(insert)],
  syncs: (insert) => ["BEGIN", insert, "COMMIT"].flatMap((sql) => [run(sql), sync]),
};

describe.each(Object.keys(pipelines))("everything before a Terminate runs once: %s", (kind) => {
  test.each([
    ["the settings succeed after its client has left", "succeed"],
    ["they fail after that", "fail"],
    ["its client leaves while they are applied again", "repeat"],
  ])("%s", async (_, fate) => {
    const name = `leaver_${kind}_${fate}`;
    await using clients = await createWriter(name);
    const messages = pipelines[kind]?.(`INSERT INTO ${name} VALUES (1)`) ?? [];
    await whileRoleWaits(
      name,
      () => clients.client.send(...messages, frame("X")),
      async (pid, waitsFor) => {
        if (fate === "repeat") {
          process.kill(pid, "SIGINT");
          await waitsFor(appliedAlone);
        }
        clients.client.destroy();
        await eventually(async () => (await clients.other.rows("SHOW pool_clients")).length === 1);
        if (fate !== "fail") return;
        process.kill(pid, "SIGINT");
        await waitsFor(appliedAlone);
      },
    );
    await eventually(() => servers.primary.value(`SELECT max(writer) FROM ${name}`));
    expect(await clients.other.rows(`SELECT writer, current_user FROM ${name}`)).toEqual([
      { writer: name, current_user: "postgres" },
    ]);
  });
});

test("a statement before a Terminate counts toward the pool until it ends", async () => {
  await using clients = await createWriter("waiter");
  await RawClient.session(servers.primary, login, async (locker) => {
    await locker.rows("BEGIN; LOCK waiter");
    clients.client.send(query("INSERT INTO waiter VALUES (1)"), frame("X"));
    await eventually(() =>
      servers.primary.value("SELECT max(pid) FROM pg_locks WHERE NOT granted"),
    );
    clients.client.destroy();
    await eventually(async () => (await clients.other.rows("SHOW pool_clients")).length === 1);
    const pools = await clients.other.rows("SHOW pool_server_pools");
    expect(pools.filter(({ in_use }) => in_use === "1")).not.toEqual([]);
  });
  expect(await clients.other.rows("SELECT current_user")).toEqual([{ current_user: "postgres" }]);
  expect(await eventually(() => servers.primary.value("SELECT max(id) FROM waiter"))).toBe("1");
});

describe("another client's statement_timeout of 1 ms terminates no session or connection", () => {
  const pidOf = (client: RawClient) => client.rows(`SELECT ${serverPid}`);

  test("when the server takes longer than that to read the settings", async () => {
    await using clients = await twoClients(servers.pgpool.tcp, {});
    // Not a custom setting, which can cost the connection until the earlier tests' DDL is scanned.
    await clients.client.rows("SELECT set_config('search_path', repeat('x', 2000000), false) = ''");
    const pid = await pidOf(clients.client);
    await clients.other.rows("SET statement_timeout = 1");
    expect(await pidOf(clients.client)).toEqual(pid);
  });

  test("when a login checks whether its role has changed", async () => {
    await using clients = await twoClients(servers.pgpool.tcp, {});
    const pid = await pidOf(clients.client);
    await clients.other.rows("SET statement_timeout = 1");
    await RawClient.session(servers.primary, login, async (locker) => {
      await locker.rows("BEGIN; LOCK pg_db_role_setting");
      const entering = RawClient.session(servers.pgpool.tcp, login, pidOf);
      const waiting = `SELECT 1 FROM pg_locks WHERE clock_timestamp() - waitstart > '50 ms'`;
      await eventually(async () => (await locker.rows(waiting))[0]);
      await locker.rows("COMMIT");
      expect(await entering).toEqual(pid);
    });
  });
});

test("a new default of the server is reported once to each client", async () => {
  await using clients = await twoClients(servers.pgpool.tcp, { application_name: "mine" });
  await using alike = await twoClients(servers.pgpool.tcp, { application_name: "mine" });
  await servers.primary.sql("ALTER SYSTEM SET IntervalStyle = iso_8601");
  await servers.primary.sql("SELECT pg_reload_conf()");
  await eventually(
    () => servers.primary.value("SHOW IntervalStyle"),
    (style) => style === "iso_8601",
  );
  const reports = [];
  for (let round = 0; round < 4; round++) {
    for (const each of [
      clients.client,
      clients.other,
      clients.client,
      clients.other,
      alike.other,
      alike.client,
    ]) {
      each.send(query("SELECT 1"));
      reports.push(...(await each.until("Z")).filter(({ type }) => type === "S"));
    }
  }
  expect(reports.map(({ body }) => `${body}`)).toEqual(Array(4).fill("IntervalStyle\0iso_8601\0"));
});
