/** Fuzzers of PCP: of messages to the server, and of the server's responses to the programs. */

import { deepStrictEqual, ok } from "node:assert";
import * as fc from "fast-check";
import { PgpoolError } from "../../core/base/errors.ts";
import { frameOf, replySplitter } from "../../core/pcp/frame.ts";
import { decodeNodeRecord, decodeProcessRecord } from "../../core/pcp/records.ts";
import {
  decodeReport,
  encodeArray,
  encodeError,
  encodeTexts,
  ReplyReader,
} from "../../core/pcp/reply.ts";
import { encodeRequest, type PcpRequest } from "../../core/pcp/request.ts";
import { decodeWatchdogInfo } from "../../core/pcp/watchdog_info.ts";
import { pcpRequest, text } from "../core/pcp/messages.ts";
import { login } from "../core/pcp/vectors.ts";
import { Fixture, type Peer, settled } from "../pcp/fixture.ts";
import { type Fuzzer, fuzzer, mutated } from "./fuzzer.ts";
import { concat, cuts, pieces } from "./wire.ts";

const logIn: readonly PcpRequest[] = [{ kind: "salt" }, { kind: "authenticate", ...login }];
const requests = fc
  .tuple(fc.boolean(), fc.array(pcpRequest, { maxLength: 6 }))
  .map(([known, rest]) => concat([...(known ? logIn : []), ...rest].map(encodeRequest)));

const fields = fc.array(text, { maxLength: 22 });
const replies = fc.oneof(
  fc.tuple(fc.constantFrom("l", "n", "h", "w"), fields).map(([letter, texts]) => {
    return encodeTexts(letter, texts);
  }),
  fc
    .tuple(fc.constantFrom("node_info", "process_info", "pool_status" as const), fc.array(fields))
    .map(([kind, records]) => concat([...encodeArray(kind, records)])),
  fc.tuple(text, text).map(([message, detail]) => {
    return encodeError({ severity: "ERROR", sqlstate: "XX000", message, detail });
  }),
);

/** The result of a stream: the executed commands, the answers, and whether the connection is open. */
async function outcome(chunks: readonly Uint8Array[]): Promise<readonly unknown[]> {
  const fixture = new Fixture();
  const peer: Peer = fixture.connect();
  for (const chunk of chunks) await peer.sendBytes(chunk);
  await settled();
  const observed = peer.responses();
  // A client that is disconnected gets the reason, unless it has sent Terminate.
  const last = observed.at(-1);
  ok(!(last?.startsWith("E FATAL") ?? false) || peer.ended);
  ok(fixture.calls.length === 0 || observed.includes("r"));
  peer.handler.onClose();
  deepStrictEqual(fixture.timers.size, 0);
  ok(!fixture.logged.some((line) => line.includes("internal error")));
  return [fixture.calls, observed, peer.ended];
}

/** The only error that a program may throw because of an answer. */
function mayRefuse(act: () => void): void {
  try {
    act();
  } catch (error) {
    if (!(error instanceof PgpoolError)) throw error;
  }
}

export const pcpFuzzers: readonly Fuzzer[] = [
  fuzzer({
    name: "pcp_server",
    claim:
      "a PCP peer is answered or sent away, alike however its bytes are cut; nobody acts unknown",
    runs: 8_000,
    input: fc.tuple(mutated(requests), cuts),
    async check([stream, places]) {
      deepStrictEqual(await outcome(pieces(stream, places)), await outcome([stream]));
    },
  }),
  fuzzer({
    name: "pcp_client",
    claim: "a PCP server's answer is refused in words, or understood",
    runs: 40_000,
    input: mutated(replies),
    check(stream) {
      mayRefuse(() => {
        const cutter = replySplitter();
        const reader = new ReplyReader();
        cutter.push(stream);
        for (let piece = cutter.next(); piece !== undefined; piece = cutter.next()) {
          const frame = frameOf(piece);
          decodeReport(frame);
          const reply = reader.add(frame);
          for (const record of reply?.records ?? []) {
            mayRefuse(() => decodeNodeRecord(record));
            mayRefuse(() => decodeProcessRecord(record));
          }
          for (const json of reply?.texts ?? []) mayRefuse(() => decodeWatchdogInfo(json));
        }
        ok(cutter.allocated <= Math.max(8192, stream.length * 2));
      });
    },
  }),
];
