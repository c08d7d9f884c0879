/**
 * Without `wd_authkey` and `wd_ssl`, a peer that impersonates a node or the leader is rejected. A
 * real node connecting from another address is accepted, since it can be verified by calling back.
 */
import { afterAll, beforeAll, expect } from "bun:test";
import { connect } from "node:net";
import { encodePacket } from "../../../watchdog/protocol/wire.ts";
import { infoOf } from "../../watchdog/node.ts";
import { Postgres, Scope, testNeeding } from "../harness/harness.ts";
import { exchange, WatchdogCluster } from "../harness/watchdog_cluster.ts";

const pgTest = await testNeeding("postgres", "dist/pgpool");

let scope: Scope;
let cluster: WatchdogCluster;

beforeAll(async () => {
  scope = new Scope();
  cluster = await WatchdogCluster.create(scope, {
    backends: [await Postgres.create(scope)],
    // All of them dial from 127.0.0.1, so that the last two are in doubt, also with each other.
    config: { hostname1: "127.0.0.2", hostname2: "127.0.0.3" },
  });
  await cluster.withDiagnostics(() => cluster.start([0, 1]));
}, 120_000);
afterAll(() => scope.close());

const claim = (title: string, body: () => Promise<void>) =>
  pgTest(title, () => cluster.withDiagnostics(body), 120_000);

claim("who says that he is a node, and leads, is not believed", async () => {
  const leader = await cluster.untilAgreed([0, 1]);
  const { wdPort, pgpool } = cluster.node(2);
  const info = infoOf(2, "LEADER", {
    wdPort,
    pgpoolPort: pgpool.port,
    hostName: "127.0.0.3",
    age: { kind: "ages", startup: 1_000_000, state: 1_000_000 },
    quorumStatus: 1,
    aliveNodeCount: 2,
    escalated: true,
  });
  const output = [
    encodePacket({ id: 1, message: { kind: "add_node", info } }),
    encodePacket({ id: 2, message: { kind: "node_info", info } }),
    encodePacket({ id: 3, message: { kind: "declare_coordinator" } }),
    encodePacket({ id: 4, message: { kind: "service", service: "true_leader" } }),
  ];
  const responses = await Promise.all(
    [0, 1].map((id) =>
      exchange(connect(cluster.node(id).wdPort, "127.0.0.1"), Buffer.concat(output), 5000),
    ),
  );
  expect(responses.map(({ length }) => length)).toEqual([0, 0]);
  expect((await cluster.untilAgreed([0, 1])).id).toBe(leader.id);
  for (const id of [0, 1]) expect(await cluster.node(id).view()).toEndWith(" DEAD");
});

claim("the node itself joins, and follows the leader that there is", async () => {
  const { id: leader } = await cluster.untilAgreed([0, 1]);
  await cluster.start([2]);
  expect((await cluster.untilAgreed()).id).toBe(leader);
});
