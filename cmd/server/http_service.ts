/** The HTTP listeners for the dashboard, metrics and health checks. */

import { readFileSync } from "node:fs";
import { createServer } from "node:net";
import { ConfigError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { Validity } from "../../core/config/certificate_expiry.ts";
import { isLoopback } from "../../core/config/checks.ts";
import type { Config } from "../../core/config/schema.ts";
import type { ServingState } from "../../core/failover/health/readiness.ts";
import { type HttpDeps, handle, handleHealth } from "../../pcp/http/handler.ts";
import type { PcpServices } from "../../pcp/services.ts";
import { resolveHost } from "../../proxy/transport/address.ts";
import type { ServerTls } from "../../proxy/transport/conn.ts";
import { fileProblem } from "../cli/file_problem.ts";
import { dashboard } from "./dashboard.ts";
import { authFailureDelay, readPasswords } from "./pcp_service.ts";

/** Resolves a file name from the configuration. */
type PathResolver = (name: string) => string;

type HttpServiceOptions = {
  readonly config: () => Config;
  readonly certificates: () => readonly Validity[];
  readonly pcpFile: string;
  readonly pathOf: PathResolver;
  readonly log: Log;
};

/** Listens for the whole life of the process, so that a port conflict fails startup early. */
export class HttpService {
  phase: ServingState["phase"] = "starting";
  services: PcpServices | undefined;
  readonly #options: HttpServiceOptions;
  #tls: ServerTls | undefined;
  #servers: readonly Bun.Server<undefined>[] = [];
  #healthServers: readonly Bun.Server<undefined>[] = [];
  /** Servers with an old certificate that are still finishing requests. */
  readonly #replaced = new Set<Bun.Server<undefined>>();

  constructor(options: HttpServiceOptions) {
    this.#options = options;
  }

  /**
   * `tls` is shared with SQL clients. `sharePort` is for an upgrade, when the old process still
   * listens on the port.
   *
   * @throws ConfigError if a port is in use or a token file is unreadable
   */
  async open(tls: ServerTls | undefined, sharePort?: "beside another process"): Promise<void> {
    this.#tls = tls;
    const config = this.#options.config();
    try {
      await bindHttp(config, this.#options.pathOf, async (host, parameter) => {
        if (sharePort === undefined) await requireFree(host, config[parameter]);
        if (parameter === "http_port") this.#servers = [...this.#servers, this.#listen(host)];
        else this.#healthServers = [...this.#healthServers, this.#listenForHealth(host)];
      });
    } catch (error) {
      void this.close();
      throw error;
    }
    this.#announce("the dashboard, metrics and health", this.#servers);
    this.#announce("health checks", this.#healthServers);
  }

  #announce(subject: string, servers: readonly Bun.Server<undefined>[]): void {
    const where = servers.map(({ url }) => url.origin).join(", ");
    if (where !== "") this.#options.log.write("LOG", `${subject} are at ${where}`);
  }

  /** Whether other machines can reach the port. */
  get #isExposed(): boolean {
    return this.#options.config().http_listen_addresses.some((host) => !isLoopback(host));
  }

  #listen(hostname: string): Bun.Server<undefined> {
    const { log, config } = this.#options;
    const isExposed = this.#isExposed;
    const deps = this.#handlerDeps(isExposed);
    return Bun.serve({
      hostname,
      port: config().http_port,
      reusePort: true, // for a new certificate, and for the next process after `pgpool upgrade`
      maxRequestBodySize: BODY_SIZE_MAX,
      ...(isExposed && this.#tls !== undefined && { tls: tlsOf(this.#tls) }),
      fetch: (request, server) => {
        server.timeout(request, 0); // online recovery may take arbitrarily long
        return handle(request, deps).finally(() => server.timeout(request, IDLE_TIMEOUT_SECONDS));
      },
      error: (error) => {
        log.write("ERROR", "internal error", { detail: error.stack ?? error.message });
        return new Response("internal error: see the log of pgpool\n", { status: 500 });
      },
    });
  }

  #listenForHealth(hostname: string): Bun.Server<undefined> {
    const deps = { phase: () => this.phase, services: () => this.services };
    return Bun.serve({
      hostname,
      port: this.#options.config().http_health_port,
      reusePort: true, // for the next process after `pgpool upgrade`
      maxRequestBodySize: BODY_SIZE_MAX,
      development: false, // no stack traces in responses
      fetch: (request) => handleHealth(request, deps),
    });
  }

  #handlerDeps(isExposed: boolean): HttpDeps {
    const { pcpFile } = this.#options;
    return {
      isExposed,
      page: dashboard,
      phase: () => this.phase,
      services: () => this.services,
      processInfo: () => {
        const { user, system } = process.cpuUsage();
        return {
          now: Date.now(),
          cpuSeconds: (user + system) / 1_000_000,
          residentBytes: process.memoryUsage.rss(),
          certificates: this.#options.certificates(),
        };
      },
      credentials: () => ({
        users: () => readPasswords(pcpFile),
        ...readTokens(this.#options.config(), this.#options.pathOf),
      }),
      authFailureDelay: authFailureDelay,
    };
  }

  /** Reopens the listeners if the certificate has changed. */
  reloadTls(tls: ServerTls | undefined): void {
    if (tls?.cert === this.#tls?.cert && tls?.key === this.#tls?.key) return;
    this.#tls = tls;
    if (this.#isExposed && tls !== undefined) {
      this.#servers = this.#servers.map((server) => this.#replace(server));
    }
  }

  /** Returns the old server when no new one can listen. */
  #replace(old: Bun.Server<undefined>): Bun.Server<undefined> {
    try {
      const next = this.#listen(old.hostname ?? "");
      this.#replaced.add(old);
      void old.stop().then(() => this.#replaced.delete(old));
      return next;
    } catch (error) {
      const detail = error instanceof Error ? error.message : String(error);
      this.#options.log.write("WARNING", "http_port keeps its old certificate", { detail });
      return old;
    }
  }

  async close(): Promise<void> {
    const servers = [...this.#servers, ...this.#healthServers, ...this.#replaced];
    this.#servers = [];
    this.#healthServers = [];
    await Promise.all(servers.map((server) => server.stop(true)));
  }
}

/** The parameters of each HTTP port and of its addresses. */
const LISTENERS = [
  ["http_port", "http_listen_addresses"],
  ["http_health_port", "listen_addresses"],
] as const;

/** Calls `bind` for each HTTP address. Shared by a start and `pgpool check`. @throws ConfigError */
export async function bindHttp(
  config: Config,
  pathOf: PathResolver,
  bind: (host: string, port: (typeof LISTENERS)[number][0]) => Promise<void>,
): Promise<void> {
  for (const [port, addresses] of LISTENERS) {
    if (config[port] === 0) continue;
    if (typeof Bun === "undefined") throw new ConfigError(`${port} requires the Bun runtime`);
    if (port === "http_port") readTokens(config, pathOf);
    try {
      for (const host of await addressesOf(config[addresses])) await bind(host, port);
    } catch (error) {
      throw new ConfigError(`could not listen on ${port} ${config[port]}`, {
        detail: error instanceof Error ? error.message : String(error),
        hint: `Check ${port} and ${addresses}.`,
      });
    }
  }
}

const readTokens = (config: Config, pathOf: PathResolver) => ({
  tokens: readTokenFile("http_token_file", pathOf(config.http_token_file)),
  readOnlyTokens: readTokenFile(
    "http_read_only_token_file",
    pathOf(config.http_read_only_token_file),
  ),
});

function readTokenFile(parameter: keyof Config, path: string): Uint8Array {
  if (path === "") return new Uint8Array();
  try {
    return readFileSync(path);
  } catch (error) {
    const { reason, hint } = fileProblem(path, error);
    throw new ConfigError(`could not read ${parameter} "${path}": ${reason}`, { hint });
  }
}

/** Rejects when the port is in use. `reusePort` would share it with a program of the same user. */
function requireFree(host: string, port: number): Promise<void> {
  return new Promise((resolve, reject) => {
    const probe = createServer();
    probe.once("error", reject);
    probe.listen({ host, port, exclusive: true }, () => probe.close(() => resolve()));
  });
}

const IDLE_TIMEOUT_SECONDS = 120;

/** Valid request bodies are tiny. */
const BODY_SIZE_MAX = 64 * 1024;

/** `*` becomes `::`, which also accepts IPv4. */
async function addressesOf(hosts: readonly string[]): Promise<readonly string[]> {
  if (hosts.includes("*")) return ["::"];
  const found = await Promise.all(hosts.map(resolveHost));
  return [...new Set(found.flat())];
}

const tlsOf = ({ key, cert, passphrase, ciphers }: ServerTls): Bun.TLSOptions => ({
  key,
  cert,
  ...(passphrase !== undefined && { passphrase }),
  ...(ciphers !== undefined && { ciphers }),
});
