/** `pgpool console` runs admin console commands through PCP or the control socket, where psql is not installed. */
import { createInterface } from "node:readline";
import { printableLine } from "../../core/base/printable.ts";
import { decodeBackend, errorField } from "../../core/wire/backend.ts";
import { frameOf, HEADER_SIZE } from "../../core/wire/frame.ts";
import { decodeText } from "../../core/wire/text.ts";
import { PcpFailure } from "../../pcp/client.ts";
import { callControl, listLocalServers, onlyServer } from "../cli/control_socket.ts";
import { CommandFailure } from "../cli/failure.ts";
import { defineCommand, type Invocation } from "../cli/options.ts";
import { formatTable } from "../cli/table.ts";
import { connectPcp, defaultClientDeps } from "../pcp/connect.ts";
import { findInitConfig, isSelected, readConfig, withLocalLogin } from "../pcp/local_login.ts";

export const consoleCommand = defineCommand({
  name: "pgpool console",
  brief: "run admin console commands, such as SHOW POOLS",
  usage: ["[COMMAND]"],
  flags: { help: { short: "?", brief: "print this help" } },
  notes: `Uses the login that "pgpool init" wrote to the current or the default directory, or else reaches this
user's pgpool that was started from URLs or in a container. If there are several, PGPOOL_PARAMS_PORT
selects one. Without COMMAND, it reads one command per line from standard input. SHOW HELP lists the
commands. The exit code is 1 if a command fails, which also ends a script.
`,
  misuse: { show: "hint", to: "stderr", exitCode: 2 },
  async run(_, operands, call) {
    const send = await findServer(call);
    if (operands.length > 0) return printResponse(await send(operands.join(" ")), call) ? 0 : 1;
    const isInteractive = process.stdin.isTTY === true;
    const lines = createInterface({
      input: process.stdin,
      ...(isInteractive && { output: process.stdout }),
      prompt: "pgpool=# ",
    });
    // Like the default action: exiting cancels a command that waits.
    lines.on("SIGINT", () => process.exit(130));
    if (isInteractive) lines.prompt();
    for await (const line of lines) {
      const command = line.trim();
      if (/^(\\q|quit|exit);?$/i.test(command)) break;
      const isEmpty = command === "" || command.startsWith("--");
      if (!isEmpty && !printResponse(await send(command), call) && !isInteractive) return 1;
      if (isInteractive) lines.prompt();
    }
    return 0;
  },
});

/** Resolves to the response messages in base64. */
type Send = (command: string) => Promise<string>;

async function findServer(call: Invocation): Promise<Send> {
  const { PGPOOL_PARAMS_PORT } = process.env;
  const file = findInitConfig();
  const port = file === undefined || PGPOOL_PARAMS_PORT ? undefined : (await readConfig(file)).port;
  // A control socket is preferred, because it works even if PCP is disabled.
  const servers = await listLocalServers(process.env, port === undefined ? [] : [`port=${port}`]);
  const server = onlyServer(servers);
  if (server !== undefined)
    return (command) => callControl(server.path, { kind: "console", command });
  if (file !== undefined && (await isSelected(file)))
    return (command) => sendByPcp(file, command, call);
  throw new CommandFailure("found no running pgpool with a control socket", {
    hint: "Run this command as pgpool's user, with the same PGPOOL_RUN_DIR, or in the directory that pgpool init wrote. For other configuration files, set admin_users and connect to the database pgpool with psql.",
    exitCode: 1,
  });
}

async function sendByPcp(file: string, argument: string, call: Invocation): Promise<string> {
  const { values, deps } = await withLocalLogin({ "config-file": file }, defaultClientDeps);
  try {
    const client = await connectPcp(values, deps, { warn: (line) => call.err(`${line}\n`) });
    const pending = client.request({ kind: "console_query", argument });
    return (await pending.finally(() => client.close())).records.flat().join("");
  } catch (error) {
    if (!(error instanceof PcpFailure)) throw error;
    throw new CommandFailure(error.message, { detail: error.detail, exitCode: 1 });
  }
}

/** Prints the response as psql does. Returns false on an error. */
export function printResponse(response: string, call: Invocation): boolean {
  let columns: readonly string[] | undefined;
  const rows: (string | null)[][] = [];
  for (const message of messagesOf(Buffer.from(response, "base64"))) {
    switch (message.kind) {
      case "RowDescription":
        columns = message.fields.map(({ name }) => name);
        break;
      case "DataRow":
        // Clients choose some values, which must not control the terminal.
        rows.push(message.values.map((value) => value && printableLine(decodeText(value))));
        break;
      case "CommandComplete":
        call.out(`${columns === undefined ? message.tag : formatTable({ columns, rows })}\n`);
        break;
      case "NoticeResponse":
      case "ErrorResponse":
        for (const [label, code] of [
          [errorField(message, "S"), "M"],
          ["DETAIL", "D"],
          ["HINT", "H"],
        ] as const) {
          const text = errorField(message, code);
          if (text !== undefined) call.err(`${label}:  ${text}\n`);
        }
        if (message.kind === "ErrorResponse") return false;
    }
  }
  return true;
}

function* messagesOf(bytes: Buffer) {
  for (let at = 0; at + HEADER_SIZE <= bytes.length;) {
    const end = at + 1 + bytes.readInt32BE(at + 1);
    yield decodeBackend(frameOf(bytes.subarray(at, end)));
    at = end;
  }
}
