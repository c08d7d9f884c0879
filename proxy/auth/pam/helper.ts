/**
 * The process that calls PAM for the server: it reads a question on each line, runs the PAM conversation,
 * and writes the answer. It ends when the server closes the pipe.
 */
import { writeSync } from "node:fs";
import { createInterface } from "node:readline";
import type { PamQuestion } from "../../../core/auth/pam.ts";
import { converse } from "./library.ts";

/** Not 1, since PAM modules may print there. */
export const ANSWER_DESCRIPTOR = 3;

export async function answerForPam(): Promise<void> {
  for await (const line of createInterface({ input: process.stdin })) {
    const answer = converse(JSON.parse(line) as PamQuestion);
    writeSync(ANSWER_DESCRIPTOR, `${JSON.stringify(answer)}\n`);
  }
}
