/** Rereads TLS files when they change. It polls, because inotify misses swapped symbolic links. */
import { createPrivateKey, X509Certificate } from "node:crypto";
import { readdirSync, readFileSync } from "node:fs";
import { createSecureContext } from "node:tls";
import { isDeepStrictEqual } from "node:util";
import { ConfigError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import { resourceErrorOf } from "../../../core/failover/servers/resource_errors.ts";
import { hasCertificate, hasCutOffCertificate } from "../../../proxy/transport/tls.ts";
import { fileVersion } from "./file_version.ts";

const POLL_INTERVAL_MS = 1000;

type PathResolver = (name: string) => string;
/** Reads and applies the files. If they are invalid, it throws and applies nothing. */
type Reread = (pathOf: PathResolver) => void;

export class TlsWatcher {
  readonly #pathOf: PathResolver;
  /** Versions by path, at the last attempt to read the files. */
  #attempted = new Map<string, string>();
  #lastPoll: ReadonlyMap<string, string> | undefined;
  #lastProblem: string | undefined;
  #timer: ReturnType<typeof setInterval> | undefined;

  constructor(pathOf: PathResolver) {
    this.#pathOf = pathOf;
  }

  /** Resolves the name of a file or directory that is about to be read, and watches it. */
  readonly watch: PathResolver = (name) => {
    const path = this.#pathOf(name);
    if (path !== "" && !this.#attempted.has(path)) this.#attempted.set(path, versionOf(path));
    return path;
  };

  start(log: Log, reread: Reread): void {
    this.stop();
    this.#timer = setInterval(() => this.poll(log, reread), POLL_INTERVAL_MS);
    this.#timer.unref();
  }

  stop(): void {
    clearInterval(this.#timer);
  }

  poll(log: Log, reread: Reread): void {
    const versions = new Map([...this.#attempted.keys()].map((path) => [path, versionOf(path)]));
    const changed = [...versions].filter(([path, now]) => now !== this.#attempted.get(path));
    // A certificate and its key are rarely replaced atomically, so wait for a quiet interval.
    const isStable = isDeepStrictEqual(versions, this.#lastPoll);
    this.#lastPoll = versions;
    if (changed.length === 0 || !isStable) return;
    try {
      reread((name) => requireComplete(this.#pathOf(name)));
      this.#lastProblem = undefined;
      log.write("LOG", `reloaded TLS files: ${changed.map(([path]) => `"${path}"`).join(", ")}`);
    } catch (error) {
      this.#warnOnce(log, error);
      if (resourceErrorOf(error) !== undefined) return; // retry at the next poll
    }
    this.#attempted = versions;
  }

  #warnOnce(log: Log, error: unknown): void {
    const { message, detail, hint } =
      error instanceof ConfigError ? error : new ConfigError(String(error));
    const problem = detail === undefined ? message : `${message}: ${detail}`;
    if (problem === this.#lastProblem) return;
    this.#lastProblem = problem;
    const warning = "could not reload TLS files, so the previous ones remain in use";
    log.write("WARNING", warning, { detail: problem, hint });
  }
}

type PemFiles = { readonly [name in "ca" | "cert" | "key"]?: string | undefined };

/** @throws ConfigError if the files are unusable */
export function requireValidTls<T extends PemFiles>(
  prefix: "wd_ssl" | "wd_etcd" | "patroni",
  tls: T,
): T {
  const { ca, cert, key = "" } = tls;
  try {
    if (ca !== undefined && !hasCertificate(ca))
      throw new Error(`${prefix}_ca_cert contains no certificate`);
    if (cert !== undefined && !new X509Certificate(cert).checkPrivateKey(createPrivateKey(key)))
      throw new Error(`${prefix}_key does not match ${prefix}_cert`);
    createSecureContext(tls);
    return tls;
  } catch (error) {
    const detail = error instanceof Error ? error.message : String(error);
    throw new ConfigError(`invalid ${prefix}_* files`, { detail });
  }
}

const versionOf = (path: string): string => filesAt(path).map(fileVersion).join("\n");

/** The entries of a directory, or else the path itself. */
function filesAt(path: string): readonly string[] {
  try {
    return readdirSync(path).map((name) => `${path}/${name}`);
  } catch {
    return [path];
  }
}

/** A half-written bundle would load, but without some of its certificates. */
function requireComplete(path: string): string {
  const truncated = filesAt(path).find(isTruncated);
  if (truncated === undefined) return path;
  throw new ConfigError(`a certificate in "${truncated}" is truncated`);
}

function isTruncated(path: string): boolean {
  try {
    return hasCutOffCertificate(readFileSync(path, "utf8"));
  } catch {
    return false; // the reader reports it, with the parameter's name
  }
}
