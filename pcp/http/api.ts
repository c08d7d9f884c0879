/**
 * The JSON API on the HTTP port: the documents that the pcp programs print, the data of the dashboard, and
 * actions.
 */

import { z } from "zod";
import { PgpoolError } from "../../core/base/errors.ts";
import { frameOf, replySplitter } from "../../core/pcp/frame.ts";
import {
  healthCheckJson,
  type Json,
  nodeCountJson,
  nodeInfoJson,
  poolStatusJson,
  processCountJson,
  processInfoJson,
  promotionJson,
  watchdogJson,
} from "../../core/pcp/json.ts";
import { type PcpReply, ReplyReader } from "../../core/pcp/reply.ts";
import { statementReport, statementsQuery } from "../../core/reports/view/statement_report.ts";
import {
  executePcpCommand,
  type PcpCommand,
  requirePromoted,
  requireRunning,
} from "../commands.ts";
import type { PcpServices } from "../services.ts";
import { requireExpected } from "./expected_node.ts";
import { overviewOf, sessionsOf } from "./overview.ts";
import {
  type Action,
  actions,
  attachInput,
  type Blocks,
  description,
  type GetEndpoint,
  getEndpoints,
  type History,
  nodeInput,
  sessionsQuery,
} from "./schema.ts";
import { securityHeaders } from "./text_response.ts";

/** `name` is the part of the path after `/api/`. */
export async function handleApi(
  name: string,
  request: Request,
  services: PcpServices,
): Promise<Response> {
  try {
    if (request.method === "POST") return await handlePost(name, request, services);
    return await handleGet(name, new URL(request.url), services);
  } catch (error) {
    if (error instanceof z.ZodError) return errorResponse(400, z.prettifyError(error));
    if (error instanceof PgpoolError) return errorResponse(409, error.message, error.detail);
    throw error;
  }
}

const json = (document: unknown, status = 200): Response =>
  Response.json(document, { status, headers: securityHeaders });

export const errorResponse = (
  status: number,
  message: string,
  detail: string | null = null,
): Response => json({ error: { severity: "ERROR", message, detail } }, status);

const notFound = (name: string): Response =>
  errorResponse(404, `unknown endpoint /api/${name}`, "GET /api lists the endpoints");

async function handleGet(
  name: string,
  { searchParams }: URL,
  services: PcpServices,
): Promise<Response> {
  const input = Object.fromEntries(searchParams);
  if (name === "") return json(description());
  if (name === "overview") return json(await overviewOf(services, Date.now()));
  if (name === "history") return json({ samples: services.activity() } satisfies History);
  if (name === "blocked_statements") return json({ blocks: services.blocks.all } satisfies Blocks);
  if (name === "sessions") {
    await services.refresh();
    return json(sessionsOf(services.view(), sessionsQuery.parse(input)));
  }
  if (name === "statements") {
    const query = statementsQuery.parse(input);
    return json(statementReport(await services.statements(), services.view().config, query));
  }
  if (!Object.hasOwn(getEndpoints, name)) return notFound(name);
  const endpoint: GetEndpoint = getEndpoints[name as keyof typeof getEndpoints];
  const params = endpoint.input.parse(input);
  const command = endpoint.request(params) as PcpCommand;
  const response = await responseTo(command, services);
  return json(documents[name as keyof typeof getEndpoints](response, params.node_id ?? 0));
}

/** The output of the pcp programs with `--json`. */
const documents: {
  readonly [N in keyof typeof getEndpoints]: (response: PcpReply, firstId: number) => Json;
} = {
  node_info: (response, firstId) => nodeInfoJson(response, options, firstId),
  node_count: nodeCountJson,
  health_check_stats: healthCheckJson,
  proc_count: processCountJson,
  proc_info: (response) => processInfoJson(response, options),
  pool_status: poolStatusJson,
  watchdog_info: watchdogJson,
};
const options = { verbose: false, all: false };

async function responseTo(command: PcpCommand, services: PcpServices): Promise<PcpReply> {
  const { frames } = await executePcpCommand(command, services);
  const splitter = replySplitter();
  const reader = new ReplyReader();
  for (const frame of frames) {
    splitter.push(frame);
    for (let piece = splitter.next(); piece !== undefined; piece = splitter.next()) {
      const response = reader.add(frameOf(piece));
      if (response !== undefined) return response;
    }
  }
  throw new Error(`incomplete response to ${command.kind}`);
}

async function handlePost(
  name: string,
  request: Request,
  services: PcpServices,
): Promise<Response> {
  if (!isSameOrigin(request)) return errorResponse(403, "cross-origin requests are not allowed");
  if (!Object.hasOwn(actions, name)) return notFound(name);
  const action = actions[name as keyof typeof actions] as Action;
  const body = await bodyOf(request);
  const input = action.input.parse(body);
  const command = action.request(input) as PcpCommand;
  if (name === "attach_node") {
    const { node_id, force } = attachInput.parse(body);
    if (!force) await requireRunning(services, node_id);
  }
  const target = nodeInput.loose().safeParse(input).data;
  if (target?.expected !== undefined)
    requireExpected(
      services.view().cluster,
      target.node_id,
      target.expected,
      name === "detach_node",
    );
  if (command.kind === "promote_node" && !command.switchover && !command.force)
    await requirePromoted(services, Number(command.argument));
  if (name === "promote_node") {
    const response = await responseTo(command, services);
    return json(promotionJson(response, command.kind === "switchover_dry_run"));
  }
  const { afterSend } = await executePcpCommand(command, services, request.signal);
  if (afterSend !== undefined) setTimeout(afterSend, STOP_DELAY_MS);
  return json({ command: name, successful: true });
}

/** Lets the response be sent before pgpool stops. */
const STOP_DELAY_MS = 100;

/**
 * CSRF protection, since browsers add credentials to cross-site requests. They also send
 * Sec-Fetch-Site, and require a CORS preflight for JSON.
 */
function isSameOrigin({ headers }: Request): boolean {
  const site = headers.get("sec-fetch-site") ?? "none";
  const type = headers.get("content-type") ?? "";
  return ["none", "same-origin"].includes(site) && type.startsWith("application/json");
}

async function bodyOf(request: Request): Promise<unknown> {
  const text = await request.text();
  try {
    return text === "" ? {} : JSON.parse(text);
  } catch {
    throw new PgpoolError("the request body is not valid JSON");
  }
}
