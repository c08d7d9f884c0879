/** The I/O of `pgpool serve URL` and `pgpool init URL`: reading password files, and a test login. */

import { existsSync, readFileSync, statSync } from "node:fs";
import { join } from "node:path";
import { BackendRefused } from "../../core/auth/client.ts";
import { AuthenticationFailed, ConfigError, PgpoolError } from "../../core/base/errors.ts";
import type { Lineage, NodeId } from "../../core/base/state.ts";
import { setupFromUrls, type UrlSetup } from "../../core/config/from_urls.ts";
import { parseOverrides } from "../../core/config/overrides.ts";
import { PASSWORD_SOURCES } from "../../core/config/password_source.ts";
import { type Config, isUsed } from "../../core/config/schema.ts";
import { tryParseBool } from "../../core/config/value.ts";
import { supersedes } from "../../core/failover/primary/primary.ts";
import { serverOf } from "../../core/failover/primary/primary_record.ts";
import { serverIdSql, standbyTimelineSql } from "../../core/failover/servers/timeline.ts";
import { isInRecovery, srCheckLogin } from "../../proxy/failover/health/probes.ts";
import type { Backend } from "../../proxy/server/backend.ts";
import { queryRows } from "../../proxy/server/backend_query.ts";
import {
  classifyFailure,
  ProbeTimeout,
  reasonOf,
  withBackend,
} from "../../proxy/server/connection.ts";
import { lineageOf } from "../../proxy/server/server_identity.ts";
import { findAccountSync } from "../cli/account.ts";
import { fileProblem } from "../cli/file_problem.ts";
import type { Invocation } from "../cli/options.ts";
import type { ObservedCluster } from "../server/process/timeline_store.ts";
import type { ServerFiles } from "./check.ts";
import { createProbeDeps } from "./check_servers.ts";

/** `set` has the arguments of the -c options. */
export function readUrlSetup(
  urls: readonly string[],
  set: readonly string[],
  call: Invocation,
  { promotes = false, hasEndpoints = false } = {},
): UrlSetup {
  const overrides = parseOverrides(process.env, set);
  const cache = overrides.findLast(({ name }) => name === "memory_cache_enabled");
  const overrideOf = (name: string) => overrides.findLast((each) => each.name === name)?.value;
  const account = findAccountSync();
  const { HOME: home = account?.home } = process.env;
  return setupFromUrls(urls, {
    env: process.env,
    promotes,
    hasPromotionOverride:
      !promotes &&
      overrideOf("failover_method")?.toLowerCase() === "promote" &&
      !overrideOf("failover_command"),
    hasEndpoints,
    findLibpqFile(name) {
      const path = home && join(home, ".postgresql", name);
      return path && existsSync(path) ? path : undefined;
    },
    hasPasswordSource: PASSWORD_SOURCES.some(
      (source) => overrides.findLast(({ name }) => name === source)?.value,
    ),
    hasQueryCache: cache !== undefined && tryParseBool(cache.value) === true,
    osUser: account?.name,
    directory: process.cwd(),
    readPgpass: (path = home && join(home, ".pgpass")) => (path ? readPgpass(path, call) : ""),
  });
}

/** As in libpq, an unusable file is ignored. */
function readPgpass(path: string, call: Invocation): string {
  const ignore = (reason: string) => {
    call.err(`WARNING:  ignoring password file "${path}": ${reason}\n`);
    return "";
  };
  try {
    const stat = statSync(path, { throwIfNoEntry: false });
    if (!stat?.isFile()) return "";
    if ((stat.mode & 0o077) !== 0) return ignore("it has group or world access; run chmod 0600");
    return readFileSync(path, "utf8");
  } catch (error) {
    return ignore(fileProblem(path, error).reason);
  }
}

