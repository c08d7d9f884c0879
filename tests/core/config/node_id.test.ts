import { expect, test } from "bun:test";
import { loadConfig } from "../../../core/config/load.ts";

const members = ["a", "b", "c"].map((host, id) => `hostname${id} = '${host}'\nwd_port${id} = 9000`);

function nodeIdOn(localHosts: readonly string[], nodeIdText = "auto\n"): number | undefined {
  const files = new Map([
    ["/etc/pgpool.conf", ["use_watchdog = on", ...members].join("\n")],
    ["/etc/pgpool_node_id", nodeIdText],
  ]);
  return loadConfig({
    file: "/etc/pgpool.conf",
    readFile: (path) => files.get(path),
    osHostname: "here",
    isLocalHost: (host) => localHosts.includes(host),
  }).config.pgpoolNodeId;
}

test("auto selects the node that has an address of this host", () => {
  expect([["a"], ["b"], ["c", "other"]].map((hosts) => nodeIdOn(hosts))).toEqual([0, 1, 2]);
});

test("auto fails unless exactly one node matches", () => {
  expect(() => nodeIdOn([])).toThrow("could not determine the pgpool node ID");
  expect(() => nodeIdOn(["a", "b"])).toThrow("could not determine the pgpool node ID");
});

test("a number is used regardless of the addresses", () => {
  expect(nodeIdOn(["a"], "2\n")).toBe(2);
});
