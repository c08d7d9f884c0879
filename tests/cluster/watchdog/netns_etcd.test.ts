/**
 * Three hosts, each with pgpool and an etcd member. Under any member, host or link failure there is
 * at most one leader and one delegate IP holder, and each failover runs once.
 */
import { afterAll, beforeAll, expect } from "bun:test";
import { watchdogParams } from "../../../core/config/parameters/params_watchdog.ts";
import { addressed, EtcdMembers, manualOf, settingsIn } from "../harness/etcd.ts";
import { script, statuses } from "../harness/failover_fixture.ts";
import {
  eventually,
  missing,
  Postgres,
  RawClient,
  Scope,
  superuser,
  TestNetwork,
  testNeeding,
} from "../harness/harness.ts";
import { WatchdogCluster, type WatchdogNode } from "../harness/watchdog_cluster.ts";

const needed = ["dist/pgpool", "postgres", "network namespaces", "etcd"] as const;
const netTest = await testNeeding(...needed);
const isPossible = (await missing(...needed)).length === 0;
const everybody = [0, 1, 2] as const;

let scope: Scope;
let network: TestNetwork;
let etcd: EtcdMembers;
let cluster: WatchdogCluster;
let second: Postgres;
let failover: ReturnType<typeof script>;
/** Hosts that had the address, or pgpools that led, at the same moment, at any time. */
let together: string[] = [];
let isWatching = true;
let watching: Promise<void> = Promise.resolve();

beforeAll(async () => {
  scope = new Scope();
  if (!isPossible) return;
  network = await TestNetwork.create(scope, 3);
  const options = {
    settings: { listen_addresses: `127.0.0.1,${network.gateway}` },
    hba: ["host all all 0.0.0.0/0 trust"],
  };
  const postgres = await Postgres.create(scope, options);
  second = await Postgres.create(scope, options);
  failover = script(scope, "failover");
  await postgres.sql("CREATE TABLE written (n int)");
  etcd = await EtcdMembers.startQuick(scope, network);
  cluster = await WatchdogCluster.create(scope, {
    network,
    backends: [postgres, second].map(({ port }) => ({ host: network.gateway, port })),
    config: {
      backend_clustering_mode: "raw",
      failover_command: `${failover.path} backend=%d`,
      ...settingsOfManual(),
    },
  });
  watching = watch();
  await cluster.withDiagnostics(async () => {
    await cluster.start();
    await untilServing(everybody);
  });
}, 300_000);
afterAll(async () => {
  isWatching = false;
  await watching;
  await scope.close();
});

/** What docs/clusters.md has for server1, server2 and server3, whose names the cluster gives itself. */
function settingsOfManual(): Record<string, string> {
  const written = settingsIn(manualOf("Three machines with etcd", "ini"));
  const settings = Object.entries(written)
    .filter(([name]) => !/^(hostname|use_watchdog)/.test(name))
    .map(([name, value]) => [name, addressed(network, value)]);
  return { ...Object.fromEntries(settings), delegate_ip: network.delegateIp };
}

