/**
 * The JSON API on the HTTP port: the documents that the pcp programs print, the data of the dashboard, and
 * actions.
 */

import { z } from "zod";
import { PgpoolError } from "../../core/base/errors.ts";
import { frameOf, replyCutter } from "../../core/pcp/frame.ts";
import {
  healthCheckJson,
  type Json,
  nodeCountJson,
  nodeInfoJson,
  poolStatusJson,
  processCountJson,
  processInfoJson,
  watchdogJson,
} from "../../core/pcp/json.ts";
import { type PcpReply, ReplyReader } from "../../core/pcp/reply.ts";
import { type PcpCommand, perform } from "../commands.ts";
import type { PcpServices } from "../services.ts";
import { overviewOf, sessionsOf } from "./overview.ts";
import { securely } from "./plain.ts";
import {
  type Action,
  actions,
  description,
  type Reading,
  readings,
  sessionsQuery,
} from "./schema.ts";

/** `name` is the part of the path after `/api/`. */
export async function answerApi(
  name: string,
  request: Request,
  services: PcpServices,
): Promise<Response> {
  try {
    if (request.method === "POST") return await act(name, request, services);
    return await read(name, new URL(request.url), services);
  } catch (error) {
    if (error instanceof z.ZodError) return refusal(400, z.prettifyError(error));
    if (error instanceof PgpoolError) return refusal(409, error.message, error.detail);
    throw error;
  }
}

const json = (document: unknown, status = 200): Response =>
  Response.json(document, { status, headers: securely });

const refusal = (status: number, message: string, detail: string | null = null): Response =>
  json({ error: { severity: "ERROR", message, detail } }, status);

const unknown = (name: string): Response =>
  refusal(404, `there is no /api/${name}`, "GET /api tells what there is");

async function read(name: string, { searchParams }: URL, services: PcpServices): Promise<Response> {
  const input = Object.fromEntries(searchParams);
  if (name === "") return json(description());
  if (name === "overview") return json(await overviewOf(services, Date.now()));
  if (name === "sessions") {
    await services.refresh();
    return json(sessionsOf(services.view(), sessionsQuery.parse(input)));
  }
  if (!Object.hasOwn(readings, name)) return unknown(name);
  const reading: Reading = readings[name as keyof typeof readings];
  const given = reading.input.parse(input);
  const command = reading.request(given) as PcpCommand;
  const reply = await replyTo(command, services);
  return json(documents[name as keyof typeof readings](reply, given.node_id ?? 0));
}

/** The output of the pcp programs with `--json`. */
const documents: {
  readonly [N in keyof typeof readings]: (reply: PcpReply, firstId: number) => Json;
} = {
  node_info: (reply, firstId) => nodeInfoJson(reply, options, firstId),
  node_count: nodeCountJson,
  health_check_stats: healthCheckJson,
  proc_count: processCountJson,
  proc_info: (reply) => processInfoJson(reply, options),
  pool_status: poolStatusJson,
  watchdog_info: watchdogJson,
};
const options = { verbose: false, all: false };

async function replyTo(command: PcpCommand, services: PcpServices): Promise<PcpReply> {
  const { frames } = await perform(command, services);
  const cutter = replyCutter();
  const reader = new ReplyReader();
  for (const frame of frames) {
    cutter.push(frame);
    for (let piece = cutter.next(); piece !== undefined; piece = cutter.next()) {
      const reply = reader.add(frameOf(piece));
      if (reply !== undefined) return reply;
    }
  }
  throw new Error(`no whole answer to ${command.kind}`);
}

async function act(name: string, request: Request, services: PcpServices): Promise<Response> {
  if (!isOfOurOwnPage(request)) return refusal(403, "a page from elsewhere may not ask for this");
  if (!Object.hasOwn(actions, name)) return unknown(name);
  const action = actions[name as keyof typeof actions] as Action;
  const command = action.request(action.input.parse(await bodyOf(request))) as PcpCommand;
  const { afterwards } = await perform(command, services, request.signal);
  if (afterwards !== undefined) setTimeout(afterwards, ANSWERED_WITHIN_MS);
  return json({ command: name, successful: true });
}

/** Lets the response be sent before pgpool stops. */
const ANSWERED_WITHIN_MS = 100;

/**
 * CSRF protection, since browsers add credentials to cross-site requests. They also send
 * Sec-Fetch-Site, and require a CORS preflight for JSON.
 */
function isOfOurOwnPage({ headers }: Request): boolean {
  const site = headers.get("sec-fetch-site") ?? "none";
  const type = headers.get("content-type") ?? "";
  return ["none", "same-origin"].includes(site) && type.startsWith("application/json");
}

async function bodyOf(request: Request): Promise<unknown> {
  const text = await request.text();
  try {
    return text === "" ? {} : JSON.parse(text);
  } catch {
    throw new PgpoolError("the request is no JSON");
  }
}
