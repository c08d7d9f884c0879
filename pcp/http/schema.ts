/** Schemas of the JSON API. Types, validation, `GET /api` and the manual are derived from them. */
import { z } from "zod";
import type { PcpRequest } from "../../core/pcp/request.ts";

const nodeId = z.int().min(0).max(127).describe("number of the node");
const database = z.string().min(1);
const nodeInput = z.strictObject({ node_id: nodeId });
const optionalDatabaseInput = z.strictObject({
  database: database.optional().describe("all, where none is named"),
});
const databaseInput = z.strictObject({ database });
const emptyInput = z.strictObject({});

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
  node_id: z.coerce.number().pipe(nodeId).optional().describe("all, where none is named"),
});

export const getEndpoints = {
  node_info: getEndpoint(
    "the servers",
    ({ node_id }) => ({ kind: "node_info", argument: asText(node_id, "-1") }),
    optionalNodeInput,
  ),
  node_count: getEndpoint("how many there are", () => ({ kind: "node_count" })),
  health_check_stats: getEndpoint(
    "what the health check of a server has counted",
    ({ node_id }) => ({ kind: "health_check_stats", argument: asText(node_id, "0") }),
    z.strictObject({ node_id: z.coerce.number().pipe(nodeId) }),
  ),
  proc_count: getEndpoint("the numbers of the places for clients", () => ({
    kind: "process_list",
  })),
  proc_info: getEndpoint("the places and their connections", () => ({
    kind: "process_info",
    argument: "0",
  })),
  pool_status: getEndpoint("the configuration in force", () => ({ kind: "pool_status" })),
  watchdog_info: getEndpoint("the cluster of pgpools", () => ({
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

const consoleRequest = (
  verb: string,
  input: { readonly database?: string | undefined },
): PcpRequest => {
  const name = input.database === undefined ? "" : ` "${input.database.replaceAll('"', '""')}"`;
  return { kind: "console", argument: `${verb}${name}` };
};

const gracefully = z
  .boolean()
  .default(false)
  .describe("let the transactions on the node end first");

export const actions = {
  attach_node: action("give a server back to the cluster", nodeInput, ({ node_id }) => ({
    kind: "attach_node",
    argument: String(node_id),
  })),
  detach_node: action(
    "take a server out of the cluster",
    nodeInput.extend({ gracefully }),
    ({ node_id, ...options }) => ({ kind: "detach_node", argument: String(node_id), ...options }),
  ),
  promote_node: action(
    "make a server the primary",
    nodeInput.extend({
      gracefully,
      switchover: z.boolean().default(false).describe("detach the present primary for it"),
    }),
    ({ node_id, ...options }) => ({ kind: "promote_node", argument: String(node_id), ...options }),
  ),
  recovery_node: action("build a server anew by online recovery", nodeInput, ({ node_id }) => ({
    kind: "recovery_node",
    argument: String(node_id),
  })),
  reload_config: action("read the configuration again", emptyInput, () => ({
    kind: "reload",
    scope: "local",
  })),
  log_rotate: action("begin a new log file", emptyInput, () => ({
    kind: "rotate_log",
    scope: "local",
  })),
  invalidate_query_cache: action("forget all cached results", emptyInput, () => ({
    kind: "invalidate_cache",
  })),
  stop_pgpool: action(
    "stop pgpool",
    z.strictObject({ mode: z.enum(["smart", "fast", "immediate"]).default("smart") }),
    ({ mode }) => ({ kind: "stop", scope: "local", mode: mode.charAt(0) }),
  ),
  pause: action("let clients wait", optionalDatabaseInput, (input) =>
    consoleRequest("PAUSE", input),
  ),
  resume: action("let them go on", optionalDatabaseInput, (input) =>
    consoleRequest("RESUME", input),
  ),
  disable: action("take no new clients", databaseInput, (input) =>
    consoleRequest("DISABLE", input),
  ),
  enable: action("take them again", databaseInput, (input) => consoleRequest("ENABLE", input)),
  kill: action("end the clients of a database, and pause it", databaseInput, (input) =>
    consoleRequest("KILL", input),
  ),
  kill_client: action(
    "end one client",
    z.strictObject({ client: z.int().min(1).describe("the number of its place") }),
    ({ client }) => ({ kind: "console", argument: `KILL_CLIENT ${client}` }),
  ),
  reconnect: action(
    "open connections to servers anew as clients leave them",
    optionalDatabaseInput,
    (input) => consoleRequest("RECONNECT", input),
  ),
} as const;

export type ActionName = keyof typeof actions;
export type ActionInput<N extends ActionName> = z.input<(typeof actions)[N]["input"]>;

// --- Dashboard ---

const time = z.number().describe("milliseconds since the epoch");
const count = z.number();

const nodeSchema = z.object({
  node_id: count,
  hostname: z.string(),
  port: count,
  status: z.enum(["unused", "waiting", "up", "down", "quarantine"]),
  role: z.enum(["primary", "standby", "main", "replica"]),
  weight: count.describe("its share of the reads, 0 to 1"),
  delay: count.nullable().describe("null while it is not known"),
  delay_unit: z.enum(["bytes", "seconds"]),
  replication_state: z.string(),
  replication_sync_state: z.string(),
  last_status_change: time,
  statements: count.describe("since the start"),
  errors: count,
  connections: count,
  connections_in_use: count,
});

const histogramSchema = z.object({
  bounds: z.array(count).readonly().describe("seconds"),
  counts: z.array(count).readonly(),
  sum: count,
});

export const overviewSchema = z.object({
  version: z.string(),
  started_at: time,
  now: time,
  mode: z.string(),
  ongoing: z.string().nullable().describe("what is being carried out, such as failover"),
  paused: z.array(z.string()).readonly().describe("databases; `*` is all of them"),
  nodes: z.array(nodeSchema).readonly(),
  clients: z.object({
    places: count,
    connecting: count,
    active: count,
    idle: count,
    idle_in_transaction: count,
    waiting: count,
    longest_wait_seconds: count,
  }),
  queries: count.describe("since the start, as all below"),
  transactions: count,
  received_bytes: count,
  sent_bytes: count,
  requests: histogramSchema.describe("time from a request until it is answered"),
  own: histogramSchema.describe("the part of it in which pgpool was at work"),
  cache: z.object({ hits: count, misses: count, entries: count, bytes: count }).nullable(),
  watchdog: z
    .object({
      quorum: z.boolean(),
      virtual_address: z.string(),
      members: z
        .array(z.object({ name: z.string(), hostname: z.string(), state: z.string() }))
        .readonly(),
    })
    .nullable(),
  events: z
    .array(z.object({ at: time, node_id: count.nullable(), text: z.string() }))
    .readonly()
    .describe("oldest first"),
});
export type Overview = z.infer<typeof overviewSchema>;
export type OverviewNode = z.infer<typeof nodeSchema>;

const sessionSchema = z.object({
  client: count.describe("the number of its place"),
  database: z.string(),
  user: z.string(),
  application: z.string(),
  address: z.string(),
  state: z.string(),
  since: time,
  heard_at: time,
  statements: z
    .array(z.object({ node_id: count, text: z.string() }))
    .readonly()
    .describe("the last that each server got"),
});
export const sessionsSchema = z.object({
  total: count.describe("how many fit; some may be left out"),
  sessions: z.array(sessionSchema).readonly(),
});
export type Sessions = z.infer<typeof sessionsSchema>;
export type SessionRow = z.infer<typeof sessionSchema>;

export const sessionsQuery = z.strictObject({
  search: z.string().max(200).default("").describe("a part of any of the texts"),
  limit: z.coerce.number().int().min(1).max(1000).default(100),
});

/** The description of the whole API, for `GET /api`. */
export function description(): object {
  const input = (type: z.ZodType) => z.toJSONSchema(type, { io: "input", unrepresentable: "any" });
  const entries = (all: {
    readonly [name: string]: { readonly brief: string; readonly input: z.ZodType };
  }) =>
    Object.fromEntries(
      Object.entries(all).map(([name, { brief, input: type }]) => [
        `/api/${name}`,
        { brief, input: input(type) },
      ]),
    );
  return {
    GET: {
      ...entries(getEndpoints),
      "/api/overview": { brief: "one screen", answer: z.toJSONSchema(overviewSchema) },
      "/api/sessions": {
        brief: "clients",
        input: input(sessionsQuery),
        answer: z.toJSONSchema(sessionsSchema),
      },
    },
    POST: entries(actions),
  };
}
