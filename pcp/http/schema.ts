/** Schemas of the JSON API. Types, validation, `GET /api` and the manual are derived from them. */

import { z } from "zod";
import { verdicts } from "../../core/failover/diagnosis/verdict.ts";
import type { PcpRequest } from "../../core/pcp/request.ts";
import { type CommandArguments, commandText } from "../../core/reports/console/command.ts";
import { DURATION_PATTERN } from "../../core/reports/console/duration.ts";
import {
  blockCommandText,
  QUERY_ID_PATTERN,
  statementBlockSchema,
  unblockCommandText,
} from "../../core/reports/console/statement_blocks.ts";
import { statementsQuery, statementsSchema } from "../../core/reports/view/statement_report.ts";
import { nodeSchema, summarySchema, time } from "../../core/reports/view/summary_schema.ts";

export type {
  StatementRow,
  StatementSort,
  Statements,
} from "../../core/reports/view/statement_report.ts";
export type { NodeSummary, PoolSummary } from "../../core/reports/view/summary_schema.ts";

const nodeId = z.int().min(0).max(127).describe("node ID");
const database = z.string().min(1);
const expectedNode = z
  .strictObject({
    hostname: z.string(),
    port: z.int(),
    role: nodeSchema.shape.role,
    primary: nodeId.nullable().describe("the node ID of the primary, or null"),
  })
  .partial();
export type ExpectedNode = z.infer<typeof expectedNode>;
export const nodeInput = z.strictObject({
  node_id: nodeId,
  expected: expectedNode.optional().describe("fail unless /api/overview still has these values"),
});
const optionalDatabaseInput = z.strictObject({
  database: database.optional().describe("all if omitted"),
});
const databaseInput = z.strictObject({ database });
const emptyInput = z.strictObject({});
const statementInput = z.strictObject({
  query_id: z.string().regex(QUERY_ID_PATTERN, "expected 16 hexadecimal digits"),
});

/** Returns the same document as `pgpool pcp NAME --json`. */
export type GetEndpoint = {
  readonly brief: string;
  readonly input: z.ZodType<{ readonly node_id?: number | undefined }>;
  readonly request: (input: { readonly node_id?: number | undefined }) => PcpRequest;
};

const getEndpoint = (
  brief: string,
  request: GetEndpoint["request"],
  input: GetEndpoint["input"] = emptyInput,
) => ({
  brief,
  input,
  request,
});

const asText = (id: number | undefined, fallback: string): string => id?.toString() ?? fallback;
const optionalNodeInput = z.strictObject({
  node_id: z.coerce.number().pipe(nodeId).optional().describe("all if omitted"),
});

export const getEndpoints = {
  node_info: getEndpoint(
    "node status",
    ({ node_id }) => ({ kind: "node_info", argument: asText(node_id, "-1") }),
    optionalNodeInput,
  ),
  node_count: getEndpoint("number of nodes", () => ({ kind: "node_count" })),
  health_check_stats: getEndpoint(
    "health check statistics of a node",
    ({ node_id }) => ({ kind: "health_check_stats", argument: asText(node_id, "0") }),
    z.strictObject({ node_id: z.coerce.number().pipe(nodeId) }),
  ),
  proc_count: getEndpoint("client slot IDs", () => ({
    kind: "process_list",
  })),
  proc_info: getEndpoint("client slots and their connections", () => ({
    kind: "process_info",
    argument: "0",
  })),
  pool_status: getEndpoint("current configuration", () => ({ kind: "pool_status" })),
  watchdog_info: getEndpoint("watchdog cluster status", () => ({
    kind: "watchdog_info",
    argument: "-1",
  })),
} as const satisfies { readonly [name: string]: GetEndpoint };

/** A POST endpoint, equivalent to the pcp program of the same name. */
export type Action<Input = unknown> = {
  readonly brief: string;
  readonly input: z.ZodType<Input>;
  readonly request: (input: Input) => PcpRequest;
};

const action = <Input>(
  brief: string,
  input: z.ZodType<Input>,
  request: (input: Input) => PcpRequest,
): Action<Input> => ({ brief, input, request });

const consoleRequest = (verb: string, input: CommandArguments): PcpRequest => ({
  kind: "console",
  argument: commandText(verb, input),
});

const duration = z
  .string('expected a string such as "30s", "10min" or "2h"')
  .regex(DURATION_PATTERN, "expected a time such as 30s, 10min or 2h")
  .optional()
  .describe("such as `10min`; unlimited if omitted");
const peers = z.boolean().default(false).describe("also on all peers");
const gracefully = z.boolean().default(false).describe("drain open transactions first");

