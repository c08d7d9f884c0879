/** The API of the built binary, and the dashboard in a real browser. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import { Browser } from "../harness/browser.ts";
import {
  type Cluster,
  freePort,
  ourBinary,
  pcpAdmin,
  RawClient,
  Scope,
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
        health_check_period: 1,
        health_check_user: superuser,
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

  browserTest("shows a failed server and detaches another on request", async () => {
    const client = await RawClient.login(cluster.pgpool.tcp, {
      user: superuser,
      database: "test",
      parameters: { application_name: "<b>shop</b>" },
    });
    await client.rows("SELECT '<img src=x onerror=alert(1)>'");
    const browser = await Browser.open(scope, `http://admin:secret@localhost:${port}/`);
    await browser.until(`${node(2)}?.textContent.includes("up")`);
    // What users write is text.
    await browser.until(`document.querySelector("#sessions").textContent.includes("<img src=x")`);
    expect(await browser.text("#sessions")).toContain("<b>shop</b>");
    expect(await browser.value(`document.querySelectorAll("#sessions b, img").length`)).toBe(0);

    await cluster.standbys[1]?.stop("immediate");
    await browser.until(`${node(2)}.textContent.includes("down")`);
    expect(await browser.text("#events")).toContain("node 2");

    // By the keyboard alone, with a question before it happens.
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
    browser.close();
    await client.terminate();
  });
});
