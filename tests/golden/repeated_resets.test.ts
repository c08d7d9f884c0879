/** pgpool replays a cached reset response only while the client is reading. */
import { expect, test } from "bun:test";
import { messageOf } from "./conversation.ts";
import { Stage } from "./stage.ts";

test("the resets of a client that reads slowly go to a server, which can be paused", () => {
  let runs = 0;
  const stage = new Stage({
    nodes: 1,
    shares: true,
    onNode: (_, bytes) => {
      if (Buffer.from(bytes).includes("DISCARD ALL")) runs++;
    },
  });
  Object.assign(stage.session.ports.leases ?? {}, { isAsAtLogin: true });
  const resetThrice = () => {
    for (let i = 0; i < 3; i++) {
      stage.say(messageOf("Q DISCARD ALL"));
      stage.settle();
    }
  };
  resetThrice();
  expect(runs).toBe(1);
  stage.clientFull(true);
  resetThrice();
  expect(runs).toBeGreaterThan(1);
});
