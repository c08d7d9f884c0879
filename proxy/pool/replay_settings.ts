/** Replays a session's settings on a replacement connection. */

import { BackendRefused } from "../../core/auth/client.ts";
import { BackendUnavailable } from "../../core/base/errors.ts";
import {
  resetParserSettings,
  setParserSettings,
} from "../../core/sql/analysis/setting_statements.ts";
import { catalogQueryOn } from "../catalog/backend_read.ts";
import type { DatabaseCatalog } from "../catalog/database_catalog.ts";
import { routingFactsOf } from "../catalog/routing_facts.ts";
import {
  endFunctionEffects,
  functionEffects,
  type PrimaryOnlyState,
} from "../routing/executed_functions.ts";
import type { Backend } from "../server/backend.ts";
import { queryRows } from "../server/backend_query.ts";

const QUERY_TIMEOUT_MS = 5000;

/** Terminates a session whose settings cannot be restored. */
export class SettingsLost extends BackendUnavailable {
  constructor(detail: string) {
    const fields = { sqlstate: "57P01", detail, hint: "Connect again." };
    super("the settings of this session were lost with its connection", fields);
  }
}

/** Closes the connection when it rejects. Another attempt may succeed, unless the error is `SettingsLost`. */
export async function replaySettings(
  backend: Backend,
  statements: readonly string[],
  made: PrimaryOnlyState,
  catalog: DatabaseCatalog,
  signal: AbortSignal,
): Promise<void> {
  const close = () => backend.close();
  signal.addEventListener("abort", close);
  try {
    await checkExecutedFunctions(backend, made, catalog);
    if (statements.length === 0) return;
    // The server parses a whole query string with the settings in effect at its start.
    await queryRows(backend, setParserSettings, QUERY_TIMEOUT_MS);
    // A statement may end with a comment.
    await queryRows(backend, [resetParserSettings, ...statements].join("\n;"), QUERY_TIMEOUT_MS);
  } catch (error) {
    close();
    if (!(error instanceof BackendRefused) || error.isTemporary) throw error;
    throw new SettingsLost(`DB node ${backend.node} rejected them: ${error.detail}`);
  } finally {
    signal.removeEventListener("abort", close);
  }
}

/** Rejects with `SettingsLost` if the source of an executed function appears to change a setting. */
export async function checkExecutedFunctions(
  backend: Backend,
  made: PrimaryOnlyState,
  catalog: DatabaseCatalog,
): Promise<void> {
  if (await mayHaveSetInFunctions(backend, made, catalog))
    throw new SettingsLost("A function or DO block that it has run may have changed them.");
}

/**
 * A session that read only on the primary has not looked these functions up yet. Dropped or
 * unreadable functions count as stateless.
 */
async function mayHaveSetInFunctions(
  backend: Backend,
  made: PrimaryOnlyState,
  catalog: DatabaseCatalog,
): Promise<boolean> {
  endFunctionEffects(made); // their transaction may have ended by an error
  if (made.executedFunctions.size === 0) return false;
  const query = catalogQueryOn(backend, QUERY_TIMEOUT_MS);
  const model = await catalog.sourceOn(backend.node).load(query).catch(noneIfForbidden);
  return functionEffects(made, model ? routingFactsOf(model) : noFunctions) === "settings";
}

const noFunctions = { function: () => undefined };

function noneIfForbidden(error: unknown): undefined {
  if (error instanceof BackendRefused && error.code === "42501") return undefined;
  throw error;
}
