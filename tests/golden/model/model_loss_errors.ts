/**
 * Compares a client's responses with those of a single server that fails wherever a loss was
 * reported.
 */
import * as fc from "fast-check";
import { decodeBackend, errorField } from "../../../core/wire/backend.ts";
import { FrameDecoder, frameOf } from "../../../core/wire/frame.ts";
import { decodeText } from "../../../core/wire/text.ts";
import type { Fixture } from "../fixture.ts";
import { asyncMessages } from "./model_postgres.ts";
import { isSame, type Report, runDirect, traceOf } from "./model_runner.ts";
import type { Script } from "./model_scripts.ts";

const isAnswer = (raw: Uint8Array) => !asyncMessages.has(decodeBackend(frameOf(raw)).kind);

/** The messages that the client has received, without notices and the like. */
export const responsesOf = ({ seen }: Fixture): Uint8Array[] =>
  [...new FrameDecoder({ bodySizeMax: 0x3fff_ffff }).push(seen)]
    .map(({ raw }) => raw)
    .filter(isAnswer);

export function reportsLoss(raw: Uint8Array): boolean {
  const message = decodeBackend(frameOf(raw));
  if (message.kind !== "ErrorResponse") return false;
  return errorField(message, "M")?.startsWith("unable to read data from DB node") === true;
}

/** NaN unless the message is a DataRow with a number. */
function numberIn(raw: Uint8Array | undefined): number {
  const message = raw && decodeBackend(frameOf(raw));
  const value = message?.kind === "DataRow" ? message.values[0] : undefined;
  return value ? Number(decodeText(value)) : Number.NaN;
}

/** Returns what that server holds in the end. `isReplicated`: pgpool replicates to the nodes. */
export function likeOneServer(
  received: readonly Uint8Array[],
  script: Script,
  report: Report,
  isReplicated = false,
) {
  const lines = traceOf(received);
  const losses = new Map<number, Uint8Array>();
  const lostValues = new Map<number, number>();
  for (;;) {
    const direct = runDirect(script, losses, isReplicated, lostValues);
    fc.pre(!(isReplicated && direct.differsInReplication));
    const answers = direct.output.filter(isAnswer);
    const expected = traceOf(answers);
    const length = Math.max(lines.length, expected.length);
    const wrong = Array.from({ length }, (_, i) => i).find(
      (i) => !isSame(expected[i] ?? "", lines[i] ?? ""),
    );
    if (wrong === undefined) return direct.store;
    const raw = received[wrong];
    if (raw !== undefined && reportsLoss(raw) && !losses.has(wrong)) {
      losses.set(wrong, raw);
      continue;
    }
    // As after a crash of PostgreSQL, nextval() can repeat the values of a request that was lost.
    const repeated = numberIn(answers[wrong]) - numberIn(raw);
    const loss = [...losses.keys()].findLast((at) => !lostValues.has(at));
    if (isReplicated && repeated > 0 && loss !== undefined) {
      lostValues.set(loss, repeated);
      continue;
    }
    report.record("expected", expected);
    report.record("told", lines);
    return report.fail(`message ${wrong}: expected ${expected[wrong]}, got ${lines[wrong]}`);
  }
}
