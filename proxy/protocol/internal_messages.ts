/**
 * Extended-protocol messages for internal statements, under a reserved name. A simple query would
 * destroy the client's unnamed statement and portal.
 */
import { encodeFrontend, type NameTarget } from "../../core/wire/frontend.ts";

export const INTERNAL_NAME = "pgpool_ask";

export const syncMessage = encodeFrontend({ kind: "Sync" });
export const flushMessage = encodeFrontend({ kind: "Flush" });

export const closeOf = (name: string, target: NameTarget = "S"): Uint8Array =>
  encodeFrontend({ kind: "Close", target, name });

export const describeOf = (name: string): Uint8Array =>
  encodeFrontend({ kind: "Describe", target: "S", name });

/** Declares no parameter types. */
export const parseOf = (statement: string, sql: string): Uint8Array =>
  encodeFrontend({ kind: "Parse", statement, sql, parameterTypes: [] });

/** The statement has no parameters. */
export const bindOf = (portal: string, statement: string): Uint8Array =>
  encodeFrontend({
    kind: "Bind",
    portal,
    statement,
    parameterFormats: [],
    parameters: [],
    resultFormats: [],
  });

/** Bind and Execute for such a statement. Its portal has the same name. */
export const runMessagesOf = (name: string): readonly Uint8Array[] => [
  bindOf(name, name),
  encodeFrontend({ kind: "Execute", portal: name, rowsMax: 0 }),
];

/**
 * Parse, Bind, Execute, Close, Close. In a transaction the portal would outlive its statement and
 * block reuse of the name.
 */
export const runInternal = (sql: string): Uint8Array =>
  Buffer.concat([parseOf(INTERNAL_NAME, sql), ...runMessagesOf(INTERNAL_NAME), closeInternal]);

export const closeInternal = Buffer.concat([closeOf(INTERNAL_NAME, "P"), closeOf(INTERNAL_NAME)]);

/** Like `runInternal`, but first closes the leftovers of a failed internal statement. */
export const closeAndRun = (sql: string): Uint8Array =>
  Buffer.concat([closeInternal, runInternal(sql)]);

/** `closeAndRun` for each statement, followed by Sync. */
export const runInternalWithSync = (...statements: readonly string[]): Uint8Array =>
  Buffer.concat([closeInternal, ...statements.map(runInternal), syncMessage]);
