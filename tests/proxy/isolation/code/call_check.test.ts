import { expect, test } from "bun:test";
import { CallCheck } from "../../../../proxy/isolation/code/call_check.ts";
import { chunkSizes, frontend, respond } from "../../protocol/message_letters.ts";

/** A check follows each request that is marked with `+`. The rows of the responses contain "row". */
function checkAfter(requests: string, expected = "row"): CallCheck {
  const check = new CallCheck();
  check.start(false);
  for (const request of requests.split(" ")) {
    expect(check.onSend(frontend(request.replace("+", "")))).toBe(true);
    if (request.endsWith("+")) check.add({ names: "{f}", expected });
  }
  return check;
}

test.each([
  ["it succeeds", "Q+", "DDCi 2C2DCi", "DDCi", "unchanged"],
  ["it follows a later request", "Q PBES+", "Cb 12DCi 2C2DCi", "Cb12DCi", "unchanged"],
  ["another request follows", "Q+ Q", "Ci 2C2DCi DCi", "CiDCi", "unknown"],
  ["two are pending", "Q+ Q+", "Ci 2C2DCi DCi 2C2DCi", "CiDCi", "unchanged"],
  ["asynchronous messages arrive", "Q+", "NCi 2NC2DCSAi", "NCSAi", "unchanged"],
  ["it fails", "Q+", "Ci 2CEi", "Ci", "unknown"],
  ["it aborts the client's block", "Q+", "Cb 2CEe", "CEe", "unknown"],
  ["the connection ends", "Q+", "Ci 2CF", "CiF", "unknown"],
] as const)("the response to a check is hidden if %s", (_, requests, responses, seen, result) => {
  for (const size of chunkSizes) {
    const check = checkAfter(requests);
    expect([respond(check, responses, size), check.stop()]).toEqual([seen, result]);
  }
});

test("the client's response waits for the result", () => {
  const check = checkAfter("Q+", "other");
  expect([respond(check, "DCi"), respond(check, "2C2DC")]).toEqual(["", ""]);
  expect([respond(check, "i"), check.stop()]).toEqual(["DCi", "changed"]);
});
