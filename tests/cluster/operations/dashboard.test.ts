/** The API of the built binary, and the dashboard in a real browser. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { historySchema } from "../../../pcp/http/schema.ts";
import { Browser } from "../harness/browser.ts";
import {
  type Cluster,
  eventually,
  freePort,
  ourBinary,
  pcpAdmin,
  RawClient,
  Scope,
  serverPid,
  startCluster,
  superuser,
  testNeeding,
} from "../harness/harness.ts";

const browserTest = await testNeeding("chromium");

let scope: Scope;
let cluster: Cluster;
let port: number;

beforeAll(async () => {
  scope = new Scope();
  port = await freePort();
  cluster = await startCluster(scope, {
    standbys: 2,
    pgpool: {
      program: ourBinary(),
      pcpUsers: [pcpAdmin],
      config: {
        num_init_children: 8,
        http_port: port,
        database_pool_mode_list: "postgres:transaction",
        default_pool_size: 1,
        health_check_period: 1,
        health_check_user: superuser,
        search_primary_node_timeout: 1,
        backend_flag0: "ALLOW_TO_FAILOVER",
        backend_flag1: "ALLOW_TO_FAILOVER",
        backend_flag2: "ALLOW_TO_FAILOVER",
      },
    },
  });
}, 300_000);
afterAll(() => scope.close());

const authorization = `Basic ${btoa("admin:secret")}`;
const json = { authorization, "content-type": "application/json" };

async function api(path: string, init: RequestInit = {}): Promise<readonly [number, unknown]> {
  const response = await fetch(`http://localhost:${port}/api${path}`, {
    headers: { authorization },
    ...init,
  });
  return [response.status, await response.json()];
}

const login = (database: string): Promise<RawClient> =>
  RawClient.login(cluster.pgpool.tcp, {
    user: superuser,
    database,
    parameters: { application_name: "<b>shop</b>" },
  });

describe("the API", () => {
  test("matches the output of the PCP tools", async () => {
    for (const name of ["node_info", "node_count", "pool_status"]) {
      const { stdout } = await cluster.pgpool.pcp([name, "--json"]);
      const [status, document] = await api(`/${name}`);
      const settled = (text: string) => text.replace(/"replication_delay":[^,]+/g, "");
      expect(status).toBe(200);
      expect(settled(JSON.stringify(document))).toEqual(settled(stdout.trim()));
    }
    const [, described] = await api("");
    expect(JSON.stringify(described)).toContain("/api/detach_node");
  });

  test("requires a password on localhost too, and rejects cross-origin requests", async () => {
    const post = async (headers: Record<string, string>, body = "{}") =>
      (
        await fetch(`http://localhost:${port}/api/reload_config`, {
          method: "POST",
          headers,
          body,
        })
      ).status;
    expect((await fetch(`http://localhost:${port}/api/node_info`)).status).toBe(401);
    expect(await post({ "content-type": "application/json" })).toBe(401);
    expect(await post({ authorization, "content-type": "text/plain" })).toBe(403);
    expect(await post({ ...json, "sec-fetch-site": "cross-site" })).toBe(403);
    expect(await post(json, "{")).toBe(409);
    expect(await post(json, '{"node":1}')).toBe(400);
    expect(await post(json)).toBe(200);
  });

  test("records a history while no dashboard is open", async () => {
    const client = await login("test");
    const samples = await eventually(
      async () => {
        await expect(client.rows("SELECT 1 / 0")).rejects.toThrow("division by zero");
        return historySchema.parse((await api("/history"))[1]).samples;
      },
      (all) => all.at(-1)?.connected === 1 && (all.at(-1)?.server_errors_per_second ?? 0) > 0,
      { deadlineMs: 30_000, what: "a sample with the client's queries" },
    );
    expect(samples.at(-1)?.p95_ms).toBeNumber();
    expect(samples.at(-1)?.queries_per_second).toBeGreaterThan(0);
    await client.terminate();
  });

  test("explains invalid requests", async () => {
    const [status, document] = await api("/detach_node", {
      method: "POST",
      headers: json,
      body: '{"node_id":"one"}',
    });
    expect(status).toBe(400);
    expect(JSON.stringify(document)).toContain("node_id");
    expect((await api("/nothing"))[0]).toBe(404);
  });
});

describe("the dashboard", () => {
  const node = (id: number) => `document.querySelector('[data-key=node-${id}]')`;

  const contains = (selector: string, text: string) =>
    `document.querySelector("${selector}")?.textContent.includes(${JSON.stringify(text)})`;
  const click = (selector: string) => `document.querySelector("${selector}").click()`;

  let opened: Browser | undefined;
  async function openDashboard(): Promise<Browser> {
    opened ??= await Browser.open(scope, `http://admin:secret@localhost:${port}/`);
    return opened;
  }
  afterAll(() => opened?.close());

  browserTest("draws the plots under the content security policy", async () => {
    const browser = await openDashboard();
    await browser.until(contains("#plots", "/s"));
    expect(await browser.value(`document.querySelectorAll("#plots canvas").length`)).toBe(4);
    expect(await browser.text("#cluster")).toContain(`localhost:${cluster.pgpool.port}`);
    expect(browser.complaints).toEqual([]);
  });

  browserTest("explains track_statements, then sorts and resets the statements", async () => {
    const browser = await openDashboard();
    await browser.until(contains("#statements", "track_statements = on"));
    cluster.pgpool.reload({ track_statements: true });
    await browser.until(`!${contains("#statements", "track_statements")}`);

    const client = await login("test");
    const markup = "<img src=x onerror=alert(1)>";
    for (let call = 0; call < 20; call++) await client.rows(`SELECT ${call} AS "${markup}"`);
    await expect(client.rows("SELECT 1 / 0 AS failing")).rejects.toThrow("division by zero");
    await browser.until(contains("#statements", "AS failing"));
    for (const [column, first] of [
      ["Errors", "AS failing"],
      ["Calls", `SELECT $1 AS "${markup}"`],
    ] as const) {
      await browser.value(click(`#statements [data-key=${column}]`));
      await browser.until(contains("#statements [aria-sort]", column));
      await browser.until(contains("#statements td", first));
    }

    await browser.value(click("#statements td button"));
    expect(await browser.text("dialog")).toContain(markup);
    expect(await browser.text("dialog")).toContain("auto_prepare is off");
    expect(await browser.value("document.images.length")).toBe(0);
    await browser.press("Escape");

    await browser.look(360, 740, "dark");
    await browser.until("document.documentElement.scrollWidth === 360");
    await browser.look(1280, 800, "light");

    await browser.value(click("#reset"));
    await browser.value(click("dialog .main"));
    await browser.until(contains("#statements", "No statements yet"));
    await browser.press("Escape");
    await client.terminate();
  });

  browserTest("shows a full pool, who pins it, and why a read used the primary", async () => {
    const browser = await openDashboard();
    const holder = await login("postgres");
    const waiter = await login("postgres");
    await holder.rows("CREATE TEMP TABLE cart (item int)");
    await holder.rows("SELECT * FROM cart");
    const queued = waiter.rows("CREATE TABLE orders (item int)");
    for (const text of [`${superuser}@postgres`, "full", "1 pinned", "1 waiting"]) {
      await browser.until(contains("#pools li", text));
    }
    await browser.until(contains("#sessions tbody tr", "pinned: temporary"));
    await browser.until(contains("#reads", "It reads a temporary table"));
    await holder.terminate();
    await queued;
    await waiter.terminate();
  });

  browserTest("Cancel abandons a pause that waits for a transaction", async () => {
    const browser = await openDashboard();
    const [holder, other] = [await login("postgres"), await login("test")];
    await holder.rows("BEGIN; SELECT txid_current()");
    await browser.click("#tools button", "Pause…");
    await browser.click("dialog .main");
    await browser.untilText("#summary", "paused: all");
    const queued = other.rows("SELECT 1 AS one");
    await browser.click("dialog button", "Cancel");
    await browser.untilText("#tools", "Pause…");
    expect(await queued).toEqual([{ one: "1" }]);
    await holder.rows("COMMIT");
    for (const client of [holder, other]) await client.terminate();
  });

  browserTest("a click works if it is released after a refresh", async () => {
    const browser = await openDashboard();
    await browser.click("#tools button", "Reload…", async () => {
      await browser.value("performance.clearResourceTimings()");
      // All requests of a refresh, and time to render.
      for (const name of ["overview", "history", "sessions"]) {
        await browser.until(`performance.getEntriesByType("resource").some(
          ({ name, responseEnd }) => name.includes("/api/${name}") && performance.now() > responseEnd + 200)`);
      }
    });
    await browser.untilText("dialog[open]", "Reload the configuration?");
    await browser.click("dialog button", "Cancel");
  });

  browserTest("sessions keep their order as their activity changes", async () => {
    const browser = await openDashboard();
    const clients = [await login("test"), await login("test")];
    for (const [at, client] of clients.entries())
      await client.rows(`SET application_name = job${at}`);
    const order = async () => String(await browser.text("#sessions")).match(/job\d(?=\d+ ·)/g);
    const before = await eventually(order, (names) => names?.length === 2, { deadlineMs: 20_000 });
    await clients[before?.[1] === "job1" ? 1 : 0]?.rows("BEGIN");
    await browser.untilText("#sessions", "Idle in transaction");
    expect(await order()).toEqual(before);
    for (const client of clients) await client.terminate();
  });

  for (const [mode, database] of [
    ["session", "test"],
    ["transaction", "postgres"],
  ] as const) {
    browserTest(`finds and terminates a blocker in ${mode} pooling`, async () => {
      const browser = await openDashboard();
      await cluster.primary.sql("CREATE TABLE stock (item int)", database);
      await cluster.primary.createRole(`${mode}_user`, "secret");
      await cluster.primary.sql("GRANT ALL ON stock TO PUBLIC", database);
      const blocker = await login(database);
      const name = `<i>${mode} job</i>`;
      await blocker.rows(`SET application_name = '${name}'`);
      await blocker.rows("BEGIN; INSERT INTO stock VALUES (1)");
      const [{ pid } = {}] = await blocker.rows(`SELECT ${serverPid} AS pid`);
      await blocker.rows("LOCK TABLE stock");
      const waiter = await RawClient.login(
        cluster.pgpool.tcp,
        { user: `${mode}_user`, database },
        90_000,
      );
      const pending = waiter.rows("INSERT INTO stock VALUES (2)");

      const search = async (text: string, expected: string) => {
        await browser.value(`{ const input = document.querySelector("#search");
          input.value = ${JSON.stringify(text)}; input.dispatchEvent(new Event("input")); }`);
        await browser.untilText("#sessions", expected);
      };
      for (const text of [String(pid), name]) {
        await search("nobody", "No matching sessions");
        await search(text, name);
      }
      await search("", `${mode}_user`);

      await browser.untilText("#locks", "Terminate…");
      await browser.click("#locks button", "Terminate…");
      expect(await browser.text("dialog h2")).toContain(name);
      expect(await browser.text("dialog")).toContain("LOCK TABLE stock");
      await browser.click("dialog .main");
      await pending;
      await browser.untilText("dialog", "Done.");
      await browser.click("dialog button", "Close");
      await browser.until(`document.querySelector("#locks-section").hidden`);
      blocker.destroy();
      await waiter.terminate();
    });
  }

  browserTest("Terminate does not hit a later client of the same slot", async () => {
    const browser = await openDashboard();
    const occupiedSlots = async (client: RawClient) =>
      (await client.rows("SHOW pool_processes"))
        .filter((row) => row["status"] === "Execute command")
        .map((row) => row["pool_pid"]);
    await browser.untilText("#sessions", "No clients");
    const first = await login("test");
    const slot = await occupiedSlots(first);
    await browser.click("#sessions button", "Terminate…");
    await first.terminate();
    await browser.untilText("#sessions", "No clients");
    const second = await login("test");
    expect(await occupiedSlots(second)).toEqual(slot);
    await browser.click("dialog .main");
    await browser.untilText("dialog [role=status]", "does not exist: It may have disconnected.");
    expect(await second.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
    await browser.click("dialog button", "Close");
    await second.terminate();
    expect(browser.complaints.splice(0).filter((text) => !text.includes("409"))).toEqual([]);
  });

  browserTest("shows a disabled database, and enables it", async () => {
    const browser = await openDashboard();
    expect(await cluster.pgpool.pcp(["disable", "test"])).toMatchObject({ code: 0, stderr: "" });
    await browser.untilText("#summary", "disabled: test");
    await browser.click("#tools button", "Enable test…");
    await browser.click("dialog .main");
    await browser.untilText("dialog", "Done.");
    await browser.until(`!${contains("#summary", "disabled")}`);
    await browser.click("dialog button", "Close");
    await (await login("test")).terminate();
  });

  browserTest("shows the dry run of a switchover before it can be confirmed", async () => {
    const browser = await openDashboard();
    const isDisabled = `document.querySelector("dialog .main").disabled`;
    const openDialog = async (expected: string) => {
      await browser.until(`${node(1)}?.textContent.includes("standby")`);
      await browser.value(`${node(1)}.focus()`);
      await browser.press("Enter");
      await browser.until(contains("dialog[open]", "Promote…"));
      await browser.value(click("dialog button:nth-child(2)"));
      await browser.until(contains("dialog", expected));
    };
    expect(browser.complaints).toEqual([]);
    await openDialog("a switchover needs failover_command");
    expect(await browser.value(isDisabled)).toBe(true);
    await browser.press("Escape");

    cluster.pgpool.reload({ failover_command: "true" });
    const dryRun = () => cluster.pgpool.pcp(["promote_node", "-s", "--dry-run", "1"]);
    await eventually(dryRun, ({ code }) => code === 0);
    await openDialog("Review the warnings");
    expect(await browser.text("dialog .warnings")).toContain("were not checked");
    expect(await browser.value(isDisabled)).toBe(false);
    await browser.press("Escape");
    cluster.pgpool.reload({ failover_command: "" });
    await eventually(dryRun, ({ code }) => code === 1);
    // The browser logs the HTTP status of the rejected request.
    expect(browser.complaints.splice(0).filter((text) => !text.includes("409"))).toEqual([]);
  });

  browserTest("shows a failed server and detaches another on request", async () => {
    const client = await login("test");
    await client.rows("SELECT '<img src=x onerror=alert(1)>'");
    const browser = await openDashboard();
    await browser.until(`${node(2)}?.textContent.includes("up")`);
    // User input is rendered as text, not HTML.
    await browser.until(`document.querySelector("#sessions").textContent.includes("<img src=x")`);
    expect(await browser.text("#sessions")).toContain("<b>shop</b>");
    expect(await browser.value(`document.querySelectorAll("#sessions b, img").length`)).toBe(0);

    await cluster.standbys[1]?.stop("immediate");
    await browser.until(`${node(2)}.textContent.includes("down")`);
    expect(await browser.text("#events")).toMatch(/node 2 \S+ is down, was \w+cause: \w/);

    // Keyboard only, with a confirmation dialog.
    await browser.value(`${node(1)}.focus()`);
    await browser.press("Enter");
    await browser.until(`document.querySelector("dialog").open`);
    const button = (word: string) =>
      `[...document.querySelectorAll("dialog button")].find((each) => each.textContent === "${word}")`;
    await browser.value(`${button("Detach…")}.focus()`);
    await browser.press("Enter");
    await browser.until(`document.querySelector("dialog h2").textContent === "Detach node 1?"`);
    expect(await browser.value("document.activeElement.textContent")).toBe("Cancel");
    await browser.press("Tab");
    await browser.press("Enter");
    await browser.until(`${node(1)}.textContent.includes("down")`);
    await browser.press("Escape");
    await browser.until(`!document.querySelector("dialog").open`);
    expect(browser.complaints).toEqual([]);
    await client.terminate();
  });

  browserTest("marks failovers and does not call a stopped primary a standby", async () => {
    const browser = await openDashboard();
    // For the next test.
    await browser.click("[data-key=node-0]");
    await browser.click("dialog button", "Detach…");
    await cluster.primary.stop("immediate");
    await browser.until(`${node(0)}?.textContent.includes("down")`);
    await browser.until(`document.querySelector("#plots .failover") !== null`);
    expect(await browser.text("[data-key=node-0]")).not.toContain("standby");
  });

  browserTest("refuses an action whose node has changed its role meanwhile", async () => {
    const browser = await openDashboard();
    await browser.click("dialog .main");
    await browser.untilText("dialog .alert", "the role of node 0 has changed from primary");
    await browser.press("Escape");
  });

  browserTest("does not offer Promote without a primary if nothing can promote", async () => {
    const browser = await openDashboard();
    await cluster.pgpool.pcp(["attach_node", "1"]);
    await browser.until(`!${node(1)}.textContent.includes("down")`);
    await browser.click("[data-key=node-1]");
    expect(await browser.text("dialog .bar")).toBe("Detach…Close");
    await browser.press("Escape");
  });

  browserTest("dims the figures and says why it cannot refresh them", async () => {
    const browser = await openDashboard();
    const isDimmed = `getComputedStyle(document.querySelector("main")).opacity < 1`;
    const pcpFile = join(cluster.pgpool.dir, "pcp.conf");
    writeFileSync(pcpFile, `admin:${"0".repeat(32)}\n`);
    await browser.untilText("#error", "the PCP user name or password was rejected");
    expect(await browser.value(isDimmed)).toBe(true);
    writeFileSync(pcpFile, `${pcpAdmin}\n`);
    await browser.until(`!(${isDimmed})`);

    await cluster.pgpool.stop();
    await browser.untilText("#error", "Cannot connect to pgpool");
    expect(await browser.value(isDimmed)).toBe(true);
  });
});