export type TestedServers = {
  /** The URLs turned out to be a writer and a reader endpoint. */
  readonly foundEndpoints: boolean;
  readonly down: readonly NodeId[];
  /** Undefined for one server or a writer endpoint, where pgpool does not choose the primary. */
  readonly cluster: ObservedCluster | undefined;
};

/**
 * Logs in to every server, so that a wrong URL fails now rather than at the first client. A server that is
 * down is tolerated if another one works. With `allowsUnreachable`, so is any standby that cannot be
 * reached while the primary works: Kubernetes and Compose remove the name of a stopped server.
 *
 * @throws ConfigError
 */
export async function testLogins(
  config: Config,
  files: ServerFiles,
  call: Invocation,
  { expectsOutages = false, allowsUnreachable = false } = {},
): Promise<TestedServers> {
  const deps = createProbeDeps(config, files);
  const backends = config.backends.filter(isUsed);
  const servers: Server[] = [];
  const down: NodeId[] = [];
  const isCluster =
    backends.length > 1 && config.backend_clustering_mode === "streaming_replication";
  const attempts = backends.map(async ({ id, hostname, port, flag, connect_timeout }) => {
    const limit = { timeoutMs: connect_timeout, signal: new AbortController().signal };
    try {
      return await withBackend(deps, id, srCheckLogin(config), limit, async (backend) => {
        if (isCluster)
          servers.push(await inspect(backend, serverOf({ hostname, port }), flag.alwaysPrimary));
        return [];
      });
    } catch (error) {
      down.push(id);
      const { reason, hint } = explain(error);
      const message = `connection to server at "${hostname}", port ${port} failed: ${reason}`;
      return [new ConfigError(message, { hint, cause: error })];
    }
  });
  const failures = (await Promise.all(attempts)).flat();
  const hasWriter = backends.some(({ flag }) => flag.alwaysPrimary);
  // A reader endpoint can lead to the primary, but writes do not use it.
  const hasPrimary = servers.some(({ isPrimary, isWriter }) => (hasWriter ? isWriter : isPrimary));
  const isTolerated = (error: unknown) =>
    isOutage(error) || (allowsUnreachable && hasPrimary && classifyFailure(error) !== "alive");
  const fatal =
    failures.find(({ cause }) => !isTolerated(cause)) ??
    (failures.length === backends.length ? failures[0] : undefined);
  if (fatal !== undefined) throw fatal;
  // A reader endpoint leads to the primary while there is no standby.
  const foundEndpoints =
    !hasWriter &&
    config.failover_method === "external" &&
    backends.length === 2 &&
    servers.length === 2 &&
    servers.every(({ isPrimary }) => isPrimary) &&
    distinct(servers).length === 1;
  requireOneCluster(hasWriter || foundEndpoints ? distinct(servers) : servers);
  if (foundEndpoints)
    call.err(
      "NOTICE:  both URLs lead to one server; using the first as the writer endpoint and the second as the reader endpoint\n",
    );
  // Not an error, since the endpoint may be moving.
  const standby = servers.find(({ isWriter, isPrimary }) => isWriter && !isPrimary);
  if (standby)
    call.err(
      `WARNING:  writer endpoint ${standby.name} leads to a standby; check the order of the URLs\n`,
    );
  for (const { message, hint } of expectsOutages ? [] : failures) {
    call.err(`WARNING:  ${message}\n`);
    if (allowsUnreachable)
      call.err(`DETAIL:  pgpool starts without this server, and uses it once it is reachable.\n`);
    call.err(`HINT:  ${hint}\n`);
  }
  const responding = servers.flatMap(({ name, lineage, isPrimary }) =>
    lineage === undefined ? [] : { server: name, lineage, isPrimary },
  );
  const cluster = { servers: backends.map(serverOf), responding, isAnyDown: down.length > 0 };
  return { foundEndpoints, down, cluster: isCluster && !hasWriter ? cluster : undefined };
}

