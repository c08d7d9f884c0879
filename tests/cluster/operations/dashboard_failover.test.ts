/** The dashboard's verdict and node actions, in a real browser. The tests share one cluster, in order. */
import { afterAll, beforeAll, expect } from "bun:test";
import { rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { Browser } from "../harness/browser.ts";
import { healthCheckConfig } from "../harness/failover_fixture.ts";
import {
  eventually,
  freePort,
  type Pgpool,
  type Postgres,
  pcpAdmin,
  runCommand,
  Scope,
  startCluster,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const browserTest = await testNeeding("chromium");

const scope = new Scope();
let pgpool: Pgpool;
let [first, second, third] = [] as unknown as [Postgres, Postgres, Postgres];
let port: number;

beforeAll(async () => {
  port = await freePort();
  const cluster = await startCluster(scope, {
    standbys: 2,
    postgres: {
      hba: [
        "local all all trust",
        "local replication all trust",
        "host all all 127.0.0.1/32 trust",
        "host replication all 127.0.0.1/32 trust",
      ],
    },
    pgpool: {
      pcpUsers: [pcpAdmin],
      config: {
        ...healthCheckConfig(3),
        num_init_children: 8,
        http_port: port,
        // Built-in promotion would repair primary_conninfo.
        failover_command: "true",
        search_primary_node_timeout: 3,
        recovery_user: superuser,
        recovery_1st_stage_command: "copy",
        ...Object.fromEntries([0, 1, 2].map((id) => [`backend_data_directory${id}`, scope.dir])),
      },
    },
  });
  pgpool = cluster.pgpool;
  [first, second, third] = cluster.nodes as [Postgres, Postgres, Postgres];
}, 300_000);

let opened: Browser | undefined;
async function openDashboard(): Promise<Browser> {
  opened ??= await Browser.open(scope, `http://admin:secret@localhost:${port}/`);
  return opened;
}
afterAll(async () => {
  opened?.close();
  await scope.close();
});

const node = (id: number) => `[data-key=node-${id}]`;

/** Waits for the header's verdict, and checks that `doctor` agrees. */
async function expectVerdict(browser: Browser, tone: "good" | "warn" | "bad", finding = "") {
  await browser.until(`document.querySelector("#summary > :first-child.${tone}") !== null`);
  await browser.untilText("#findings", finding);
  const { code, stdout } = await runCommand([
    pgpool.program.path,
    "doctor",
    "-f",
    pgpool.configPath,
  ]);
  expect(stdout).toContain(finding);
  expect({ code, stdout }).toMatchObject({ code: tone === "good" ? 0 : 1 });
}

async function openAction(browser: Browser, id: number, verb: string): Promise<void> {
  await browser.click(node(id));
  await browser.click("dialog button", `${verb}…`);
  await browser.untilText("dialog h2", `${verb} node ${id}?`);
}

async function confirm(browser: Browser): Promise<void> {
  await browser.click("dialog .main:enabled");
  await browser.untilText("dialog", "Done.", 60_000);
  await browser.click("dialog button", "Close");
}

browserTest(
  "a standby that does not stream is reported in the header, its node and an event",
  async () => {
    const browser = await openDashboard();
    const finding = "is a standby that is not streaming WAL";
    await browser.untilText("#summary", "3 servers up");
    await third.sql(
      `ALTER SYSTEM SET primary_conninfo = 'host=127.0.0.1 port=${await freePort()}'`,
    );
    await third.reload();
    await expectVerdict(browser, "warn", finding);
    await browser.untilText(`${node(2)}.warn`, "not streaming");
    await browser.untilText("#events", `node 2 (127.0.0.1:${third.port}) ${finding}`);

    await browser.look(360, 740, "dark");
    await browser.until("document.documentElement.scrollWidth === 360");
    expect(await browser.value(`document.querySelector("header").innerText`)).toContain(
      `primary: node 0 (127.0.0.1:${first.port})`,
    );
    await browser.look(1280, 800, "light");

    await third.sql("ALTER SYSTEM RESET primary_conninfo");
    await third.reload();
    await expectVerdict(browser, "good");
    await browser.untilText("#events li", "is healthy again");
  },
);

browserTest("paused replay is a warning", async () => {
  const browser = await openDashboard();
  await third.sql("SELECT pg_wal_replay_pause()");
  await expectVerdict(browser, "warn", "WAL replay is paused on node 2");
  await browser.untilText(`${node(2)}.warn`, "replay paused");
  await third.sql("SELECT pg_wal_replay_resume()");
});

browserTest("detaching a standby is not a failover", async () => {
  const browser = await openDashboard();
  await openAction(browser, 2, "Detach");
  expect(await browser.text("dialog")).not.toContain("failover");
  await confirm(browser);
  await expectVerdict(browser, "good", "was detached by an operator");
  // A marker is drawn only once the plots extend to its event.
  await browser.until(`Promise.all(["overview", "history"].map(
    async (name) => (await fetch(location.origin + "/api/" + name)).json(),
  )).then(([{ events }, { samples }]) => samples.at(-1).at > events.at(-1).at)`);
  await browser.untilReplaced(node(2));
  await browser.untilReplaced(node(2));
  expect(await browser.value(`document.querySelector("#plots .failover")`)).toBeNull();
});

const writeScript = (name: string, text = "") =>
  writeFileSync(join(first.dataDir, name), `#!/bin/sh\n${text}\n`, { mode: 0o755 });

async function reloadPage(browser: Browser): Promise<void> {
  await browser.value("void (window.isOld = true)");
  await browser.send("Page.reload");
  await browser.until("window.isOld === undefined && document.readyState === 'complete'");
}

browserTest("a recovery that PCP started is shown, and so is its failure", async () => {
  const browser = await openDashboard();
  await third.stop();
  const marker = join(first.dataDir, "copying");
  writeFileSync(marker, "");
  writeScript("copy", `while [ -e ${marker} ]; do sleep 0.1; done; exit 1`);
  const pending = pgpool.pcp(["recovery_node", "2"]);
  await browser.untilText("#summary", "recovering node 2: copying the data");
  await reloadPage(browser);
  await browser.untilText("#summary", "recovering node 2: copying the data");
  await browser.untilText(node(2), "recovering");
  await browser.click(node(2));
  expect(await browser.text("dialog .bar")).toBe("Close");
  await browser.press("Escape");
  rmSync(marker);
  await pending;
  await browser.untilText("#events li", "recovery of node 2 failed");
  expect(await browser.text("#summary")).not.toContain("recovering");
});

browserTest("Recover shows its progress, offers no Cancel, and attaches the node", async () => {
  const browser = await openDashboard();
  // The data is intact, and the test starts the server.
  for (const name of ["copy", "pgpool_remote_start"]) writeScript(name);
  await openAction(browser, 2, "Recover");
  await browser.click("dialog .main");
  await browser.untilText("dialog", "waiting for the server to start");
  const text = await browser.value(`document.querySelector("dialog").innerText`);
  expect(text).toContain("Closing this dialog does not stop");
  expect(text).not.toContain("Cancel");
  await browser.click("dialog button", "Close");
  await browser.until(`!document.querySelector("dialog").open`);
  await browser.untilText("#summary", "recovering node 2: waiting for the server to start");
  await third.start();
  await browser.untilText("#summary .good", "3 servers up");
});

const builtIn = { failover_method: "promote", failover_command: "", auto_promote: false };

browserTest("Promote switches over, and empties unlogged tables only by force", async () => {
  const browser = await openDashboard();
  pgpool.reload(builtIn);
  await eventually(
    () => pgpool.pcp(["promote_node", "-s", "--dry-run", "1"]),
    ({ code, stdout, stderr }) => code === 0 && !`${stdout}${stderr}`.includes("were not checked"),
    { deadlineMs: 30_000, what: "a dry run of the built-in switchover" },
  );
  await reloadPage(browser); // the dialog uses the overview that the page has when it opens
  await first.sql("CREATE UNLOGGED TABLE cart AS SELECT 1");
  await openAction(browser, 1, "Promote");
  await browser.click("dialog .main:enabled");
  await browser.untilText("dialog .alert", "SET LOGGED");
  await browser.click("dialog button", "Force…");
  expect(await browser.text("dialog .acknowledgment")).toContain("loss of unlogged data");
  await browser.click("dialog .acknowledgment input");
  await confirm(browser);
  await browser.untilText("#summary", "primary: node 1");
  expect(await second.isInRecovery()).toBe(false);
  await browser.until(`document.querySelector("#plots .failover") !== null`);
});

browserTest("detaching the primary warns of a failover, and Promote ends the outage", async () => {
  const browser = await openDashboard();
  await third.catchUpWith(second);
  await openAction(browser, 1, "Detach");
  expect(await browser.text("dialog .warnings")).toContain("starts a failover");
  await confirm(browser);
  await second.stop();
  await browser.untilText("#summary", "no primary");
  await expectVerdict(browser, "bad");
  await browser.untilText("#findings", "no backend that accepts writes");
  await browser.untilText("#findings", "no standby is promoted: ");

  await browser.until(`!document.querySelector("#summary").textContent.includes("in progress")`);
  await openAction(browser, 2, "Promote");
  expect(await browser.text("dialog .warnings")).toContain("are lost");
  expect(await browser.text("dialog")).toContain("no standby is promoted: ");
  await browser.click("dialog .acknowledgment input");
  await confirm(browser);
  await browser.untilText("#summary", "primary: node 2");
  expect(await third.isInRecovery()).toBe(false);
  expect(await browser.text("#findings")).not.toContain("no standby is promoted: ");
});

browserTest(
  "a failed node that accepts writes is a split brain, also after a restart",
  async () => {
    const browser = await openDashboard();
    await first.stop();
    await browser.untilText("#findings", `node 0 (127.0.0.1:${first.port}) is detached in`);
    rmSync(join(first.dataDir, "standby.signal"), { force: true });
    await first.start();
    await expectVerdict(browser, "bad", "split brain");
    await browser.untilText(`${node(0)}.bad`, "second primary");

    // Built-in promotion would keep watching the node in order to reattach it.
    pgpool.reload({ failover_method: "command" });
    await pgpool.kill();
    await pgpool.start();
    await pgpool.untilServing();
    await reloadPage(browser);
    await expectVerdict(browser, "bad", "split brain");
    await browser.untilText(`${node(0)}.bad`, "second primary");
    await first.stop();
    await browser.until(`!document.querySelector("#findings").textContent.includes("split brain")`);
  },
);

browserTest("a check user who cannot log in from the start is an outage", async () => {
  const browser = await openDashboard();
  pgpool.reload({
    sr_check_user: "mistyped",
    failover_method: "command",
    search_primary_node_timeout: 0,
  });
  await pgpool.kill();
  await pgpool.start();
  await browser.untilText("#findings", "failed its last check: ");
  await expectVerdict(browser, "bad", 'role "mistyped" does not exist');
  await browser.untilText(node(2), "unknown");
});
