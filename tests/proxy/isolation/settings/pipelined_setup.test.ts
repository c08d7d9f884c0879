/** Messages pipelined after a client's settings, and the responses that reach its session. */
import { expect, test } from "bun:test";
import { encodeBackend, errorResponse } from "../../../../core/wire/backend.ts";
import { FrameDecoder } from "../../../../core/wire/frame.ts";
import { DeferredReports } from "../../../../proxy/isolation/settings/deferred_reports.ts";
import { PipelinedSetup } from "../../../../proxy/isolation/settings/pipelined_setup.ts";
import { flushMessage, parseOf } from "../../../../proxy/protocol/internal_messages.ts";
import { internParameters } from "../../../../proxy/server/reported_parameters.ts";
import { parameterStatus } from "../../../core/wire/messages.ts";
import { query, sync } from "../../../golden/model/model_scripts.ts";
import { backend, readInChunks } from "../../protocol/message_letters.ts";

const zone = (value: string) => parameterStatus("TimeZone", value);
const complete = (tag: string) => encodeBackend({ kind: "CommandComplete", tag });
const ready = (status: "I" | "E") => encodeBackend({ kind: "ReadyForQuery", status });
const error = (severity: "ERROR" | "FATAL") =>
  errorResponse({ severity, code: "57014", message: "no" });
const committed = ["BEGIN", "SET", "COMMIT"].flatMap((tag) => [...backend("12"), complete(tag)]);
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
  const setup = new PipelinedSetup(["SET timezone TO 'CET'"], { send }, reports);
  const response = (messages: readonly Uint8Array[], size = 10_000) =>
    readInChunks(setup, Buffer.concat(messages), size);
  return { setup, response, sent: () => String.fromCharCode(...types.splice(0)) };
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
      const { setup, response, sent } = fixture();
      setup.send(query("DO"));
      expect(sent()).toBe(`${OWN}Q`);
      expect(response([...confirmed, ...around(output)], size)).toEqual(
        Buffer.concat(around(received)),
      );
      expect(setup.outcome).toBe("succeeded");
    }
  },
);

test("messages after the first Sync wait until the settings are confirmed", () => {
  const { setup, response, sent } = fixture();
  for (const bytes of [flushMessage, parseOf("", "a"), Buffer.concat([sync, query("b")]), sync])
    expect(setup.send(bytes)).toBe(true);
  response(committed);
  expect(sent()).toBe(`${OWN}PS`);
  response(confirmed.slice(-1));
  expect(sent()).toBe("QS");
});

test("a long message waits and pauses its client", () => {
  const { setup, response, sent } = fixture();
  expect(setup.send(query("x".repeat(100_000)))).toBe(false);
  expect([sent(), setup.takeDrain()]).toEqual([`${OWN}H`, false]);
  response(confirmed);
  expect([sent(), setup.takeDrain()]).toEqual(["Q", true]);
});

test.each([
  [[query("a")], "QS"],
  [[parseOf("", "a"), sync, query("b")], "PS"],
])(
  "an error after the COMMIT leaves all client messages to be sent again (%#)",
  (messages, types) => {
    const { setup, response, sent } = fixture();
    setup.send(Buffer.concat(messages));
    expect(response([...committed, error("ERROR")])).toHaveLength(0);
    setup.send(query("later"));
    expect(response([zone("CET"), ready("I")])).toHaveLength(0);
    expect([sent(), setup.outcome]).toEqual([OWN + types, "failed"]);
    expect(Buffer.concat(setup.skipped)).toEqual(Buffer.concat([...messages, query("later")]));
  },
);

test("the session gets the error with which the server terminates the connection", () => {
  const { setup, response } = fixture();
  setup.send(query("a"));
  expect(response([complete("BEGIN"), error("FATAL")], 3)).toEqual(Buffer.from(error("FATAL")));
});

test("the session gets neither the rows nor the notices of the setup", () => {
  const { setup, response } = fixture();
  setup.send(query("DO"));
  const messages = [...backend("12NC 12DNC 12C 3"), complete("DO"), zone("CET"), ready("I")];
  expect(response(messages)).toEqual(Buffer.concat([complete("DO"), ready("I")]));
});

test("an error within the block leaves it to be rolled back", () => {
  const { setup, response } = fixture();
  setup.send(Buffer.concat([parseOf("", "a"), sync]));
  expect(response([...committed.slice(0, 5), error("ERROR"), ready("E")])).toHaveLength(0);
  expect(setup.outcome).toBe("failed_in_transaction");
});
