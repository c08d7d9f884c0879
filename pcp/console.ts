/** Executes the commands of the PgBouncer-compatible admin console. */

import { PgpoolError } from "../core/base/errors.ts";
import {
  CONSOLE_HELP,
  type ConsoleCommand,
  ConsoleError,
  parseConsoleCommand,
  requireListed,
} from "../core/reports/console/command.ts";
import { consoleTable } from "../core/reports/console/show.ts";
import { blockTable } from "../core/reports/console/statement_blocks.ts";
import { encodeTypedTable } from "../core/reports/show/table.ts";
import { commandComplete, noticeResponse, toErrorResponse } from "../core/wire/backend.ts";
import type { PcpServices } from "./services.ts";

/** Drivers set these after they connect. */
const DRIVER_SETTINGS = [
  "client_encoding",
  "datestyle",
  "default_transaction_isolation",
  "standard_conforming_strings",
  "timezone",
];

/** Returns the response messages, without ReadyForQuery. Rejects with a PgpoolError. */
export async function handleConsoleQuery(
  text: string,
  operator: { readonly isReadOnly: boolean; readonly signal: AbortSignal },
  services: PcpServices,
): Promise<Uint8Array> {
  const command = parseConsoleCommand(text);
  if (command.kind === "show") return await show(command.what, services);
  if (command.kind === "set" && DRIVER_SETTINGS.includes(command.name))
    return setResponse(["SET ignored"]);
  if (operator.isReadOnly) throw new ConsoleError("admin access needed");
  if (command.kind === "set") return set(command, services);
  await executeConsoleCommand(command, services, operator.signal);
  const tag = "action" in command ? command.action : command.kind;
  return commandComplete(tag.toUpperCase());
}

/** For `pgpool console`: the response messages in base64, including an error. */
export async function respondToOwner(
  text: string,
  services: PcpServices,
  signal: AbortSignal,
): Promise<string> {
  const messages = await handleConsoleQuery(text, { isReadOnly: false, signal }, services).catch(
    (error: unknown) =>
      toErrorResponse(error instanceof PgpoolError ? error : new PgpoolError(String(error))),
  );
  return Buffer.from(messages).toString("base64");
}

function set(
  { name, value }: Extract<ConsoleCommand, { kind: "set" }>,
  { pgbouncer }: PcpServices,
): Uint8Array {
  if (pgbouncer !== undefined) return setResponse(pgbouncer.set(name, value));
  throw new ConsoleError("parameters cannot be changed from the console", {
    hint: "Edit pgpool.conf and run RELOAD.",
  });
}

const setResponse = (notices: readonly string[]): Uint8Array =>
  Buffer.concat([
    ...notices.map((message) => noticeResponse({ severity: "NOTICE", code: "00000", message })),
    commandComplete("SET"),
  ]);

async function show(
  what: Extract<ConsoleCommand, { kind: "show" }>["what"],
  services: PcpServices,
): Promise<Uint8Array> {
  if (what === "blocked_statements") return encodeTypedTable(blockTable(services.blocks.all));
  if (what !== "help") {
    await services.refresh();
    const info = await services.consoleInfo({ withHosts: what === "dns_hosts" });
    const statements = what === "pool_statements" ? await services.statements() : [];
    if (what === "pool_locks") await services.checkLocks();
    const view = { ...services.view(), statements: () => statements };
    return encodeTypedTable(consoleTable(what, view, info));
  }
  const usage = {
    severity: "NOTICE" as const,
    code: "00000",
    message: "Console usage",
    detail: CONSOLE_HELP,
  };
  return Buffer.concat([noticeResponse(usage), commandComplete("SHOW")]);
}

/** Resolves when the command completes. */
export async function executeConsoleCommand(
  command: Exclude<ConsoleCommand, { kind: "show" | "set" }>,
  services: PcpServices,
  signal: AbortSignal,
): Promise<void> {
  switch (command.kind) {
    case "database":
      // Other actions must still work for an entry that a reload has removed.
      if (command.action === "pause" || command.action === "disable")
        requireListed(services.view().config, command.database);
      return await services.onDatabase(
        command.action,
        command.database,
        signal,
        command.durationMs,
      );
    case "peers":
      return await services.onPeers(command, signal);
    case "kill_client":
      return await services.killClient(command.client);
    case "reset":
      return await services.resetStatements();
    case "block_statement":
      return await services.blocks.block(command);
    case "unblock_statement":
      return await services.blocks.unblock(command.queryId);
    case "check_move":
      return await services.checkMove(command.from, command.to);
    case "reload":
      return await services.reload("local");
    case "shutdown":
      if (command.waitsFor === "servers" && services.pgbouncer)
        return services.pgbouncer.stopAfterRelease();
      return services.stop(command.waitsFor ? "smart" : "fast");
  }
}
