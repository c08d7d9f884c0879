/** In replication modes, parameters reverted by an error are reported with it. */
import { describe, expect, test } from "bun:test";
import { Cluster, insert, read, run } from "../replicating_pair.ts";

const set = "SET application_name = 'a'";
const failing = "SELECT 1/0";

describe.each(["native_replication", "snapshot_isolation"] as const)("%s", (mode) => {
  test.each([
    ["a Query", `Q ${set}`, `Q ${failing}`, /ESe$/],
    ["a segment", `Q ${set}`, `${run(failing)} | S`, /ESe$/],
    ["a pipeline", `Q ${set}`, `Q ${failing} | Q ${read}`, /ESeEe$/],
    ["the segment of the SET", `Q ${read}`, `${run(set)} | H | ${run(failing)} | S`, /^[^S]*Ee$/],
  ])("a read fails on another node than the main one, in %s", (_, before, line, expected) => {
    const cluster = new Cluster(mode, { disable_load_balance_on_write: "off" });
    for (const each of ["Q BEGIN", `Q ${insert(1)}`, before]) cluster.respond(each);
    expect(cluster.respond(line)).toMatch(expected);
    expect(cluster.respond("Q ROLLBACK")).toBe("Ci");
  });
});
