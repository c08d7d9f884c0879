/** Authenticates and routes HTTP requests. */

import { PgpoolError } from "../../core/base/errors.ts";
import {
  healthProbes,
  type ServingState,
  unhealthyReason,
} from "../../core/failover/health/readiness.ts";
import {
  authenticateHttp,
  type HttpAccess,
  type HttpCredentials,
} from "../../core/pcp/http_access.ts";
import { decodeWatchdogInfo } from "../../core/pcp/watchdog_info.ts";
import type { ProcessInfo } from "../../core/reports/metrics/metrics.ts";
import { metricsOf } from "../../core/reports/metrics/metrics.ts";
import { metricsText, metricsType } from "../../core/reports/metrics/text_format.ts";
import type { PcpServices } from "../services.ts";
import { errorResponse, handleApi } from "./api.ts";
import { securityHeaders, textResponse } from "./text_response.ts";

export type HttpDeps = {
  readonly phase: () => ServingState["phase"];
  /** Undefined before the server has started. */
  readonly services: () => PcpServices | undefined;
  readonly processInfo: () => Omit<ProcessInfo, "changes" | "blockedStatements" | "watchdog">;
  /** Whether other machines can reach the port. */
  readonly isExposed: boolean;
  /**
   * Reads the files with users and tokens. It is called for each request, so an edit takes effect at once.
   * @throws PgpoolError
   */
  readonly credentials: () => HttpCredentials;
  /** The dashboard. */
  readonly page: () => Promise<Page>;
  /** Slows down password guessing. */
  readonly authFailureDelay: () => Promise<void>;
};

type HealthDeps = Pick<HttpDeps, "phase" | "services">;

/** An HTML document, and its Content-Security-Policy. */
export type Page = { readonly html: string; readonly policy: string };

/** Never rejects for an invalid request. */
export async function handle(request: Request, deps: HttpDeps): Promise<Response> {
  const { pathname } = new URL(request.url);
  const isApi = pathname === "/api" || pathname.startsWith("/api/");
  const isRead = request.method === "GET" || request.method === "HEAD";
  if (!isRead && !(isApi && request.method === "POST")) return textResponse(405, "GET only");
  if (pathname.startsWith("/health/")) return health(pathname, deps);
  const isPublic = pathname === "/metrics" && !deps.isExposed && isLocalName(request);
  const access = isPublic ? "read_only" : await authenticate(request, deps);
  if (access instanceof Response) return access;
  if (!isRead && access !== "full") return errorResponse(403, "the token is read-only");
  if (pathname === "/") return await dashboard(deps);
  if (pathname !== "/metrics" && !isApi) {
    return textResponse(404, "not found; try /, /metrics, /api or /health/ready");
  }
  const services = deps.services();
  if (services === undefined) return textResponse(503, "pgpool is starting");
  return isApi
    ? await handleApi(pathname.slice("/api/".length), request, services)
    : await metrics(services, deps);
}

/** Serves `http_health_port`, which has no TLS and therefore reads no credentials. */
export function handleHealth(request: Request, deps: HealthDeps): Response {
  if (request.method !== "GET" && request.method !== "HEAD") return textResponse(405, "GET only");
  return health(new URL(request.url).pathname, deps);
}

async function dashboard(deps: HttpDeps): Promise<Response> {
  const { html, policy } = await deps.page();
  return new Response(html, {
    headers: {
      ...securityHeaders,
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

function health(pathname: string, deps: HealthDeps): Response {
  const probe = healthProbes.find((each) => pathname === `/health/${each}`);
  if (probe === undefined) {
    return textResponse(
      404,
      `not found; try ${healthProbes.map((each) => `/health/${each}`).join(", ")}`,
    );
  }
  const cluster = deps.services()?.view().cluster;
  const problem = unhealthyReason(probe, { phase: deps.phase(), cluster });
  return problem === undefined ? textResponse(200, "ok") : textResponse(503, problem);
}

/** Returns an error response on failure. */
async function authenticate(request: Request, deps: HttpDeps): Promise<HttpAccess | Response> {
  const authorization = request.headers.get("authorization");
  if (authorization !== null) {
    try {
      const access = await authenticateHttp(authorization, deps.credentials());
      if (access !== undefined) return access;
    } catch (error) {
      if (!(error instanceof PgpoolError)) throw error;
      return textResponse(500, error.detail ?? error.message);
    }
    await deps.authFailureDelay();
    // After a 401, a browser would suspend the dashboard's requests behind a login prompt.
    if (request.headers.get("sec-fetch-dest") === "empty")
      return textResponse(403, "the PCP user name or password was rejected");
  }
  return textResponse(401, "authentication required: use a pcp.conf user or a bearer token", {
    "www-authenticate": 'Basic realm="pgpool", charset="UTF-8"',
  });
}

async function metrics(services: PcpServices, deps: HttpDeps): Promise<Response> {
  await services.refresh();
  const view = services.view();
  const watchdog = view.config.use_watchdog
    ? decodeWatchdogInfo(await services.watchdogInfo(-1))
    : undefined;
  const all = metricsOf(view, {
    ...deps.processInfo(),
    changes: services.changes(),
    blockedStatements: services.blocks.all.length,
    watchdog,
  });
  return new Response(metricsText(all), {
    headers: { "content-type": metricsType, ...securityHeaders },
  });
}
