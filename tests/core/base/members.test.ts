import { describe, expect, test } from "bun:test";
import {
  assignNodeIds,
  formatMembersFile,
  hasSameServers,
  type Member,
  type MemberTable,
  markGone,
  parseMembersFile,
} from "../../../core/base/members.ts";

const member = (name: string, host = `h-${name}`): Member => ({ name, host, port: 5432 });

/** The names by node id: `(a)` is leaving, `-a` is gone, `.` was never used. */
const shown = (places: MemberTable): string =>
  places
    .map((place) => {
      if (place === undefined) return ".";
      const { name, state } = place;
      return state === "member" ? name : state === "leaving" ? `(${name})` : `-${name}`;
    })
    .join(" ");

/** The places after the source has told of these names one after the other, and whoever left has left. */
function after(...steps: readonly string[]): MemberTable {
  let places: MemberTable = [];
  for (const [now, names] of steps.entries()) {
    places = assignNodeIds(
      places,
      names.split(" ").map((name) => member(name)),
      now,
    );
    for (const id of places.keys()) places = markGone(places, id);
  }
  return places;
}

describe("a node id", () => {
  test("is the lowest unused one, in discovery order", () => {
    expect(shown(after("a b"))).toBe("a b");
    expect(shown(after("a b", "a b c"))).toBe("a b c");
    expect(shown(after("a b", "b c"))).toBe("-a b c");
  });

  test("stays reserved while its server is absent", () => {
    expect(shown(after("a b c", "b c", "b c d", "a b c d"))).toBe("a b c d");
  });

  test("is reclaimed from the longest absent server once there are sixteen", () => {
    const first = Array.from({ length: 16 }, (_, i) => `m${i}`);
    const steps = [first, first.filter((name) => name !== "m7"), first.slice(0, 7), ["x"]];
    const places = after(...steps.map((names) => names.join(" ")));
    expect(places).toHaveLength(16);
    expect(places[7]?.name).toBe("x");
    expect(after([...first, "y"].join(" "))).toHaveLength(17);
  });

  test("is the one under which pgpool.conf names the address", () => {
    const named: MemberTable = [
      undefined,
      { ...member("", "h-a"), state: "member", seenAt: 0 },
      { ...member("", "other"), state: "member", seenAt: 0 },
    ];
    expect(shown(assignNodeIds(named, [member("b"), member("a")], 1))).toBe("b a ()");
  });

  test("is not reused while the removed server still has work", () => {
    const left = assignNodeIds(after("a b"), [member("b")], 5);
    expect(shown(left)).toBe("(a) b");
    expect(shown(assignNodeIds(left, [member("a"), member("b")], 6))).toBe("(a) b");
    expect(shown(markGone(left, 0))).toBe("-a b");
  });
});

test("an address change counts as a new use of the id, a later poll does not", () => {
  const places = after("a b");
  expect(hasSameServers(places, assignNodeIds(places, [member("a"), member("b")], 9))).toBe(true);
  expect(hasSameServers(places, assignNodeIds(places, [member("a", "new"), member("b")], 9))).toBe(
    false,
  );
  expect(hasSameServers(places, after("a b c"))).toBe(false);
});

describe("pgpool_members", () => {
  test("round-trips, omitting departing members", () => {
    const places = [...assignNodeIds(after("a b", "b"), [member("c")], 7), undefined];
    expect(shown(places)).toBe("-a (b) c .");
    const back = parseMembersFile(
      formatMembersFile({ sources: ["http://a:8008"], entries: places }),
    );
    expect(shown(back.entries)).toBe("-a -b c .");
    expect(back.sources).toEqual(["http://a:8008"]);
  });

  test.each([
    "",
    "{}",
    "[1]",
    '{"sources":[],"servers":[{"name":"a","host":"","port":1,"gone":false,"seenAt":0}]}',
  ])("is rejected as a whole when it is %p", (text) => {
    expect(() => parseMembersFile(text)).toThrow();
  });
});
