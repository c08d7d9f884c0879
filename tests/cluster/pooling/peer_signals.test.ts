/** pg_cancel_backend() and pg_terminate_backend() reach the clients of peers. */
import { afterAll, afterEach, beforeAll, expect, test } from "bun:test";
import { encodeForwarded } from "../../../core/wire/peer_keys.ts";
import { encodePeerMessage } from "../../../core/wire/peer_signals.ts";
import { roleDigest, serverDigest } from "../../../proxy/client/signals/other_engines.ts";
import {
  cString,
  eventually,
  frame,
  freePort,
  gatherResult,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
} from "../harness/harness.ts";
import { cancelRequest } from "../harness/raw_peer.ts";

const scope = new Scope();
const pgpools: Pgpool[] = [];
const clients: RawClient[] = [];
const longName = "a".repeat(70);
let primary: Postgres;

beforeAll(async () => {
  primary = await Postgres.create(scope);
  for (const role of ["app", "other", "zoë", longName, "renamed"])
    await primary.sql(`CREATE ROLE "${role}" LOGIN`);
  const ports = [await freePort(), await freePort(), await freePort()];
  const pools = [
    ...["[databases]", "alias = dbname=test", "forced = dbname=test user=app", "* =", "[peers]"],
    ...ports.map((port, at) => `${at + 1} = host=127.0.0.1 port=${port}`),
  ];
  for (const [at, port] of ports.slice(0, 2).entries()) {
    const config = {
      pool_mode: "transaction",
      peer_id: at + 1,
      workers: at + 1,
      pools_file: "pools.ini",
    };
    const pgpool = await Pgpool.create(scope, {
      backends: [primary],
      ports: { port, pcpPort: await freePort() },
      config,
      hba: ["host all all all trust"],
      files: { "pools.ini": pools.join("\n") },
    });
    pgpools.push(pgpool);
  }
}, 300_000);
afterEach(() => {
  for (const client of clients.splice(0)) client.destroy();
});
afterAll(() => scope.close());

async function connect(at: number, user: string, database = "test") {
  const client = await RawClient.connect((pgpools[at] as Pgpool).tcp);
  clients.push(client);
  const { key, error } = await client.login({ user, database });
  expect(error).toBeUndefined();
  return Object.assign(client, { pid: key?.pid ?? 0 });
}

async function startSleep(client: RawClient) {
  client.send(frame("Q", cString("SELECT pg_sleep(600)")));
  await eventually(
    () => primary.sql("SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'"),
    (rows) => rows.length === 1,
  );
}

async function expectCanceled(target: RawClient & { pid: number }, caller: RawClient) {
  await startSleep(target);
  expect((await caller.extended("SELECT pg_cancel_backend($1)", [target.pid])).rows).toEqual([
    ["t"],
  ]);
  expect(gatherResult(await target.until("Z")).errors).toMatchObject([{ C: "57014" }]);
}

test.each([
  ["app", "test", "app"],
  ["app", "alias", "app"],
  ["other", "forced", "app"],
  ["zoë", "test", "zoë"],
  [longName, "test", longName],
])("%s in %s is canceled through either peer by %s", async (user, database, role) => {
  // Successive clients go to different workers.
  for (const at of [0, 0, 1, 1])
    await expectCanceled(await connect(at, user, database), await connect(1 - at, role));
});

test("the role need not have the login's name", async () => {
  const target = await connect(0, "renamed");
  await target.rows("BEGIN; SELECT 1");
  await primary.sql("ALTER ROLE renamed RENAME TO current");
  await expectCanceled(target, await connect(1, "current"));
});

test("termination through a peer needs PostgreSQL's privileges", async () => {
  const [target, caller] = [await connect(1, "other", "forced"), await connect(0, "postgres")];
  const sql = `SELECT pg_terminate_backend(${target.pid})`;
  await caller.rows("SET ROLE other");
  expect((await caller.query(sql)).errors).toMatchObject([{ C: "42501" }]);
  await caller.rows("SET ROLE app");
  expect((await caller.query(sql)).rows).toEqual([["t"]]);
  expect(gatherResult(await target.closed()).errors).toMatchObject([{ C: "57P01" }]);
  expect((await caller.query(sql)).rows).toEqual([["f"]]);
});

test("each call for a stopped peer's client tries that peer, and gives false", async () => {
  const caller = await connect(0, "app");
  for (let i = 0; i < 2; i++)
    expect((await caller.query("SELECT pg_cancel_backend(1187500001)")).rows).toEqual([["f"]]);
  const failure = /could not send a request for client 1187500001 to peer 3/g;
  await eventually(() => pgpools[0]?.log().match(failure)?.length === 2);
});

test.each([2, 3, 9])("a request that peer %d has not sent is ignored", async (from) => {
  const [pgpool] = pgpools as [Pgpool];
  const target = await connect(0, "app");
  const role = roleDigest(Number(await primary.value("SELECT 'app'::regrole::oid")));
  const message = {
    kind: "pg_terminate_backend",
    from,
    nonce: "",
    server: serverDigest(undefined),
    role,
  } as const;
  const sender = await RawClient.connect(pgpool.tcp);
  clients.push(sender);
  sender.send(cancelRequest(target.pid, Buffer.from(encodeForwarded(encodePeerMessage(message)))));
  await pgpool.logged(new RegExp(`client ${target.pid} that peer ${from} did not confirm`));
  await target.rows("SELECT 1");
});
