/** Messages pipelined after a client's settings, and the responses that reach its session. */
import { expect, test } from "bun:test";
import { encodeBackend, errorResponse } from "../../../../core/wire/backend.ts";
import { FrameDecoder } from "../../../../core/wire/frame.ts";
import { DeferredReports } from "../../../../proxy/isolation/settings/deferred_reports.ts";
import { PipelinedSetup } from "../../../../proxy/isolation/settings/pipelined_setup.ts";
import { internParameters } from "../../../../proxy/server/reported_parameters.ts";
import { flushMessage, parseOf } from "../../../../proxy/session/protocol/internal_messages.ts";
import { parameterStatus } from "../../../core/wire/messages.ts";
import { query, sync } from "../../../golden/model/model_scripts.ts";

const zone = (value: string) => parameterStatus("TimeZone", value);
const complete = (tag: string) => encodeBackend({ kind: "CommandComplete", tag });
const ready = (status: "I" | "E") => encodeBackend({ kind: "ReadyForQuery", status });
const error = (severity: "ERROR" | "FATAL") =>
  errorResponse({ severity, code: "57014", message: "no" });
const committed = ["BEGIN", "SET", "COMMIT"].map(complete);
const confirmed = [...committed, encodeBackend({ kind: "CloseComplete" })];
const OWN = "PBEPBEPBEC";

/** The connection changes from UTC to CET. `sent` returns the message types since its last call. */
function fixture() {
  const parameters = new Map([["TimeZone", zone("UTC")]]);
  const rememberParameter = (frame: Uint8Array) => void parameters.set("TimeZone", frame.slice());
  const expected = internParameters(new Map([["TimeZone", zone("CET")]]));
  const decoder = new FrameDecoder({ bodySizeMax: 2 ** 20 });
  const types: number[] = [];
  const send = (bytes: Uint8Array) => {
    for (const { type } of decoder.push(bytes)) types.push(type);
    return true;
  };
  const reports = new DeferredReports(
    { parameters, recordParameter: rememberParameter },
    expected,
    () => {},
  );
  const leading = new PipelinedSetup(["SET timezone TO 'CET'"], { send }, reports);
  /** Each chunk is overwritten after its call, as a transport does. */
  const response = (messages: readonly Uint8Array[], size = 10_000) => {
    const [all, passed] = [Buffer.concat(messages), [] as Uint8Array[]];
    for (let at = 0; at < all.length; at += size) {
      const chunk = new Uint8Array(all.subarray(at, at + size));
      passed.push((leading.isFinished ? chunk : leading.read(chunk)).slice());
      chunk.fill(0);
    }
    return Buffer.concat(passed);
  };
  return { leading, response, sent: () => String.fromCharCode(...types.splice(0)) };
}

test.each([
  ["nothing", [zone("CET")], []],
  ["a third value", [zone("EST")], [zone("EST")]],
  ["the last client's value", [], [zone("UTC")]],
])(
  "the session gets its own responses, however they are chunked, when it has set %s",
  (_, output, received) => {
    const around = (reports: Uint8Array[]) => [complete("DO"), ...reports, ready("I"), zone("GMT")];
    for (let size = 1; size < 120; size++) {
      const { leading, response, sent } = fixture();
      leading.send(query("DO"));
      expect(sent()).toBe(`${OWN}Q`);
      expect(response([...confirmed, ...around(output)], size)).toEqual(
        Buffer.concat(around(received)),
      );
      expect(leading.state).toBe("done");
    }
  },
);

test("messages after the first Sync wait until the settings are confirmed", () => {
  const { leading, response, sent } = fixture();
  for (const bytes of [flushMessage, parseOf("", "a"), Buffer.concat([sync, query("b")]), sync])
    expect(leading.send(bytes)).toBe(true);
  response(committed);
  expect(sent()).toBe(`${OWN}PS`);
  response(confirmed.slice(-1));
  expect(sent()).toBe("QS");
});

test("a long message waits and pauses its client", () => {
  const { leading, response, sent } = fixture();
  expect(leading.send(query("x".repeat(100_000)))).toBe(false);
  expect([sent(), leading.takeDrain()]).toEqual([`${OWN}H`, false]);
  response(confirmed);
  expect([sent(), leading.takeDrain()]).toEqual(["Q", true]);
});

test.each([
  [[query("a")], "QS"],
  [[parseOf("", "a"), sync, query("b")], "PS"],
])(
  "an error after the COMMIT leaves all client messages to be sent again (%#)",
  (messages, types) => {
    const { leading, response, sent } = fixture();
    leading.send(Buffer.concat(messages));
    expect(response([...committed, error("ERROR")])).toHaveLength(0);
    leading.send(query("later"));
    expect(response([zone("CET"), ready("I")])).toHaveLength(0);
    expect([sent(), leading.state]).toEqual([OWN + types, "failed"]);
    expect(Buffer.concat(leading.skipped)).toEqual(Buffer.concat([...messages, query("later")]));
  },
);

test("the session gets the error with which the server terminates the connection", () => {
  const { leading, response } = fixture();
  leading.send(query("a"));
  expect(response([complete("BEGIN"), error("FATAL")], 3)).toEqual(Buffer.from(error("FATAL")));
});
