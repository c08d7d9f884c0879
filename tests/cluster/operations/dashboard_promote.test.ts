/** Promote in a `pgpool setup` cluster, in a real browser. The tests share the cluster, in order. */
import { afterAll, beforeAll, expect } from "bun:test";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { Browser } from "../harness/browser.ts";
import {
  eventually,
  freePort,
  freePorts,
  runCommand,
  Scope,
  testNeeding,
} from "../harness/harness.ts";
import { rows, setup, workDir } from "../harness/setup_fixture.ts";

const test = await testNeeding("dist/pgpool", "postgres (system)", "psql", "chromium");

const scope = new Scope();
let dir: string;
let port: number;
let opened: Browser | undefined;

const httpPort = () => port + 5;
const credentials = () => `${scope.owner.name}:${scope.owner.name}`;
const onNode = (id: number, sql: string) => rows(scope, port + 2 + id, sql);
const untilRowCount = (id: number, sql: string, count: number) =>
  eventually(
    () => onNode(id, sql),
    ({ length }) => length === count,
  );
const countOrders = async () =>
  (await rows(scope, port, "/*NO LOAD BALANCE*/ SELECT count(*) FROM orders"))[0]?.["count"];

beforeAll(async () => {
  dir = workDir(scope);
  port = await freePorts(6);
  scope.defer(async () => void (await runCommand(["sh", join(dir, "shutdownall")])));
  const args = ["-n", "3", "-p", `${port}`, `--http-port=${httpPort()}`, "--no-stop"];
  expect(await setup(dir, args)).toMatchObject({ code: 0 });
  // Rebuilding the followers takes a minute, and these tests do not need them.
  writeFileSync(join(dir, "etc/follow_primary.sh"), "#!/bin/sh\n");
}, 300_000);
afterAll(() => {
  opened?.close();
  return scope.close();
}, 120_000);

async function openDashboard(): Promise<Browser> {
  opened ??= await Browser.open(scope, `http://${credentials()}@localhost:${httpPort()}/`);
  return opened;
}

async function openPromote(browser: Browser, id: number): Promise<void> {
  await browser.click(`[data-key=node-${id}]`);
  await browser.click("dialog button", "Promote…");
}

async function post(action: string, node_id: number): Promise<void> {
  const response = await fetch(`http://localhost:${httpPort()}/api/${action}`, {
    method: "POST",
    headers: { authorization: `Basic ${btoa(credentials())}`, "content-type": "application/json" },
    body: JSON.stringify({ node_id }),
  });
  expect(await response.json()).toMatchObject({ successful: true });
}

const isDisabled = `document.querySelector("dialog .main").disabled`;

async function confirmForced(browser: Browser, id: number): Promise<void> {
  expect(await browser.value(isDisabled)).toBe(true);
  await browser.click("dialog .acknowledgment input");
  await browser.click("dialog .main:enabled");
  await browser.untilText("dialog [role=status]", "Done.", 60_000);
  await browser.click("dialog button", "Close");
  await browser.untilText("#summary", `primary: node ${id}`);
}

test("a lagging standby is refused with its lag, and promoted only in a second step", async () => {
  const browser = await openDashboard();
  await rows(scope, port, "CREATE TABLE orders (id int)");
  await untilRowCount(2, "SELECT 1 FROM pg_tables WHERE tablename = 'orders'", 1);
  await onNode(2, `ALTER SYSTEM SET primary_conninfo = 'host=127.0.0.1 port=${await freePort()}'`);
  await onNode(2, "SELECT pg_reload_conf()");
  await untilRowCount(2, "SELECT 1 FROM pg_stat_wal_receiver WHERE status = 'streaming'", 0);
  await rows(scope, port, "INSERT INTO orders SELECT generate_series(1, 1000)");

  const lag = /node 2 is [\d.]+ \w+ behind/;
  await openPromote(browser, 2);
  await browser.untilText("dialog .alert", "cannot switch over to node 2");
  expect(await browser.text("dialog .alert")).toMatch(lag);
  expect(await browser.value(isDisabled)).toBe(true);

  await browser.click("dialog button", "Force…");
  expect(await browser.text("dialog .warnings")).toMatch(lag);
  expect(await countOrders()).toBe("1000");
  await confirmForced(browser, 2);
  expect(await countOrders()).toBe("0");
}, 180_000);

test("without a primary, Promote runs failover_command", async () => {
  const browser = await openDashboard();
  const summary = `document.querySelector("#summary").textContent`;
  // Without follow_primary.sh, the old primary is still running too.
  for (const id of [0, 2]) {
    const pidFile = join(dir, `data${id}/postmaster.pid`);
    process.kill(Number.parseInt(readFileSync(pidFile, "utf8"), 10), "SIGQUIT");
    await eventually(() => !existsSync(pidFile));
  }
  await post("detach_node", 2);
  await post("attach_node", 1);
  await browser.until(`/1 of 3 servers up.*no primary/.test(${summary})`);

  await openPromote(browser, 1);
  await confirmForced(browser, 1);
  await rows(scope, port, "INSERT INTO orders VALUES (1)");
}, 180_000);
