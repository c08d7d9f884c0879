/** A peer is accepted as a node if it connects from that node's host or the node confirms it. */
import { expect, test } from "bun:test";
import { UnverifiedPeers } from "../../../watchdog/network/unverified_peers.ts";
import type { Packet, ReceivedMessage } from "../../../watchdog/protocol/wire.ts";
import { infoOf } from "../node.ts";

const hello: Packet = { id: 1, message: { kind: "add_node", info: infoOf(0, "LEADER") } };
const info = (id: number): Packet => ({
  id,
  message: { kind: "node_info", info: infoOf(0, "LEADER") },
});
const packet = (kind: "request_info" | "declare_coordinator"): Packet => ({
  id: 9,
  message: { kind },
});

/** Node 0 is "h0", whose addresses these are; connection 5 comes from `address`. */
function gate(address: string, addresses: readonly string[] = ["10.0.0.1", "10.0.0.2"]) {
  const events: string[] = [];
  const lookups: (readonly number[])[] = [];
  const newcomers = new UnverifiedPeers({
    remotes: [{ id: 0, hostname: "h0", wdPort: 9000, pgpoolPort: 9999 }],
    addressesOf: async () => addresses,
    admit: ({ number }, packets) =>
      void events.push(`admit ${number}: ${packets.map(({ message }) => wordOf(message)).join()}`),
    reject: ({ number }) => void events.push(`send ${number} away`),
    sendChallenges: (_, ids) => void lookups.push(ids),
    respondToChallenges: (node, ids) => void events.push(`doubt ${node}: ${ids.join()}`),
  });
  const receive = async (...packets: readonly Packet[]) => {
    for (const each of packets) newcomers.receive({ number: 5, address }, each);
    await Promise.resolve();
  };
  return { newcomers, receive, events, lookups };
}

const wordOf = ({ kind }: ReceivedMessage) => kind;

test("a peer from the node's host is accepted with its buffered messages", async () => {
  const { receive, events, lookups } = gate("10.0.0.2");
  await receive(hello, packet("request_info"));
  expect(events).toEqual(["admit 5: add_node,request_info"]);
  expect(lookups).toEqual([]);
});

test("the address of our outgoing connection identifies the node, even without DNS", async () => {
  const { newcomers, receive, events } = gate("10.0.0.9", []);
  newcomers.opened(0, "10.0.0.9");
  await receive(hello);
  expect(events).toEqual(["admit 5: add_node"]);
});

test("a peer from another address is accepted after answering the challenge sent to the node", async () => {
  const { newcomers, receive, events, lookups } = gate("10.9.9.9");
  await receive(hello);
  expect(events.splice(0)).toEqual(["doubt 0: "]);
  const [requested = []] = lookups;
  newcomers.opened(0, "10.0.0.1"); // what was sent before may be lost
  expect(lookups).toEqual([requested, requested]);
  expect(events.splice(0)).toEqual(["doubt 0: "]);

  const [one = -1, other = -1] = requested;
  await receive(info(3), packet("declare_coordinator"), info(one), info(one));
  expect(events).toEqual([]);
  await receive(info(other));
  const output = "add_node,node_info,declare_coordinator,node_info,node_info,node_info";
  expect(events).toEqual([`admit 5: ${output}`]);
});

test("an observer is admitted from the node's host, or from where the node has answered before", async () => {
  const observe: Packet = { id: 0, message: { kind: "observe", info: infoOf(0, "STANDBY") } };
  const atHome = gate("10.0.0.2");
  await atHome.receive(observe);
  expect(atHome.events).toEqual(["admit 5: observe"]);

  const { receive, events, lookups } = gate("10.9.9.9");
  await receive(observe);
  expect([events, lookups]).toEqual([["send 5 away"], []]);
  await receive(hello);
  await receive(...lookups.flat().map(info), observe);
  expect(events.at(-1)).toBe("admit 5: observe");
});

test("a peer that fails the challenge is never accepted", async () => {
  const { newcomers, receive, events } = gate("10.9.9.9");
  await receive(hello, info(1), packet("declare_coordinator"));
  await receive(info(2), info(3), hello);
  expect(events).toEqual(["doubt 0: "]);
  expect(newcomers.expire(5)?.message).toBe(
    '"10.9.9.9" is not watchdog node 0, which it claims to be',
  );
  expect(newcomers.expire(5)).toBeUndefined();

  await receive(hello);
  events.length = 0;
  for (let id = 0; events.length === 0 && id < 100; id++) await receive(info(id));
  expect(events).toEqual(["send 5 away"]);
});

test("two nodes can verify each other concurrently", async () => {
  const { newcomers, receive, events } = gate("10.9.9.9");
  await receive(hello);
  await receive(packet("request_info"));
  newcomers.opened(0, "10.0.0.1");
  expect(events).toEqual(["doubt 0: ", "doubt 0: 9", "doubt 0: 9"]);
});

test("an unknown node or unexpected first message is left to the state machine to reject", async () => {
  const { receive, events } = gate("10.9.9.9");
  await receive({ id: 1, message: { kind: "add_node", info: infoOf(7, "LEADER") } });
  await receive(packet("declare_coordinator"));
  expect(events).toEqual(["admit 5: add_node", "admit 5: declare_coordinator"]);
});
