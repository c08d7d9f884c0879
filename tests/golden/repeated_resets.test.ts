/** pgpool replays a cached reset response only while the client is reading. */
import { expect, test } from "bun:test";
import { messageOf } from "./conversation.ts";
import { Fixture } from "./fixture.ts";

test("the resets of a client that reads slowly go to a server, which can be paused", () => {
  let runs = 0;
  const fixture = new Fixture({
    nodes: 1,
    shares: true,
    onNode: (_, bytes) => {
      if (Buffer.from(bytes).includes("DISCARD ALL")) runs++;
    },
  });
  Object.assign(fixture.session.ports.leases?.state ?? {}, { isInLoginState: true });
  const resetThrice = () => {
    for (let i = 0; i < 3; i++) {
      fixture.send(messageOf("Q DISCARD ALL"));
      fixture.settle();
    }
  };
  resetThrice();
  expect(runs).toBe(1);
  fixture.clientFull(true);
  resetThrice();
  expect(runs).toBeGreaterThan(1);
});
