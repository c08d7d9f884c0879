/** Authenticates and routes HTTP requests. */

import type { ProcessFacts } from "../../core/admin/metrics.ts";
import { metricsOf } from "../../core/admin/metrics.ts";
import { metricsText, metricsType } from "../../core/admin/metrics_text.ts";
import { PgpoolError } from "../../core/base/errors.ts";
import {
  complaint,
  type HealthQuestion,
  healthQuestions,
  type Serving,
} from "../../core/cluster/serving.ts";
import { type HttpKeys, visitorOf } from "../../core/pcp/http_access.ts";
import { decodeWatchdogInfo } from "../../core/pcp/watchdog_info.ts";
import type { PcpServices } from "../services.ts";
import { answerApi } from "./api.ts";
import { plain, securely } from "./plain.ts";

export type HttpWorld = {
  readonly phase: () => Serving["phase"];
  /** Undefined before the server has started. */
  readonly services: () => PcpServices | undefined;
  readonly facts: () => Omit<ProcessFacts, "changes" | "watchdog">;
  /** Whether other machines can reach the port. */
  readonly isOpen: boolean;
  /**
   * Reads the files with users and tokens. It is called for each request, so an edit takes effect at once.
   * Rejects with a PgpoolError.
   */
  readonly keys: () => Promise<HttpKeys>;
  /** The dashboard. */
  readonly page: () => Promise<Page>;
  /** Slows down password guessing. */
  readonly pause: () => Promise<void>;
};

/** An HTML document, and its Content-Security-Policy. */
export type Page = { readonly html: string; readonly policy: string };

/** Never rejects for an invalid request. */
export async function handle(request: Request, world: HttpWorld): Promise<Response> {
  const { pathname } = new URL(request.url);
  const isApi = pathname === "/api" || pathname.startsWith("/api/");
  const isRead = request.method === "GET" || request.method === "HEAD";
  if (!isRead && !(isApi && request.method === "POST")) return plain(405, "GET only");
  if (pathname.startsWith("/health/")) return health(pathname.slice("/health/".length), world);
  const isPublic = pathname === "/metrics" && !world.isOpen && isLocalName(request);
  const refusal = isPublic ? undefined : await refusalOf(request, world);
  if (refusal !== undefined) return refusal;
  if (pathname === "/") return await dashboard(world);
  if (pathname !== "/metrics" && !isApi) {
    return plain(404, "there is /, /metrics, /api and /health/ready");
  }
  const services = world.services();
  if (services === undefined) return plain(503, "pgpool is starting");
  return isApi
    ? await answerApi(pathname.slice("/api/".length), request, services)
    : await metrics(services, world);
}

async function dashboard(world: HttpWorld): Promise<Response> {
  const { html, policy } = await world.page();
  return new Response(html, {
    headers: {
      ...securely,
      "content-type": "text/html; charset=utf-8",
      "content-security-policy": policy,
    },
  });
}

/**
 * Whether the host name in the request is a local one. The name of another site could be made to resolve to
 * this machine (DNS rebinding).
 */
function isLocalName({ url }: Request): boolean {
  return /^(localhost|127(\.\d+){3}|\[::1\])$/.test(new URL(url).hostname);
}

function health(word: string, world: HttpWorld): Response {
  const question = healthQuestions.find((each): each is HealthQuestion => each === word);
  if (question === undefined) {
    return plain(404, `there is ${healthQuestions.map((each) => `/health/${each}`).join(", ")}`);
  }
  const cluster = world.services()?.view().cluster;
  const wrong = complaint(question, { phase: world.phase(), cluster });
  return wrong === undefined ? plain(200, "ok") : plain(503, wrong);
}

/** Returns an error response, or undefined on success. */
async function refusalOf(request: Request, world: HttpWorld): Promise<Response | undefined> {
  const authorization = request.headers.get("authorization");
  if (authorization !== null) {
    try {
      if (visitorOf(authorization, await world.keys()) !== undefined) return undefined;
    } catch (error) {
      if (!(error instanceof PgpoolError)) throw error;
      return plain(500, error.detail ?? error.message);
    }
    await world.pause();
  }
  return plain(401, "a user of pcp.conf or a token of http_token_file is needed", {
    "www-authenticate": 'Basic realm="pgpool", charset="UTF-8"',
  });
}

async function metrics(services: PcpServices, world: HttpWorld): Promise<Response> {
  await services.refresh();
  const view = services.view();
  const watchdog = view.config.use_watchdog
    ? decodeWatchdogInfo(await services.watchdogInfo(-1))
    : undefined;
  const all = metricsOf(view, { ...world.facts(), changes: services.changes(), watchdog });
  return new Response(metricsText(all), {
    headers: { "content-type": metricsType, ...securely },
  });
}
