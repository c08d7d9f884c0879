/** Drivers send no ROLLBACK after a failed COMMIT, so that must leave no transaction. */
import { expect, test } from "bun:test";
import { messageOf } from "./conversation.ts";
import { concat, Stage, type StageNode } from "./stage.ts";

const run = (sql: string) => [`P "" ${sql}`, 'B "" ""', 'E ""'];
const write = "INSERT INTO t VALUES (1)";

for (const shares of [false, true])
  test.each([
    [run("COMMIT"), "I"],
    [run("ROLLBACK"), "I"],
    [['P "" COMMIT'], "E"],
    [[...run(write), ...run("COMMIT")], "E"],
  ])(`shared: ${shares}; the primary is lost with %j under way`, (messages, status) => {
    let told = "";
    const onClient = (bytes: Uint8Array) => {
      told += Buffer.from(bytes).toString();
    };
    const stage = new Stage({ nodes: 1, shares, onClient });
    for (const sql of ["BEGIN", write]) {
      stage.say(messageOf(`Q ${sql}`));
      stage.settle();
    }
    stage.say(concat([...messages, "S"].map(messageOf)));
    const primary = stage.nodes[0] as StageNode;
    primary.gone = true;
    stage.session.nodeLost(primary.link, "lost");
    stage.settle();
    expect(told).toContain("57P01");
    expect(told.at(-1)).toBe(status);
  });
