/** In replication modes, the main node commits last, unless the transaction may be SERIALIZABLE. */
import { describe, expect, test } from "bun:test";
import { Cluster, insert, run } from "../replicating_pair.ts";

const level = "ISOLATION LEVEL SERIALIZABLE";
const write = `Q BEGIN | Q ${insert(1)}`;

describe.each(["native_replication", "snapshot_isolation"] as const)("in %s", (mode) => {
  function firstToCommit(line: string): string {
    const cluster = new Cluster(mode);
    expect(cluster.respond(line)).not.toContain("E");
    cluster.send("Q COMMIT");
    return cluster.main.idle ? "other" : "main";
  }

  test.each([
    `Q BEGIN ${level} | Q ${insert(1)}`,
    `${run(`BEGIN ${level}`)} | ${run(insert(1))} | S`,
    `Q BEGIN ${level} | Q COMMIT AND CHAIN | Q ${insert(1)}`,
    `Q BEGIN; SET TRANSACTION ${level} | Q ${insert(1)}`,
  ])("the main node commits first after %s", (line) => {
    expect(firstToCommit(line)).toBe("main");
  });

  test.each([
    `Q BEGIN ${level} | Q ${insert(1)} | Q COMMIT`,
    `${run(`BEGIN ${level}`)} | ${run("ROLLBACK")} | S`,
    `Q BEGIN; SET TRANSACTION ${level} | Q COMMIT`,
  ])("the main node commits last again after %s", (line) => {
    expect(firstToCommit(`${line} | ${write}`)).toBe("other");
  });
});
