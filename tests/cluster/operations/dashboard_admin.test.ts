/** Lock waits on a standby, attaching, blocks and other encodings, in a real browser. */
import { afterAll, beforeAll, expect } from "bun:test";
import { Browser } from "../harness/browser.ts";
import { encodedClient } from "../harness/encoded_client.ts";
import {
  eventually,
  freePort,
  ourBinary,
  Pgpool,
  Postgres,
  pcpAdmin,
  RawClient,
  Scope,
  serverPid,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { cString, frame } from "../harness/raw_peer.ts";

const test = await testNeeding("chromium");

const shared = new Scope();
let primary: Postgres;
let standby: Postgres;
let pgpool: Pgpool;
let port: number;
let opened: Browser | undefined;

beforeAll(async () => {
  port = await freePort();
  primary = await Postgres.create(shared);
  await primary.sql(
    "CREATE DATABASE latin ENCODING 'LATIN1' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0",
  );
  await primary.sql('CREATE TABLE U&"gr\\00F6\\00DFe" AS SELECT 1 AS i', "latin");
  standby = await primary.createStandby();
  pgpool = await Pgpool.create(shared, {
    program: ourBinary(),
    backends: [primary, standby],
    pcpUsers: [pcpAdmin],
    config: {
      ...{ http_port: port, track_statements: true, pool_mode: "transaction" },
      ...{ backend_weight0: 0, backend_flag1: "ALLOW_TO_FAILOVER", sr_check_user: superuser },
    },
  });
  await pgpool.untilServing();
}, 300_000);
afterAll(() => {
  opened?.close();
  return shared.close();
});

async function openDashboard() {
  opened ??= await Browser.open(shared, `http://admin:secret@localhost:${port}/`);
  const browser = opened;
  const find = (selector: string, text: string) =>
    `[...document.querySelectorAll(${JSON.stringify(selector)})].find((each) => each.textContent.includes(${JSON.stringify(text)}))`;
  const shows = (selector: string, text: string) =>
    browser.until(`${find(selector, text)} !== undefined`, 60_000);
  const click = async (selector: string, text: string) => {
    await shows(selector, text);
    await browser.value(
      `${find(selector, text)}.dispatchEvent(new MouseEvent("click", { bubbles: true }))`,
    );
  };
  return { browser, shows, click };
}

async function login(scope: Scope, database: string, client_encoding: string, target = pgpool.tcp) {
  const parameters = { client_encoding, application_name: "migration" };
  const client = await RawClient.login(target, { user: superuser, database, parameters }, 90_000);
  scope.defer(() => client.destroy());
  return client;
}

test("the statements of a LATIN1 client are readable, also in SHOW", async () => {
  await using scope = new Scope();
  const { shows } = await openDashboard();
  const latin = await login(scope, "latin", "LATIN1");
  const run = await encodedClient(latin, "LATIN1", "größe");
  await run('SELECT i FROM "#"');
  await shows("#statements td", 'SELECT i FROM "größe"');

  const unicode = await login(scope, "test", "UTF8");
  expect(JSON.stringify(await unicode.rows("SHOW pool_statements"))).toContain("größe");
  latin.send(frame("Q", cString("SHOW pool_statements")));
  const bytes = Buffer.concat((await latin.until("Z")).map(({ body }) => body));
  expect(bytes.toString("latin1")).toContain("größe");

  await run('BEGIN; UPDATE "#" SET i = 1');
  await shows("#sessions td", 'UPDATE "größe"');
  await run("COMMIT");
});

test("a read that waits on the standby leads to the session on the primary", async () => {
  await using scope = new Scope();
  const { shows } = await openDashboard();
  const reader = await login(scope, "latin", "UTF8");
  await reader.rows("TABLE größe");
  const head = await login(scope, "latin", "UTF8", { host: "127.0.0.1", port: primary.port });
  const pid = (await head.rows(`SELECT ${serverPid} AS pid`))[0]?.["pid"];
  await head.rows("BEGIN; LOCK größe; SELECT pg_switch_wal()");
  await eventually(() =>
    standby.value("SELECT 1 FROM pg_locks WHERE mode = 'AccessExclusiveLock'"),
  );
  const pending = reader.rows("TABLE größe");
  for (const text of ['public."größe"', `${pid}`, "migration", "node 0", "wait on node 1"])
    await shows("#locks", text);
  await pgpool.logged(new RegExp(`on node 1, .* process ${pid} .* on the primary, node 0`));
  await head.rows("COMMIT");
  await pending;
});

test("a block is marked, has an event, is shortened only on request and survives a restart", async () => {
  await using scope = new Scope();
  const { browser, shows, click } = await openDashboard();
  const run = async () => (await login(scope, "test", "UTF8")).rows("SELECT 1 AS harmful");
  const restart = async () => {
    await pgpool.kill();
    await pgpool.start();
    await pgpool.untilServing();
  };
  await run();
  await click("#statements td button", "harmful");
  await click("dialog button", "Block…");
  await browser.value(`document.querySelector("dialog select").value = ""`);
  await click("dialog .main", "Block");
  await shows("#statements td", "blocked SELECT $1 AS harmful");
  await shows("#events", "is blocked");
  await browser.press("Escape");

  await shows("#blocks td", "never");
  await click("#statements td button", "harmful");
  await click("dialog button", "Block…");
  await shows("dialog .warnings", "already blocked without a time limit");
  await browser.value(`document.querySelector("dialog select").value = "10min"`);
  await click("dialog .main", "Block");
  await shows("dialog [role=status]", "The block is unchanged");
  expect((await pgpool.pcp(["blocked_statements", "--json"])).stdout).toContain(
    '"expires_at":null',
  );
  await browser.click("dialog input[type=checkbox]");
  await click("dialog .main", "Block");
  await shows("#events", "is blocked until");
  await browser.press("Escape");

  await restart();
  await expect(run()).rejects.toThrow("blocked by an administrator");
  await shows("#events", "is still blocked");
  await click("#blocks button", "Unblock…");
  await click("dialog .main", "Unblock");
  await shows("#events", "is unblocked");
  await browser.press("Escape");
  await restart();
  await run();
});

test("attaching a stopped server is refused, unless it is forced or sent by PCP", async () => {
  const { browser, shows, click } = await openDashboard();
  const status = async () => (await pgpool.show("pool_nodes"))[1]?.["status"];
  const detach = async () => {
    expect(await pgpool.pcp(["detach_node", "1"])).toMatchObject({ code: 0, stderr: "" });
    await eventually(async () => (await status()) === "down");
  };
  const attach = async () => {
    await click("[data-key=node-1]", "down");
    await click("dialog[open] button", "Attach");
    await click("dialog .main", "Attach");
  };
  await detach();
  await standby.stop();
  await attach();
  await shows("dialog", "its server does not accept connections");
  await browser.press("Escape");
  expect(await status()).toBe("down");

  await standby.start();
  await attach();
  await eventually(async () => (await status()) !== "down");

  await detach();
  await standby.stop();
  const forced = await fetch(`http://localhost:${port}/api/attach_node`, {
    method: "POST",
    headers: { authorization: `Basic ${btoa("admin:secret")}`, "content-type": "application/json" },
    body: JSON.stringify({ node_id: 1, force: true }),
  });
  expect(forced.status).toBe(200);
  await pgpool.pcp(["detach_node", "1"]);
  expect((await pgpool.pcp(["attach_node", "1"])).stderr).toContain("the command was accepted");
});

test("an action is refused if the node's address changes while its dialog is open", async () => {
  const { browser, shows, click } = await openDashboard();
  await browser.press("Escape");
  await pgpool.pcp(["detach_node", "1"]);
  await click("[data-key=node-1]", "down");
  await click("dialog[open] button", "Recover");
  await shows("dialog dd", `:${standby.port}`);
  const otherPort = await freePort();
  pgpool.reload({ backend_port1: otherPort });
  await shows("[data-key=node-1]", `:${otherPort}`);
  await click("dialog .main", "Recover");
  await shows("dialog [role=status]", "the address of node 1 has changed");
  expect(pgpool.log()).not.toContain("starting recovering");
});
