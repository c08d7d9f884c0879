/** A transaction cannot go on when the standby with its snapshot is lost. */
import { expect, test } from "bun:test";
import { decodeBackend, errorField } from "../../core/wire/backend.ts";
import { FrameDecoder } from "../../core/wire/frame.ts";
import { messageOf } from "./conversation.ts";
import { concat, Stage, type StageNode } from "./stage.ts";

const protocols = {
  simple: (sql: string) => [`Q ${sql}`],
  extended: (sql: string) => [`P "" ${sql}`, 'B "" ""', 'E ""', "S"],
};

for (const [protocol, messagesOf] of Object.entries(protocols)) {
  test.each([false, true])(`ROLLBACK TO does not repair it: ${protocol}, shared %p`, (shares) => {
    const told: string[] = [];
    const decoder = new FrameDecoder({ bodySizeMax: 0xffff });
    const onClient = (bytes: Uint8Array) => {
      for (const message of [...decoder.push(bytes.slice())].map(decodeBackend)) {
        if (message.kind === "CommandComplete") told.push(message.tag);
        if (message.kind === "ErrorResponse") told.push(errorField(message, "C") ?? "");
      }
    };
    const stage = new Stage({ nodes: 2, shares, onClient });
    const say = (...texts: readonly string[]) => {
      for (const sql of texts) {
        stage.say(concat(messagesOf(sql).map(messageOf)));
        stage.settle();
      }
      return told.splice(0);
    };
    const read = "SELECT n FROM t";
    say("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", read, "SAVEPOINT a");
    const standby = stage.nodes[1] as StageNode;
    standby.gone = true;
    stage.session.nodeLost(standby.link, "lost");
    expect(say(read, "ROLLBACK TO a", read)).toEqual(["25P02", "ROLLBACK", "25P02"]);
    expect(say("COMMIT", read)).toEqual(["ROLLBACK", "SELECT 1"]);
  });
}