type Server = {
  /** Equal for all addresses of one running server. */
  readonly id: string;
  readonly isWriter: boolean;
  readonly name: string;
  readonly isPrimary: boolean;
  readonly systemIdentifier: string | undefined;
  readonly lineage: Lineage | undefined;
};

const distinct = (servers: readonly Server[]): readonly Server[] => [
  ...new Map(servers.map((server) => [server.id, server])).values(),
];

async function inspect(backend: Backend, name: string, isWriter: boolean): Promise<Server> {
  const isPrimary = !(await isInRecovery(backend));
  // Managed services may deny these functions.
  const sql = "SELECT system_identifier FROM pg_catalog.pg_control_system()";
  const [row] = await queryRows(backend, sql).catch(() => []);
  const lineage = await (isPrimary ? lineageOf : standbyLineageOf)(backend).catch(() => undefined);
  const [started] = await queryRows(backend, `SELECT ${serverIdSql}`).catch(() => []);
  return {
    id: started?.[0] ?? name,
    isWriter,
    name,
    isPrimary,
    systemIdentifier: row?.[0],
    lineage,
  };
}

async function standbyLineageOf(backend: Backend): Promise<Lineage | undefined> {
  const sql = `SELECT ${standbyTimelineSql}, system_identifier FROM pg_catalog.pg_control_system()`;
  const [[hex = "", systemIdentifier = ""] = []] = await queryRows(backend, sql);
  const timeline = Number.parseInt(hex, 16);
  return timeline > 0 ? { systemIdentifier, timeline } : undefined;
}

/** Otherwise a failover would move writes to unrelated data. */
function requireOneCluster(servers: readonly Server[]): void {
  const hint = "The URLs must name one primary and its physical standbys.";
  const [first, ...others] = servers.filter(({ systemIdentifier }) => systemIdentifier);
  const foreign = others.find((other) => other.systemIdentifier !== first?.systemIdentifier);
  if (first && foreign) {
    throw new ConfigError(
      `servers ${first.name} and ${foreign.name} have different system identifiers`,
      { hint },
    );
  }
  const [primary, rival] = servers.filter(
    ({ isPrimary, lineage }) =>
      isPrimary && !servers.some((other) => other.isPrimary && supersedes(other.lineage, lineage)),
  );
  if (primary && rival) {
    throw new ConfigError(`servers ${primary.name} and ${rival.name} are both primaries`, { hint });
  }
}

function isOutage(error: unknown): boolean {
  // Class 53 is insufficient resources; class 57 includes startup and shutdown.
  if (error instanceof BackendRefused) return /^5[37]/.test(error.code ?? "");
  if (error instanceof ProbeTimeout || classifyFailure(error) === "refused") return true;
  const { cause } = error as { readonly cause?: { readonly code?: string } };
  return ["EHOSTUNREACH", "ENETUNREACH", "ETIMEDOUT", "ECONNRESET"].includes(cause?.code ?? "");
}

function explain(error: unknown): { readonly reason: string; readonly hint: string } {
  // The caller's message already names the address.
  const reason =
    classifyFailure(error) === "refused"
      ? "connection refused"
      : reasonOf(error).replace(/^host ".*?" port \d+: /, "");
  if (error instanceof BackendRefused && !isOutage(error)) {
    return { reason, hint: "Check the user name, password, database and sslmode in the URL." };
  }
  if (error instanceof AuthenticationFailed && error.message.startsWith("no password")) {
    const hint = "Put it in the URL, in PGPASSWORD or in ~/.pgpass.";
    return { reason: "the server requires a password", hint };
  }
  const hint = error instanceof PgpoolError ? error.hint : undefined;
  if (hint === undefined)
    return { reason, hint: "Check the host and port in the URL, and that the server is up." };
  return {
    reason: reason.replace(`. ${hint}`, ""),
    hint: hint
      .replace(/backend_(?:ssl)?hostname\d*/g, "the URL's host")
      .replace(/backend_(?=ssl)/g, "the URL's "),
  };
}
