/** `pgpool pcp` commands that block, unblock and list statements. */

import { printableLine } from "../../core/base/printable.ts";
import type { PcpReply } from "../../core/pcp/reply.ts";
import type { PcpRequest } from "../../core/pcp/request.ts";
import {
  type BlockOptions,
  blockCommandText,
  blockTable,
  type StatementBlock,
  unblockCommandText,
} from "../../core/reports/console/statement_blocks.ts";
import { PcpFailure } from "../../pcp/client.ts";
import {
  type Command,
  defineCommand,
  type Flags,
  type Invocation,
  usageError,
} from "../cli/options.ts";
import { formatTable } from "../cli/table.ts";
import {
  type ConnectionValues,
  connectionFlags,
  connectPcp,
  defaultClientDeps,
  portOf,
  reportFlags,
} from "./connect.ts";
import { LOCAL_LOGIN_NOTE, withLocalLogin } from "./local_login.ts";
import { reportFailure } from "./pcp.ts";

const CELL_LENGTH_MAX = 80;
const QUERY_ID_NOTE = "QUERY_ID is shown by pgpool pcp statements and SHOW pool_holders.\n";

type Values = ConnectionValues & BlockOptions & { readonly json?: true };

type Program = {
  readonly name: string;
  readonly brief: string;
  readonly flags?: Flags;
  readonly takesId: boolean;
  readonly request: (queryId: string, values: Values) => PcpRequest;
  readonly format?: (reply: PcpReply, values: Values) => string;
};

function commandOf(program: Program): Command<Flags> {
  const { name, brief, takesId } = program;
  const command: Command<Flags> = defineCommand<Flags>({
    name: `pcp_${name}`,
    brief,
    usage: [takesId ? "[OPTION]... QUERY_ID" : "[OPTION]..."],
    flags: { ...connectionFlags, ...program.flags, json: reportFlags.json, help: reportFlags.help },
    notes: `${takesId ? QUERY_ID_NOTE : ""}${LOCAL_LOGIN_NOTE}`,
    misuse: { show: "hint", to: "stderr", exitCode: 1 },
    async run(parsed, operands, call) {
      const values = parsed as Values;
      const reject = (message: string) => usageError(command, call, message);
      const extra = operands[takesId ? 1 : 0];
      if (extra !== undefined) return reject(`unexpected argument "${extra}"`);
      if (takesId && operands.length === 0) return reject("missing QUERY_ID");
      if (portOf(values) === undefined) return reject(`Invalid port number "${values.port}"`);
      return await execute(program, operands[0] ?? "", values, call);
    },
  });
  return command;
}

async function execute(program: Program, queryId: string, values: Values, call: Invocation) {
  const warn = (line: string) => call.err(`${line}\n`);
  try {
    const login = await withLocalLogin(values, defaultClientDeps);
    const client = await connectPcp(login.values, login.deps, { warn });
    const pending = client.request(program.request(queryId, values));
    const reply = await pending.finally(() => client.close());
    const success = values.json
      ? JSON.stringify({ command: program.name, successful: true })
      : `${call.program} -- Command Successful`;
    call.out(`${program.format?.(reply, values) ?? success}\n`);
    return 0;
  } catch (error) {
    if (!(error instanceof PcpFailure)) throw error;
    return reportFailure(error, values, call, 1);
  }
}

function formatBlocks({ records }: PcpReply, { json }: Values): string {
  const blocks = records.map(([record = ""]): StatementBlock => JSON.parse(record));
  if (json) return JSON.stringify({ blocks });
  const { columns, rows } = blockTable(blocks);
  const cells = rows.map((row) => row.map((text = "") => printableLine(text, CELL_LENGTH_MAX)));
  return formatTable({ columns, rows: cells });
}

export const blockCommands = {
  block_statement: commandOf({
    name: "block_statement",
    brief: "reject a statement for all clients",
    flags: {
      duration: { arg: "TIME", brief: "lift the block after this time, such as 30s, 10min or 2h" },
      force: { brief: "accept an unknown ID, or one shared by unrelated statements" },
      shorten: { brief: "allow an existing block to end earlier" },
    },
    takesId: true,
    request: (queryId, values) => ({
      kind: "console",
      argument: blockCommandText(queryId, values),
    }),
  }),
  unblock_statement: commandOf({
    name: "unblock_statement",
    brief: "lift the block of a statement",
    takesId: true,
    request: (queryId) => ({ kind: "console", argument: unblockCommandText(queryId) }),
  }),
  blocked_statements: commandOf({
    name: "blocked_statements",
    brief: "list the blocked statements",
    takesId: false,
    request: () => ({ kind: "blocked_statements" }),
    format: formatBlocks,
  }),
} as const;
