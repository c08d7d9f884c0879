/**
 * Failover voting with three nodes: one acts and all agree. A failure seen by only one node, or
 * without quorum, causes a quarantine.
 */
import { afterAll, beforeAll, expect } from "bun:test";
import { rmSync, writeFileSync } from "node:fs";
import { connect, createServer, type Server, type Socket } from "node:net";
import { join } from "node:path";
import { script, statuses } from "../harness/failover_fixture.ts";
import {
  eventually,
  freePort,
  Postgres,
  runCommand,
  Scope,
  serverCertificate,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { WatchdogCluster } from "../harness/watchdog_cluster.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");

/** One node's route to a server, which the test can cut. */
class BreakableLink {
  readonly port: number;
  readonly #to: number;
  readonly #sockets = new Set<Socket>();
  #server: Server | undefined;

  private constructor(port: number, to: number) {
    this.port = port;
    this.#to = to;
  }

  static async open(scope: Scope, to: number): Promise<BreakableLink> {
    const variant = new BreakableLink(await freePort(), to);
    await variant.open();
    scope.defer(() => variant.cut());
    return variant;
  }

  async open(): Promise<void> {
    const server = createServer((near) => {
      const far = connect(this.#to, "127.0.0.1");
      for (const socket of [near, far]) {
        this.#sockets.add(socket);
        socket.on("error", () => {}); // the other end hears of it by "close"
        socket.once("close", () => {
          this.#sockets.delete(socket);
          near.destroy();
          far.destroy();
        });
      }
      near.pipe(far).pipe(near);
    });
    this.#server = server;
    await new Promise<void>((resolve) => server.listen(this.port, "127.0.0.1", resolve));
  }

  cut(): void {
    this.#server?.close();
    for (const socket of this.#sockets) socket.destroy();
  }
}

let scope: Scope;
let cluster: WatchdogCluster;
let primary: Postgres;
let standby: Postgres;
let variant: BreakableLink;
let failover: ReturnType<typeof script>;
let failback: ReturnType<typeof script>;

beforeAll(async () => {
  scope = new Scope();
  const { cert, key } = await serverCertificate(scope);
  const settings = { ssl: "on", ssl_cert_file: cert, ssl_key_file: key };
  primary = await Postgres.create(scope, { settings });
  standby = await primary.createStandby(settings);
  variant = await BreakableLink.open(scope, standby.port);
  failover = script(scope, "failover");
  failback = script(scope, "failback");
  cluster = await WatchdogCluster.create(scope, {
    backends: [primary, standby],
    config: {
      backend_sslmode: "require", // must not apply to the life check
      wd_lifecheck_method: "query",
      wd_lifecheck_user: superuser,
      wd_interval: 2,
      wd_life_point: 4,
      trusted_servers: "one,two",
    },
    configOf: (id) => ({
      trusted_server_command: `test -e ${scope.dir}/reaches-%h-${id}`,
      failover_command: `${failover.path} node=${id} backend=%d`,
      failback_command: `${failback.path} node=${id} backend=%d`,
      ...(id === 2 ? { backend_port1: variant.port } : {}),
    }),
  });
  for (const id of [0, 1, 2]) writeFileSync(trusted(id), "");
  await cluster.withDiagnostics(() => cluster.start());
}, 300_000);
afterAll(() => scope.close());

const claim = (title: string, body: () => Promise<void>) =>
  pgTest(title, () => cluster.withDiagnostics(body), 150_000);

/** Node `id` reaches its trusted server `two`, while this file is there. */
const trusted = (id: number) => join(scope.dir, `reaches-two-${id}`);

const untilSeen = (id: number, wanted: string) =>
  eventually(
    () => statuses(cluster.pgpool(id)),
    (found) => found === wanted,
    { deadlineMs: 60_000, what: `node ${id} to see the backends ${wanted}` },
  );

claim("what one node alone cannot reach is left out by that one alone", async () => {
  await cluster.untilAgreed();
  variant.cut();
  await untilSeen(2, "up quarantine");
  expect(await statuses(cluster.pgpool(0))).toBe("up up");
  expect(await statuses(cluster.pgpool(1))).toBe("up up");
  const { stdout } = await cluster.pgpool(2).pcp(["node_info", "-n", "1"]);
  expect(stdout).toContain(" quarantine ");
  await variant.open();
  await untilSeen(2, "up up");
  expect(failover.calls()).toBe("");
});

claim("what most of them cannot reach is detached for all, once, by the leader", async () => {
  const { id: leader } = await cluster.untilAgreed();
  await standby.stop("immediate");
  for (const id of [0, 1, 2]) await untilSeen(id, "up down");
  expect(failover.calls()).toBe(`node=${leader} backend=1\n`);
});

claim(
  "an operator's command at any node runs on the leader, and is no failover for any node",
  async () => {
    const { id: leader } = await cluster.untilAgreed();
    const requested = (leader + 1) % 3;
    await standby.start();
    const order = (...words: string[]) => cluster.pgpool(requested).pcp(words);
    expect(await order("attach_node", "-n", "1")).toMatchObject({ code: 0, stderr: "" });
    for (const id of [0, 1, 2]) await untilSeen(id, "up up");
    expect(failback.calls()).toBe(`node=${leader} backend=1\n`);
    expect(await order("detach_node", "-n", "1")).toMatchObject({ code: 0, stderr: "" });
    for (const id of [0, 1, 2]) await untilSeen(id, "up down");
    for (const id of [0, 1, 2]) {
      const { summary } = JSON.parse((await cluster.pgpool(id).pcp(["status", "--json"])).stdout);
      const detach = summary.events.findLast(({ text }: { text: string }) =>
        text.includes(" is down"),
      );
      expect(detach).toMatchObject({ node_id: 1, failover: false });
    }
    expect(failover.calls()).toBe(`node=${leader} backend=1\n`.repeat(2));
    expect(await order("attach_node", "-n", "1")).toMatchObject({ code: 0, stderr: "" });
    for (const id of [0, 1, 2]) await untilSeen(id, "up up");
  },
);

claim("without a quorum nothing is detached; when there is one again, it is decided", async () => {
  const { id: leader } = await cluster.untilAgreed();
  const before = failover.calls();
  const others = [0, 1, 2].filter((id) => id !== leader);
  for (const id of others) await cluster.pgpool(id).kill();
  const seen = cluster.nodes.map(({ id }) => (id === leader ? "LEADER" : "LOST"));
  await cluster.node(leader).untilView(seen.join(" "));
  const { program, configPath } = cluster.pgpool(leader);
  const doctor = async () => (await runCommand([program.path, "doctor", "-f", configPath])).stdout;
  expect(await doctor()).toContain("has no quorum");
  await standby.stop("immediate");
  await untilSeen(leader, "up quarantine");
  expect(failover.calls()).toBe(before);
  await cluster.start(others);
  for (const id of [0, 1, 2]) await untilSeen(id, "up down");
  expect(await doctor()).not.toContain("has no quorum");

  expect(failover.calls()).toBe(`${before}node=${leader} backend=1\n`);
});

claim(
  "a node that answers no queries is lost, and one that reaches no trusted server leaves",
  async () => {
    const { id: leader } = await cluster.untilAgreed();
    const still = (leader + 1) % 3;
    for (const { pgpool } of cluster.nodes) await pgpool.logged(/lifecheck started/, 60_000);
    // It may have lost others before.
    const times = (words: RegExp) => cluster.pgpool(leader).log().match(words)?.length ?? 0;
    const signs = [/unable to connect to node/g, /REPORTED BY LIFECHECK/g];
    const before = signs.map(times);
    cluster.pgpool(still).signal("SIGSTOP");
    await eventually(
      () => signs.map(times),
      (now) => now.every((count, i) => count > (before[i] ?? 0)),
      { deadlineMs: 60_000, what: "the life check to report a node" },
    );
    cluster.pgpool(still).signal("SIGCONT");
    expect((await cluster.untilAgreed()).id).toBe(leader);
    rmSync(trusted(leader));
    const end = await eventually(() => cluster.pgpool(leader).end, Boolean, { deadlineMs: 30_000 });
    expect(end).toBe("exit 3");
    await cluster.untilAgreed([0, 1, 2].filter((id) => id !== leader));
  },
);
