/** Replays a session's settings on a replacement connection. */
import { BackendRefused } from "../../core/auth/client.ts";
import { BackendUnavailable } from "../../core/base/errors.ts";
import type { Backend } from "../backend/backend.ts";
import { queryRows } from "../backend/backend_query.ts";
import { functionAnswer, functionSql } from "../cache/function_question.ts";
import { endRan, leftByFunctions, type SettingsMade } from "../routing/ran_functions.ts";

const ANSWER_WITHIN_MS = 5000;
const readAsLogged = "SET client_encoding = 'UTF8'; SET standard_conforming_strings = on";
const readAsAtLogin = "RESET client_encoding; RESET standard_conforming_strings";

/** Terminates a session whose settings cannot be restored. */
export class SettingsLost extends BackendUnavailable {
  constructor(detail: string) {
    const fields = { sqlstate: "57P01", detail, hint: "Connect again." };
    super("the settings of this session were lost with its connection", fields);
  }
}

/** Closes the connection when it rejects. Another attempt may succeed, unless the error is `SettingsLost`. */
export async function repeatSettings(
  backend: Backend,
  statements: readonly string[],
  made: SettingsMade,
  signal: AbortSignal,
): Promise<void> {
  const close = () => backend.close();
  signal.addEventListener("abort", close);
  try {
    if (await mayHaveSetInFunctions(backend, made))
      throw new SettingsLost("A function or DO block that it has run may have changed them.");
    if (statements.length === 0) return;
    // The server parses a whole query string with the settings in effect at its start.
    await queryRows(backend, readAsLogged, ANSWER_WITHIN_MS);
    // A statement may end with a comment.
    await queryRows(backend, [readAsAtLogin, ...statements].join("\n;"), ANSWER_WITHIN_MS);
  } catch (error) {
    close();
    if (!(error instanceof BackendRefused) || error.isTemporary) throw error;
    throw new SettingsLost(`DB node ${backend.node} has refused them: ${error.detail}`);
  } finally {
    signal.removeEventListener("abort", close);
  }
}

/**
 * A session that read only on the primary has not looked these functions up yet. Dropped or
 * unreadable functions count as stateless.
 */
async function mayHaveSetInFunctions(backend: Backend, made: SettingsMade): Promise<boolean> {
  endRan(made); // their transaction may have ended by an error
  if (made.ran.size === 0) return false;
  const calls = [...made.ran.values()].flatMap(({ called, answer }) => (answer ? [] : [called]));
  const question = `SELECT ${calls.map(functionSql).join(", ")}`;
  const [row = []] = await queryRows(backend, question, ANSWER_WITHIN_MS).catch(noneIfForbidden);
  const answers = new Map(calls.map(({ key }, at) => [key, functionAnswer(row[at] ?? "")]));
  return leftByFunctions(made, { function: ({ key }) => answers.get(key) }) === "settings";
}

function noneIfForbidden(error: unknown): readonly never[] {
  if (error instanceof BackendRefused && error.code === "42501") return [];
  throw error;
}
