/**
 * `pgpool upgrade` of watchdog nodes on separate hosts is transparent to peers and to clients of
 * the virtual IP.
 */
import { expect, test } from "bun:test";
import { join } from "node:path";
import { EtcdMembers } from "../harness/etcd.ts";
import {
  eventually,
  freePort,
  missing,
  Postgres,
  pause,
  runCommand,
  Scope,
  superuser,
  TestNetwork,
  testNeeding,
} from "../harness/harness.ts";
import { WatchdogCluster, type WatchdogNode } from "../harness/watchdog_cluster.ts";

const upgradeTest = await testNeeding("dist/pgpool", "postgres", "pgbench", "network namespaces");

/** What changes in a cluster when a node leaves, joins or is chosen. */
const changes = /state changed|is lost|shutting down|standby list|quorum|escalation|delegate IP:/g;
const changesOf = ({ pgpool }: WatchdogNode) => pgpool.log().match(changes)?.length ?? 0;

const hasEtcd = (await missing("etcd")).length === 0;
const withEtcd = hasEtcd ? upgradeTest : test.skip;

upgradeTest(
  "leader and standby continue in new processes, and the virtual address stays where it is",
  () => upgradeAll(false),
  180_000,
);
withEtcd("so they do where the cluster keeps its state in etcd", () => upgradeAll(true), 180_000);

async function upgradeAll(isInEtcd: boolean): Promise<void> {
  await using scope = new Scope();
  const network = await TestNetwork.create(scope, 3);
  const server = await Postgres.create(scope, {
    settings: { listen_addresses: `127.0.0.1,${network.gateway}` },
    hba: ["host all all 0.0.0.0/0 trust"],
  });
  const etcd = isInEtcd && (await EtcdMembers.startQuick(scope, network));
  const cluster = await WatchdogCluster.create(scope, {
    network,
    backends: [{ host: network.gateway, port: server.port }],
    config: etcd ? { wd_store: "etcd", wd_etcd_endpoints: etcd.endpoints } : {},
  });
  await cluster.withDiagnostics(async () => {
    await cluster.start();
    const leader = await cluster.untilAgreed();
    const { execPrefix } = network.host(leader.id);
    const holders = () => network.holdersOf(network.delegateIp);
    await leader.pgpool.logged(/successfully acquired the delegate IP/);
    const [standby, other] = cluster.nodes.filter(({ id }) => id !== leader.id);
    if (standby === undefined || other === undefined) throw new Error("there are three nodes");

    const bench = server.program("pgbench");
    const at = { PGHOST: network.delegateIp, PGPORT: String(leader.pgpool.port) };
    const env = { ...at, PGUSER: superuser, PGDATABASE: "test" };
    expect(await runCommand([bench, "-i", "-q"], { env })).toMatchObject({ code: 0 });
    let isWanted = true;
    const seen = new Set<string>();
    const watch = async () => {
      while (isWanted) seen.add((await holders().catch(String)).toString());
    };
    const watching = watch();
    const before = cluster.nodes.map(changesOf);
    const views = await Promise.all(cluster.nodes.map((node) => node.view()));
    // Sessions that stay, and one for each transaction.
    const load = [[], ["-C"]].map((words) =>
      runCommand([bench, "-n", "-c", "4", "-T", "6", ...words], { env, deadlineMs: 60_000 }),
    );
    for (const node of [leader, standby]) {
      await pause(500); // so that it is busy
      const pid = node.pid;
      expect(await node.upgrade()).toMatchObject({ code: 0 });
      expect(node.pid).not.toBe(pid);
    }
    for (const { code, stdout, stderr } of await Promise.all(load)) {
      expect({ code, stderr: stderr.replace(/^pgbench .*\n/, "") }).toEqual({
        code: 0,
        stderr: "",
      });
      expect(stdout).toContain("number of failed transactions: 0 ");
    }
    isWanted = false;
    await watching;
    expect([...seen]).toEqual([`${leader.id}`]);
    expect(await Promise.all(cluster.nodes.map((node) => node.view()))).toEqual(views);
    expect(cluster.nodes.map(changesOf)).toEqual(before);

    // One that does not come to serve gives the node back: its port for HTTP is somebody else's.
    const { pid } = leader;
    if (pid === undefined) throw new Error("the leader does not run");
    const http_port = await freePort();
    const blocker = scope.start({
      name: "whoever has the port",
      argv: [
        "ip",
        ...execPrefix.slice(1),
        "python3",
        "-m",
        "http.server",
        "-b",
        "127.0.0.1",
        `${http_port}`,
      ],
      logPath: join(scope.dir, "http.log"),
    });
    await eventually(
      () =>
        runCommand([
          "ip",
          ...execPrefix.slice(1),
          "bash",
          "-c",
          `: < /dev/tcp/127.0.0.1/${http_port}`,
        ]),
      ({ code }) => code === 0,
    );
    leader.pgpool.writeFiles({ http_port });
    expect(await leader.upgrade()).toMatchObject({
      code: 1,
      stderr: expect.stringContaining(`could not listen on http_port ${http_port}`),
    });
    await blocker.stop("SIGKILL");
    expect([leader.pid, await holders()]).toEqual([pid, [leader.id]]);
    await leader.untilView(views[leader.id] ?? "");
    expect(cluster.nodes.map(changesOf)).toEqual(before);

    // The address has a guard in the new process, too.
    process.kill(pid, "SIGKILL");
    await eventually(holders, ([next]) => next !== undefined && next !== leader.id, {
      deadlineMs: 60_000,
      what: "another node to take the virtual address",
    });
  });
}
