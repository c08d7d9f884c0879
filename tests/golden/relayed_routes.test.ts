/** A client gets the route of a request from its own decision, and the request from what other clients have sent. */
import { expect, test } from "bun:test";
import { CommonRequests } from "../../proxy/session/plain/known_requests.ts";
import { query } from "./model_scripts.ts";
import { Stage } from "./stage.ts";

function run(stage: Stage, request: Uint8Array, times = 1): void {
  for (let time = 0; time < times; time++) {
    stage.say(request);
    stage.settle();
  }
}

test("a connection that has had only relayed reads is reset for the next client", () => {
  const commonRequests = new CommonRequests();
  run(new Stage({ nodes: 2, commonRequests }), query("SELECT 1"), 2);
  const stage = new Stage({ nodes: 2, commonRequests });
  run(stage, query("INSERT INTO t VALUES (1)"), 3);
  expect(stage.nodes[1]?.link.touched).toBe(false);
  run(stage, query("SELECT 1"));
  expect(stage.session.relayed?.isIdle).toBe(true);
  expect(stage.session.links[1]?.touched).toBe(true);
});
