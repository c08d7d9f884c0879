/**
 * The PAM helper process. Reads one request per line, runs the conversation and writes the
 * response. Exits when the pipe closes.
 */
import { writeSync } from "node:fs";
import { createInterface } from "node:readline";
import type { PamRequest } from "../../../core/auth/pam.ts";
import { converse } from "./library.ts";

/** Not stdout, since PAM modules may print there. */
export const RESPONSE_DESCRIPTOR = 3;

export async function runPamHelper(): Promise<void> {
  for await (const line of createInterface({ input: process.stdin })) {
    const response = converse(JSON.parse(line) as PamRequest);
    writeSync(RESPONSE_DESCRIPTOR, `${JSON.stringify(response)}\n`);
  }
}
