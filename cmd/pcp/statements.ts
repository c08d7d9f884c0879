/** `pgpool pcp statements` shows the statement statistics of a running server. */

import { printableLine } from "../../core/base/printable.ts";
import type { PcpReply } from "../../core/pcp/reply.ts";
import { statementTable } from "../../core/reports/show/statements.ts";
import {
  STATEMENT_ROWS_MAX,
  STATEMENT_SORT_KEYS,
  type Statements,
  statementsQuery,
  TRACKING_OFF,
} from "../../core/reports/view/statement_report.ts";
import { PcpFailure } from "../../pcp/client.ts";
import { type Command, defineCommand, usageError } from "../cli/options.ts";
import { formatTable } from "../cli/table.ts";
import { connectionFlags, connectPcp, defaultClientDeps, portOf, reportFlags } from "./connect.ts";
import { LOCAL_LOGIN_NOTE, withLocalLogin } from "./local_login.ts";
import { reportFailure } from "./pcp.ts";

const DEFAULT_LIMIT = 20;
const CELL_LENGTH_MAX = 80;
const SORT_KEYS = STATEMENT_SORT_KEYS.join(", ");

const flags = {
  ...connectionFlags,
  sort: { arg: "COLUMN", brief: "sort by this column, descending (default: total_ms)" },
  limit: { arg: "COUNT", brief: `number of statements (default: ${DEFAULT_LIMIT})` },
  json: reportFlags.json,
  help: reportFlags.help,
} as const;

export const statementsCommand: Command<typeof flags> = defineCommand({
  name: "pcp_statements",
  brief: "show the statements that take the most time",
  usage: ["[OPTION]..."],
  flags,
  notes: `COLUMN is one of ${SORT_KEYS}.
Requires track_statements. Without --json, statements are truncated to ${CELL_LENGTH_MAX} characters.
${LOCAL_LOGIN_NOTE}`,
  misuse: { show: "hint", to: "stderr", exitCode: 1 },
  async run(values, [extra], call) {
    const reject = (message: string) => usageError(statementsCommand, call, message);
    if (extra !== undefined) return reject(`unexpected argument "${extra}"`);
    if (portOf(values) === undefined) return reject(`Invalid port number "${values.port}"`);
    const sort = statementsQuery.shape.sort.safeParse(values.sort).data;
    if (!sort) return reject(`invalid sort column "${values.sort}", must be one of ${SORT_KEYS}`);
    const limit = statementsQuery.shape.limit.safeParse(values.limit ?? DEFAULT_LIMIT).data;
    if (!limit)
      return reject(`invalid limit "${values.limit}", must be between 1 and ${STATEMENT_ROWS_MAX}`);
    const warn = (line: string) => call.err(`${line}\n`);
    try {
      const login = await withLocalLogin(values, defaultClientDeps);
      const client = await connectPcp(login.values, login.deps, { warn });
      const pending = client.request({ kind: "statements", argument: `${sort} ${limit}` });
      const report = reportOf(await pending.finally(() => client.close()));
      if (!report.enabled && !values.json) warn(`NOTICE: ${TRACKING_OFF}`);
      call.out(`${values.json ? JSON.stringify(report) : formatReport(report)}\n`);
      return 0;
    } catch (error) {
      if (!(error instanceof PcpFailure)) throw error;
      return reportFailure(error, values, call, 1);
    }
  },
});

function reportOf({ records }: PcpReply): Statements {
  const [totals, ...statements] = records.map(([json = ""]) => JSON.parse(json));
  return { ...totals, statements };
}

function formatReport({ statements, total }: Statements): string {
  const { columns, rows } = statementTable(statements);
  const cells = rows.map((row) => row.map((text = "") => printableLine(text, CELL_LENGTH_MAX)));
  return `${formatTable({ columns, rows: cells })}\n(${rows.length} of ${total} statements)`;
}
