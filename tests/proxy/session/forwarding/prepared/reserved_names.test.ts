import { expect, test } from "bun:test";
import { nodeId } from "../../../../../core/base/state.ts";
import { frameOf } from "../../../../../core/wire/frame.ts";
import { NodeLink, PendingResponse } from "../../../../../proxy/protocol/pending_response.ts";
import { ReservedNames } from "../../../../../proxy/session/forwarding/prepared/reserved_names.ts";
import { traceFrontend } from "../../../../core/wire/trace.ts";

const sink = { send: () => true, pause() {}, resume() {} };

test("a released connection has no reserved name", () => {
  const sent: string[] = [];
  const names = new ReservedNames({
    responses: { expectInternal: () => new PendingResponse() },
    out: { send: (_link, bytes) => void sent.push(traceFrontend(frameOf(bytes))) },
  });
  const [first, second] = [new NodeLink(nodeId(0), sink), new NodeLink(nodeId(1), sink)];
  names.reserve(first, "s");
  names.reserve(second, "s");
  expect(names.linksOf("s")).toEqual([first, second]);

  expect(names.release(first)).toBe(true);
  expect(names.release(first)).toBe(false);
  expect(names.linksOf("s")).toEqual([second]);

  sent.length = 0;
  names.free(first, "s");
  expect(sent).toEqual([]);
  names.free(second, "s");
  expect(sent).toHaveLength(1);
  expect(sent[0]).toContain('Close\t S "s"');
});