async function watch(): Promise<void> {
  while (isWatching) {
    const holders = await network.holdersOf(network.delegateIp);
    if (holders.length > 1) together.push(holders.join(" and "));
    const leading = await leaders(cluster.nodes);
    // One that has just given up may have been asked before its successor was.
    const still = leading.length > 1 ? await leaders(leading) : [];
    if (still.length > 1) together.push(`${still.map(({ id }) => id).join(" and ")} lead`);
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
}

async function leaders(nodes: readonly WatchdogNode[]): Promise<readonly WatchdogNode[]> {
  const states = await Promise.all(nodes.map((node) => node.state()));
  return nodes.filter((_, at) => states[at]?.startsWith("LEADER"));
}

async function write(host: string): Promise<void> {
  const target = { host, port: cluster.node(0).pgpool.port };
  const login = async () => {
    const client = await RawClient.login(target, { user: superuser, database: "test" }, 2000);
    try {
      await client.rows("INSERT INTO written VALUES (1)");
    } finally {
      client.destroy();
    }
  };
  const tooLate = new Promise<never>((_, reject) => {
    setTimeout(() => reject(new Error(`no write through ${host} in 3 s`)), 3000);
  });
  await Promise.race([login(), tooLate]);
}

/** Waits until these agree on a leader, and a client of the delegate IP can write. */
async function untilServing(ids: readonly number[]): Promise<WatchdogNode> {
  const leader = await cluster.untilAgreed(ids);
  await eventually(
    () => write(network.delegateIp),
    () => true,
    {
      deadlineMs: 60_000,
      what: "a write",
    },
  );
  expect(await network.holdersOf(network.delegateIp)).toEqual([leader.id]);
  return leader;
}

const others = (leader: WatchdogNode) => everybody.filter((id) => id !== leader.id);

function faultTest(title: string, body: (leader: WatchdogNode) => Promise<void>): void {
  netTest(
    title,
    () =>
      cluster.withDiagnostics(async () => {
        together = [];
        await body(await untilServing(everybody));
        await untilServing(everybody);
        expect(together).toEqual([]);
      }),
    180_000,
  );
}

faultTest("a leader that is killed has a successor immediately", async (leader) => {
  const killedAt = performance.now();
  await leader.pgpool.kill();
  // The address is still on the host, as nobody was left to take it off.
  await network.removeDelegateIp(leader.id);
  const next = await untilServing(others(leader));
  expect(next.id).not.toBe(leader.id);
  // Not only when its lease has expired.
  expect(performance.now() - killedAt).toBeLessThan(5000);
  leader.pgpool.launch();
});

faultTest("a killed or paused etcd member has no effect", async (leader) => {
  await etcd.kill(leader.id);
  const [other = -1] = others(leader);
  expect((await untilServing(everybody)).id).toBe(leader.id);
  etcd.launch(leader.id);
  await etcd.untilHealthy();
  etcd.signal(other, "SIGSTOP");
  try {
    // By then the leader's lease would have ended too, if it were not renewed.
    await etcd.untilLeaseEnds(leader.id, watchdogParams.wd_etcd_lease.initial);
    expect((await untilServing(everybody)).id).toBe(leader.id);
  } finally {
    etcd.signal(other, "SIGCONT");
  }
  await etcd.untilHealthy();
});

faultTest("a partitioned leader releases the IP before another acquires it", async (leader) => {
  await network.isolate(leader.id);
  const next = await untilServing(others(leader));
  expect(next.id).not.toBe(leader.id);
  await leader.untilState("NETWORK ISOLATION");
  await network.rejoin(leader.id);
});

const untilAllSee = (ids: readonly number[], wanted: string) =>
  eventually(
    () => Promise.all(ids.map((id) => statuses(cluster.pgpool(id)))),
    (seen) => seen.every((each) => each === wanted),
    { deadlineMs: 60_000, what: `all to see the backends ${wanted}` },
  );

faultTest("a server that dies while the leader is cut off is failed over once", async (leader) => {
  await untilAllSee(everybody, "up up");
  const before = failover.calls();
  await network.isolate(leader.id);
  await second.stop("immediate");
  await untilServing(others(leader));
  await untilAllSee(others(leader), "up down");
  await network.rejoin(leader.id);
  await untilServing(everybody);
  await untilAllSee(everybody, "up down");
  expect(failover.calls()).toBe(`${before}backend=1\n`);
  await second.start();
  expect(await cluster.pgpool(0).pcp(["attach_node", "-n", "1"])).toMatchObject({ code: 0 });
  await untilAllSee(everybody, "up up");
});

faultTest("without etcd quorum no host has the IP, and all keep serving", async (leader) => {
  const [first = -1, second = -1] = others(leader);
  await Promise.all([etcd.kill(first), etcd.kill(second)]);
  await eventually(
    () => network.holdersOf(network.delegateIp),
    (holders) => holders.length === 0,
    { deadlineMs: 30_000, what: "the address to be taken off" },
  );
  for (const id of everybody) {
    await cluster.node(id).untilState("NETWORK ISOLATION");
    await write(network.host(id).address);
  }
  etcd.launch(first);
  etcd.launch(second);
  await etcd.untilHealthy();
});
