/** `pgpool console` runs admin console commands through the control socket, where psql is not installed. */
import { createInterface } from "node:readline";
import { printableLine } from "../../core/base/printable.ts";
import { decodeBackend, errorField } from "../../core/wire/backend.ts";
import { frameOf, HEADER_SIZE } from "../../core/wire/frame.ts";
import { decodeText } from "../../core/wire/text.ts";
import { callControl, listLocalServers, onlyServer } from "../cli/control_socket.ts";
import { CommandFailure } from "../cli/failure.ts";
import { defineCommand, type Invocation } from "../cli/options.ts";
import { formatTable } from "../cli/table.ts";
import { requireSameInstance } from "../pcp/local_login.ts";

export const consoleCommand = defineCommand({
  name: "pgpool console",
  brief: "run admin console commands, such as SHOW POOLS",
  usage: ["[COMMAND]"],
  flags: { help: { short: "?", brief: "print this help" } },
  notes: `Connects to this user's pgpool that was started from URLs or in a container, and needs no password.
If there are several, PGPOOL_PARAMS_PORT selects one. Without COMMAND, it reads one command per line
from standard input. SHOW HELP lists the commands. The exit code is 1 if a command fails, which also
ends a script.
`,
  misuse: { show: "hint", to: "stderr", exitCode: 2 },
  async run(_, operands, call) {
    const { path } = await findServer();
    if (operands.length > 0) return (await execute(path, operands.join(" "), call)) ? 0 : 1;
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
      if (!isEmpty && !(await execute(path, command, call)) && !isInteractive) return 1;
      if (isInteractive) lines.prompt();
    }
    return 0;
  },
});

async function findServer() {
  const server = onlyServer(await listLocalServers(process.env));
  if (server !== undefined) {
    await requireSameInstance(server.port, process.env);
    return server;
  }
  throw new CommandFailure("found no running pgpool with a control socket", {
    hint: "Run this command as pgpool's user, with the same PGPOOL_RUN_DIR. For a pgpool that was started from a configuration file, set admin_users and connect to the database pgpool with psql.",
    exitCode: 1,
  });
}

/** Prints the response as psql does. Resolves to false on an error. */
async function execute(path: string, command: string, call: Invocation): Promise<boolean> {
  const response = await callControl<string>(path, { kind: "console", command });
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
