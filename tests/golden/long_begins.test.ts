/**
 * A query string that begins a transaction is rejected while it waits, and is too long for pgpool
 * to read or to analyse.
 */
import { describe, expect, test } from "bun:test";
import { query } from "./model/model_scripts.ts";
import { concat, Stage, type StageNode } from "./stage.ts";

const values = `INSERT INTO t VALUES ('${"x".repeat(100_000)}');`;

describe.each(["a connection", "the next primary"])("a BEGIN waits for %s", (awaited) => {
  test.each([
    ["is long", `BEGIN; ${values}`],
    ["is not analysed", `-- a\n/* b */ begin; ${values.repeat(12)}`],
    ["passes in pieces", `START TRANSACTION; ${values.repeat(50)}`],
  ])("no write runs after a query that %s", (_, sql) => {
    const stage = new Stage({ nodes: 1, shares: awaited === "a connection" });
    const [primary] = stage.nodes as [StageNode];
    if (stage.lending) stage.lending.setFull(true, stage.session);
    else stage.session.nodeLost(primary.link, "lost");
    const bytes = concat([query(sql), query("INSERT INTO t VALUES (1)")]);
    let at = 0;
    const send = () => {
      for (; at < bytes.length && !stage.client.paused; at += 16_384)
        stage.say(bytes.subarray(at, at + 16_384));
    };
    send();
    expect(stage.session.cancelWaiting()).toBe(true);
    if (stage.lending) stage.lending.setFull(false, stage.session);
    else if (stage.ended === undefined) stage.renew(0);
    send();
    stage.settle();
    expect(Buffer.from(stage.seen).toString()).toContain("FATAL");
    expect(stage.store.executed.size).toBe(0);
  });
});