export const attachInput = nodeInput.extend({
  force: z.boolean().default(false).describe("even if its server is down"),
});

export const actions = {
  attach_node: action("attach a node", attachInput, ({ node_id }) => ({
    kind: "attach_node",
    argument: String(node_id),
  })),
  detach_node: action(
    "detach a node",
    nodeInput.extend({ gracefully }),
    ({ node_id, gracefully }) => ({ kind: "detach_node", argument: String(node_id), gracefully }),
  ),
  promote_node: action(
    "mark a node as the primary, or switch over to it",
    nodeInput
      .extend({
        gracefully,
        force: z
          .boolean()
          .default(false)
          .describe("promote even if commits are lost; needs switchover while there is a primary"),
        switchover: z
          .boolean()
          .default(false)
          .describe("replace the current primary, by the built-in switchover or failover_command"),
        dry_run: z
          .boolean()
          .default(false)
          .describe("only check the switchover, and list what it would lose or strand"),
      })
      .refine(
        ({ dry_run, switchover, force }) => !dry_run || (switchover && !force),
        "dry_run requires switchover, and cannot be used with force",
      ),
    ({ node_id, dry_run, expected: _, ...options }) =>
      dry_run
        ? { kind: "switchover_dry_run", argument: String(node_id) }
        : { kind: "promote_node", argument: String(node_id), ...options },
  ),
  recovery_node: action("rebuild a node by online recovery", nodeInput, ({ node_id }) => ({
    kind: "recovery_node",
    argument: String(node_id),
  })),
  reload_config: action("reload the configuration", emptyInput.extend({ peers }), (input) =>
    input.peers ? consoleRequest("RELOAD", input) : { kind: "reload", scope: "local" },
  ),
  log_rotate: action("rotate the log file", emptyInput, () => ({
    kind: "rotate_log",
    scope: "local",
  })),
  invalidate_query_cache: action("clear the query cache", emptyInput, () => ({
    kind: "invalidate_cache",
  })),
  reset_statements: action("reset the statement statistics", emptyInput, () => ({
    kind: "console",
    argument: "RESET pool_statements",
  })),
  block_statement: action(
    "reject a statement for all clients",
    statementInput.extend({
      duration,
      force: z
        .boolean()
        .default(false)
        .describe("accept an unknown ID, or one shared by unrelated statements"),
      shorten: z.boolean().default(false).describe("allow an existing block to end earlier"),
    }),
    ({ query_id, ...options }) => ({
      kind: "console",
      argument: blockCommandText(query_id, options),
    }),
  ),
  unblock_statement: action("lift the block of a statement", statementInput, ({ query_id }) => ({
    kind: "console",
    argument: unblockCommandText(query_id),
  })),
  stop_pgpool: action(
    "stop pgpool",
    z.strictObject({ mode: z.enum(["smart", "fast", "immediate"]).default("smart") }),
    ({ mode }) => ({ kind: "stop", scope: "local", mode: mode.charAt(0) }),
  ),
  pause: action(
    "pause new transactions",
    optionalDatabaseInput.extend({ duration, peers }),
    (input) => consoleRequest("PAUSE", input),
  ),
  resume: action("resume paused clients", optionalDatabaseInput.extend({ peers }), (input) =>
    consoleRequest("RESUME", input),
  ),
  disable: action("reject new clients", databaseInput, (input) => consoleRequest("DISABLE", input)),
  enable: action("allow new clients", databaseInput, (input) => consoleRequest("ENABLE", input)),
  kill: action("disconnect a database's clients and pause it", databaseInput, (input) =>
    consoleRequest("KILL", input),
  ),
  kill_client: action(
    "disconnect a client",
    z.strictObject({ client: z.int().min(1).describe("client ID, from /api/sessions") }),
    ({ client }) => ({ kind: "console", argument: `KILL_CLIENT ${client}` }),
  ),
  reconnect: action("close server connections on release", optionalDatabaseInput, (input) =>
    consoleRequest("RECONNECT", input),
  ),
} as const;

export type ActionName = keyof typeof actions;
export type ActionInput<N extends ActionName> = z.input<(typeof actions)[N]["input"]>;

// --- Dashboard ---

const count = z.number();

