/** Blocking a statement from each interface, in all workers and across an upgrade. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import { join } from "node:path";
import { fingerprintOf } from "../../../core/sql/syntax/fingerprint.ts";
import { Browser } from "../harness/browser.ts";
import {
  eventually,
  freePort,
  ourBinary,
  Pgpool,
  Postgres,
  pcpAdmin,
  RawClient,
  runCommand,
  Scope,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { cString, frame } from "../harness/raw_peer.ts";
import { start as startDaemon } from "../harness/upgrade_fixture.ts";

const browserTest = await testNeeding("chromium");
const SQL = "SELECT 1 AS probe";
const ID = fingerprintOf(SQL, true).id;

let shared: Scope;
let primary: Postgres;

beforeAll(async () => {
  shared = new Scope();
  primary = await Postgres.create(shared);
  await primary.createRole("monitor", "secret");
}, 300_000);
afterAll(() => shared.close());

async function connect(scope: Scope, pgpool: Pgpool, database = "test", user = superuser) {
  const client = await RawClient.login(pgpool.tcp, { user, database });
  scope.defer(() => client.destroy());
  return client;
}

const outcomes = (clients: readonly RawClient[]) =>
  Promise.all(clients.map(async (client) => (await client.query(SQL)).errors[0]?.C ?? "ok"));

async function expectAll(clients: readonly RawClient[], outcome: string) {
  expect(await outcomes(clients)).toEqual(clients.map(() => outcome));
}

async function start(scope: Scope, workers: number, config = {}) {
  const port = await freePort();
  const pgpool = await Pgpool.create(scope, {
    program: ourBinary(),
    backends: [primary],
    pcpUsers: [pcpAdmin],
    hba: ["local all all trust", "host all all 127.0.0.1/32 trust"],
    config: {
      ...{ workers, num_init_children: 24, http_port: port, track_statements: "on" },
      ...{ admin_users: superuser, stats_users: "monitor", ...config },
    },
  });
  await pgpool.untilServing();
  const clients: RawClient[] = [];
  for (let n = 0; n < 4; n++) clients.push(await connect(scope, pgpool));
  await expectAll(clients, "ok");
  return { pgpool, port, clients };
}

const SMALL_POOL = { pool_mode: "transaction", default_pool_size: 2, stall_reserve_size: 0 };

async function doctor({ dir }: Pgpool): Promise<string> {
  const args = ["doctor", "-f", join(dir, "pgpool.conf"), "-U", superuser, "-d", "test"];
  return (await runCommand([ourBinary()?.path ?? "", ...args])).stdout;
}

test("the console, PCP and HTTP block, list and unblock in all workers", async () => {
  await using scope = new Scope();
  const { pgpool, port, clients } = await start(scope, 2);
  const admin = await connect(scope, pgpool, "pgpool");
  const monitor = await connect(scope, pgpool, "pgpool", "monitor");
  const api = (path: string, body?: object, password = "secret") =>
    fetch(`http://127.0.0.1:${port}/api/${path}`, {
      headers: {
        authorization: `Basic ${btoa(`admin:${password}`)}`,
        "content-type": "application/json",
      },
      ...(body && { method: "POST", body: JSON.stringify(body) }),
    });
  const listed = { query_id: ID, query: "SELECT $1 AS probe" };

  await admin.rows(`BLOCK_STATEMENT ${ID}`);
  await expectAll(clients, "42501");
  expect(await monitor.rows("SHOW BLOCKED_STATEMENTS")).toMatchObject([
    { ...listed, expires_at: null },
  ]);
  for (const verb of ["BLOCK", "UNBLOCK"])
    await expect(monitor.rows(`${verb}_STATEMENT ${ID}`)).rejects.toThrow("admin access needed");
  await admin.rows("RELOAD");
  await admin.rows("RESET pool_statements");
  await expectAll(clients, "42501");
  await admin.rows(`UNBLOCK_STATEMENT ${ID}`);
  await expectAll(clients, "ok");
  await pgpool.logged(new RegExp(`statement ${ID} is blocked[^]*statement ${ID} is unblocked`));

  expect(await pgpool.pcp(["block_statement", ID, "--duration=1h"])).toMatchObject({ code: 0 });
  await expectAll(clients, "42501");
  expect((await pgpool.pcp(["blocked_statements"])).stdout).toMatch(/\| SELECT \$1 AS probe/);
  const { blocks } = JSON.parse((await pgpool.pcp(["blocked_statements", "--json"])).stdout);
  expect(blocks).toMatchObject([{ ...listed, expires_at: blocks[0].blocked_at + 3_600_000 }]);
  expect(await (await api("blocked_statements")).json()).toEqual({ blocks });
  expect(await pgpool.pcp(["unblock_statement", ID])).toMatchObject({ code: 0 });
  await expectAll(clients, "ok");
  expect(await pgpool.pcp(["unblock_statement", ID])).toMatchObject({
    code: 1,
    stderr: expect.stringContaining(`statement ${ID} is not blocked`),
  });

  expect((await api("block_statement", { query_id: ID }, "wrong")).status).toBe(401);
  expect((await api("block_statement", { query_id: "12" })).status).toBe(400);
  expect((await api("block_statement", { query_id: "0".repeat(16) })).status).toBe(409);
  expect((await api("block_statement", { query_id: ID })).status).toBe(200);
  await expectAll(clients, "42501");
  expect((await api("unblock_statement", { query_id: ID })).status).toBe(200);
  await expectAll(clients, "ok");

  // A forced block of ROLLBACK is accepted while its text is unknown, but has no effect.
  const rollback = `BLOCK_STATEMENT ${fingerprintOf("ROLLBACK", true).id} FORCE`;
  await admin.rows(rollback);
  for (const client of clients) await client.rows("ROLLBACK");
  await expect(admin.rows(rollback)).rejects.toThrow("cannot be blocked");

  await admin.rows(`BLOCK_STATEMENT ${ID}`);
  await expect(admin.rows(`BLOCK_STATEMENT ${ID} FOR 1s`)).rejects.toThrow("already blocked");
  const [, pids = ""] = await pgpool.logged(/workers serve clients: processes (.*)/);
  for (const pid of pids.split(", ")) process.kill(Number(pid), "SIGKILL");
  for (const index of [0, 1]) await pgpool.logged(new RegExp(`worker ${index} is process`));
  const later = [await connect(scope, pgpool), await connect(scope, pgpool)];
  await expectAll(later, "42501");
  expect(await pgpool.pcp(["block_statement", ID, "--duration=1h"])).toMatchObject({ code: 1 });
  expect(await pgpool.pcp(["block_statement", ID, "--duration=1h", "--shorten"])).toMatchObject({
    code: 0,
  });
  expect((await api("block_statement", { query_id: ID, duration: "1s" })).status).toBe(409);
  await api("block_statement", { query_id: ID, duration: "1s", shorten: true });
  await pgpool.logged(/its block has expired/);
  await eventually(
    () => outcomes(later),
    (found) => found.join() === "ok,ok",
  );
}, 60_000);

test.each([
  ["short", 1, "SELECT 'private', pg_sleep(600)"],
  ["long", 2, `SELECT '${"x".repeat(5000)}', pg_sleep(600) AS long`],
])(
  "a %s statement can be blocked before any call completes",
  async (_, workers, sql) => {
    await using scope = new Scope();
    const { pgpool, port, clients } = await start(scope, workers, SMALL_POOL);
    const { id, query } = fingerprintOf(sql, true);
    const admin = await connect(scope, pgpool, "pgpool");
    const late = await connect(scope, pgpool);
    for (const client of clients) client.send(frame("Q", cString(sql)));
    const holders = await eventually(
      () => admin.rows("SHOW pool_holders"),
      // Logins and catalog lookups held the pool first, and doctor requires a majority.
      ([top]) =>
        top?.["state"] === "active" && Number(top["seconds"]) >= 3 && Number(top["percent"]) > 50,
    );
    expect(holders[0]).toMatchObject({ state: "active", query, query_id: id });
    expect(await doctor(pgpool)).toContain(`pgpool pcp block_statement --duration 10min ${id}`);

    await admin.rows(`BLOCK_STATEMENT ${id}`);
    expect((await late.query(sql)).errors[0]?.C).toBe("42501");
    const metrics = await fetch(`http://127.0.0.1:${port}/metrics`);
    expect(await metrics.text()).toContain("\npgpool_blocked_statements 1\n");
  },
  60_000,
);

test("blocks apply to the clients of both processes of an upgrade", async () => {
  await using scope = new Scope();
  const { pgpool, upgrade } = await startDaemon(scope, [primary], {});
  const old = await connect(scope, pgpool);
  await pgpool.pcp(["block_statement", ID, "--force", "--duration=1h"]);
  const before = await pgpool.pcp(["blocked_statements", "--json"]);
  expect(await upgrade()).toMatchObject({ code: 0 });
  const clients = [old, await connect(scope, pgpool)];
  await expectAll(clients, "42501");
  expect((await pgpool.pcp(["blocked_statements", "--json"])).stdout).toBe(before.stdout);
  expect(await doctor(pgpool)).toContain(`statement ${ID} is blocked since`);
  await pgpool.pcp(["unblock_statement", ID]);
  await expectAll(clients, "ok");
  await pgpool.pcp(["block_statement", ID, "--force"]);
  await expectAll(clients, "42501");
}, 60_000);

browserTest(
  "the dashboard blocks and unblocks a statement, and blocks a pool holder",
  async () => {
    await using scope = new Scope();
    const { port, clients } = await start(scope, 1, SMALL_POOL);
    const browser = await Browser.open(scope, `http://admin:secret@127.0.0.1:${port}/`);
    const click = async (within: string, label: string) => {
      const button = `[...document.querySelectorAll("${within} button")].find((each) => each.textContent === "${label}")`;
      await browser.until(`${button} !== undefined`);
      await browser.value(`${button}.click()`);
    };
    const confirm = async (verb: string) => {
      await click("#dialog", verb);
      await browser.untilText("#dialog", "Done.");
      await click("#dialog", "Close");
    };
    await click("#statements", "SELECT $1 AS probe");
    expect(await browser.text("#dialog")).toContain(ID);
    await click("#dialog", "Block…");
    await confirm("Block");
    await expectAll(clients, "42501");
    await browser.until(`document.querySelector("#blocks").textContent.includes("${ID}")`);
    await click("#blocks", "Unblock…");
    await confirm("Unblock");
    await expectAll(clients, "ok");
    await browser.until(`document.querySelector("#blocks-section").hidden`);

    for (const client of clients) client.send(frame("Q", cString("SELECT pg_sleep(600)")));
    await click("#holders", "SELECT pg_sleep($1)");
    await click("#dialog", "Block…");
    await confirm("Block");
    await browser.until(`document.querySelector("#blocks").textContent.includes("pg_sleep")`);
  },
  60_000,
);
