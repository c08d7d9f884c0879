import { expect, test } from "bun:test";
import { Endpoint, type EndpointServer } from "../../../../core/failover/servers/endpoint.ts";

/** A capital letter is a primary; the same small letter is that server in recovery. */
const identityOf = (letter: string, startedAt: number) => {
  const id = letter.toLowerCase();
  return { id, inRecovery: id === letter, address: id, startedAt };
};

function observe(letters: string, takesWrites: boolean) {
  const endpoint = new Endpoint();
  const servers = new Map<string, EndpointServer>();
  let retirements = 0;
  for (const [now, letter] of [...letters].entries()) {
    const { server, hasRetired } = endpoint.observe(identityOf(letter, now), takesWrites, now);
    servers.set(letter.toLowerCase(), server);
    if (hasRetired) retirements++;
  }
  const inUse = [...servers.keys()].filter((id) => servers.get(id)?.retiredAt === undefined);
  return { endpoint, inUse: inUse.join(""), retirements };
}

test.each([
  ["a new primary replaces the old one", "AAB", true, "b", 1],
  ["a move can be rolled back", "ABA", true, "a", 2],
  ["a standby does not replace a primary", "Ab", true, "ab", 0],
  ["a primary replaces a demoted server", "AbA", true, "a", 1],
  ["a promotion retires nothing", "aA", true, "a", 0],
  ["round-robin standbys stay", "abc".repeat(50), false, "abc", 0],
  ["a reader endpoint may include the primary", "aB".repeat(50), false, "ab", 0],
  ["round-robin primaries settle", "AB".repeat(50), true, "ab", 2],
  ["a removed standby is retired", `a${"b".repeat(20)}`, false, "b", 1],
  ["a flapping name settles, and can move again", `ABA${"B".repeat(20)}C`, true, "c", 4],
])("%s", (_, letters, takesWrites, inUse, retirements) => {
  expect(observe(letters, takesWrites)).toMatchObject({ inUse, retirements });
});

test("a login that began before the move does not bring the old primary back", () => {
  const { endpoint } = observe("AB", true);
  const seen = endpoint.observe(identityOf("A", 0), true, 5);
  expect(seen).toMatchObject({ server: { retiredAt: 1 }, hasRetired: false });
});

test("a probe is due after a DNS change or a demotion", () => {
  const isPending = (letters: string, addresses: string) =>
    observe(letters, true).endpoint.mayHaveMoved([...addresses], true);
  expect([isPending("A", "b"), isPending("Ab", "ab")]).toEqual([true, true]);
  expect([isPending("A", "ba"), isPending("AB", "b"), isPending("a", "a")]).toEqual([
    false,
    false,
    false,
  ]);
});

test("a flapping name does not reinstate an older timeline, but a lasting rollback does", () => {
  const endpoint = new Endpoint();
  const connect = (letter: string, timeline: number, now: number) => {
    const lineage = { systemIdentifier: "1", timeline };
    return endpoint.observe({ ...identityOf(letter, now), lineage }, true, now).server;
  };
  connect("A", 1, 0);
  const promoted = connect("B", 2, 1);
  for (let now = 2; now < 50; now++) expect(connect("A", 1, now).retiredAt).toBeDefined();
  expect(promoted.retiredAt).toBeUndefined();
  expect(connect("A", 1, 400_000).retiredAt).toBeUndefined();
  expect(promoted.retiredAt).toBeDefined();
});

test("without a probe, a server is retired when two consecutive DNS responses omit it", () => {
  const { endpoint } = observe("A", true);
  const retired = [..."babbb"].map((address) => endpoint.retireUnlisted([address], 1));
  expect(retired).toEqual([false, false, false, true, false]);
});
