/** Executes the commands of the PgBouncer-compatible admin console. */

import {
  CONSOLE_HELP,
  type ConsoleCommand,
  ConsoleError,
  parseConsoleCommand,
} from "../core/admin/console_command.ts";
import { consoleTable } from "../core/admin/console_show.ts";
import { encodeTypedTable } from "../core/admin/table.ts";
import { commandComplete, noticeResponse } from "../core/wire/backend.ts";
import type { PcpServices } from "./services.ts";

/** Returns the response messages, without ReadyForQuery. Rejects with a PgpoolError. */
export async function handleConsoleQuery(
  text: string,
  operator: { readonly isReadOnly: boolean; readonly signal: AbortSignal },
  services: PcpServices,
): Promise<Uint8Array> {
  const command = parseConsoleCommand(text);
  if (command.kind === "show") return await show(command.what, services);
  if (operator.isReadOnly) throw new ConsoleError("admin access needed");
  await executeConsoleCommand(command, services, operator.signal);
  const tag = command.kind === "database" ? command.action : command.kind;
  return commandComplete(tag.toUpperCase());
}

async function show(
  what: Extract<ConsoleCommand, { kind: "show" }>["what"],
  services: PcpServices,
): Promise<Uint8Array> {
  if (what !== "help") {
    await services.refresh();
    const info = await services.consoleInfo({ withHosts: what === "dns_hosts" });
    return encodeTypedTable(consoleTable(what, services.view(), info));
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
  command: Exclude<ConsoleCommand, { kind: "show" }>,
  services: PcpServices,
  signal: AbortSignal,
): Promise<void> {
  switch (command.kind) {
    case "database":
      return await services.onDatabase(command.action, command.database, signal);
    case "kill_client":
      return await services.killClient(command.client);
    case "reload":
      return await services.reload("local");
    case "shutdown":
      return services.stop(command.waits ? "smart" : "fast", "local");
  }
}