const sessionSchema = z.object({
  client: count.describe("client ID, which later clients do not reuse"),
  database: z.string(),
  user: z.string(),
  application: z.string(),
  address: z.string(),
  state: z.string(),
  since: time,
  heard_at: time,
  server: z.string().nullable().describe("standalone server; if set, node IDs do not apply"),
  connections: z
    .array(z.object({ node_id: count, pid: count }))
    .readonly()
    .describe("server connections that the client holds"),
  held_since: time.nullable().describe("when it acquired the oldest of them, within a second"),
  pin_reason: z.string().nullable(),
  share_reason: z
    .string()
    .nullable()
    .describe("LISTEN while it shares a connection with listeners"),
  statements: z
    .array(z.object({ node_id: count, text: z.string() }))
    .readonly()
    .describe("last statement sent to each node"),
});
export const sessionsSchema = z.object({
  total: count.describe("number of matches before the limit is applied"),
  sessions: z.array(sessionSchema).readonly(),
});
export type Sessions = z.infer<typeof sessionsSchema>;
export type SessionRow = z.infer<typeof sessionSchema>;

const verdict = z.enum(verdicts);
export const overviewSchema = summarySchema.extend({
  verdict: verdict.describe("`pgpool doctor` exits with 1 for a warning or worse"),
  findings: z
    .array(z.object({ kind: z.string(), node_id: count.nullable(), verdict, message: z.string() }))
    .readonly()
    .describe("from the periodic checks and the configuration, most severe first"),
  promoter: z
    .enum(["builtin", "script", "none"])
    .describe("what promotes a standby on request; script is failover_command"),
  recovery: z
    .object({
      node_id: count,
      step: z.string(),
      share: count.nullable().describe("completed part of the step, from 0 to 1; null if unknown"),
    })
    .nullable()
    .describe("the online recovery that this pgpool is running"),
  standalone_servers: z
    .array(z.string())
    .readonly()
    .describe("of the pools file, which are not monitored"),
  blockers: z.array(sessionSchema).readonly().describe("the clients at the head of lock chains"),
  watchdog: z
    .object({
      quorum: z.boolean(),
      virtual_address: z.string(),
      members: z
        .array(z.object({ name: z.string(), hostname: z.string(), port: count, state: z.string() }))
        .readonly(),
    })
    .nullable(),
});
export type Overview = z.infer<typeof overviewSchema>;

export const sessionsQuery = z.strictObject({
  search: z
    .string()
    .max(200)
    .default("")
    .describe("substring to match in any text field or process ID"),
  limit: z.coerce.number().int().min(1).max(1000).default(100),
});

const latency = count.nullable().describe("null if there was no request");
const sampleSchema = z.object({
  at: time,
  queries_per_second: count.describe("over ten seconds, like the other rates and the latencies"),
  transactions_per_second: count,
  node_statements_per_second: z.array(count).readonly().describe("by node ID"),
  server_errors_per_second: count,
  login_failures_per_second: count,
  pool_timeouts_per_second: count,
  median_ms: latency,
  p95_ms: latency,
  overhead_ms: latency,
  connected: count.describe("clients, like the following counts"),
  active: count,
  waiting: count,
});
export const historySchema = z.object({
  samples: z.array(sampleSchema).readonly().describe("one every two seconds, oldest first"),
});
export type History = z.infer<typeof historySchema>;

const blocksSchema = z.object({ blocks: z.array(statementBlockSchema).readonly() });
export type Blocks = z.infer<typeof blocksSchema>;

export type Endpoints = {
  readonly [name: string]: {
    readonly brief: string;
    readonly input?: z.ZodType;
    readonly response?: z.ZodType;
  };
};

const dashboardEndpoints: Endpoints = {
  overview: {
    brief: "summary of nodes, clients, pools, read routing, latency and events",
    response: overviewSchema,
  },
  history: {
    brief: "throughput, latency, errors and clients of the last five minutes",
    response: historySchema,
  },
  sessions: {
    brief: "client sessions and their statements",
    input: sessionsQuery,
    response: sessionsSchema,
  },
  statements: { brief: "statement statistics", input: statementsQuery, response: statementsSchema },
  blocked_statements: { brief: "blocked statements", response: blocksSchema },
};

export const endpointsByMethod = { GET: { ...getEndpoints, ...dashboardEndpoints }, POST: actions };

/** The description of the whole API, for `GET /api`. */
export function description(): object {
  const describe = (endpoints: Endpoints) =>
    Object.fromEntries(
      Object.entries(endpoints).map(([name, { brief, input, response }]) => [
        `/api/${name}`,
        {
          brief,
          input: input && z.toJSONSchema(input, { io: "input", unrepresentable: "any" }),
          answer: response && z.toJSONSchema(response),
        },
      ]),
    );
  return { GET: describe(endpointsByMethod.GET), POST: describe(endpointsByMethod.POST) };
}
