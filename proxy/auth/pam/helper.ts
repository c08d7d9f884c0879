/**
 * The PAM helper process. Reads one request per line, runs the conversation and writes the
 * response. Exits when the pipe closes.
 */
import { writeSync } from "node:fs";
import { createInterface } from "node:readline";
import type { PamQuestion } from "../../../core/auth/pam.ts";
import { converse } from "./library.ts";

/** Not stdout, since PAM modules may print there. */
export const ANSWER_DESCRIPTOR = 3;

export async function answerForPam(): Promise<void> {
  for await (const line of createInterface({ input: process.stdin })) {
    const answer = converse(JSON.parse(line) as PamQuestion);
    writeSync(ANSWER_DESCRIPTOR, `${JSON.stringify(answer)}\n`);
  }
}
