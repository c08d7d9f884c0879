/** The `--url-file`, which is read again at a reload and when it changes. */
import { readFileSync, statSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import { ConfigError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import { looksLikeUrl, maskUrlPassword } from "../../../core/config/connection_url.ts";
import { fileProblem } from "../../cli/file_problem.ts";
import type { ConfigInput } from "../../cli/load_config.ts";
import { errorDetails, type ServerControl } from "../process/control.ts";
import { fileVersion } from "./file_version.ts";

/** inotify misses the symbolic links that Kubernetes swaps. */
const POLL_INTERVAL_MS = 1000;

export type UrlFilePorts = {
  /** @throws ConfigError if the URLs are invalid */
  readonly inputOf: (urls: readonly string[]) => ConfigInput;
  /** Rejects if pgpool could not start with this input. */
  readonly testLogins: (input: ConfigInput) => Promise<unknown>;
};

export class UrlFile {
  /** At startup. */
  readonly urls: readonly string[];
  readonly #path: string;
  readonly #ports: UrlFilePorts;
  /** A pipe can be read only once. */
  readonly #isRegularFile: boolean;
  #accepted: Contents;
  #lastProblem: string | undefined;

  /** @throws ConfigError */
  constructor(path: string, ports: UrlFilePorts) {
    this.#path = path;
    this.#ports = ports;
    const version = fileVersion(path);
    const text = readText(path);
    this.urls = urlsOf(text, path);
    this.#accepted = { version, text, input: ports.inputOf(this.urls) };
    this.#isRegularFile = statSync(path).isFile();
  }

  /** For a reload. Undefined if the previous values remain in use. */
  reread(log: Log): ConfigInput | undefined {
    if (!this.#isRegularFile) return undefined;
    this.#lastProblem = undefined;
    try {
      this.#accepted = this.#read();
      return this.#accepted.input;
    } catch (error) {
      this.#warnOnce(log, error);
      return undefined;
    }
  }

  /**
   * Reloads when the file has changed and its login works. The file and the server's password
   * can therefore change in either order.
   */
  async watch(log: Log, control: Pick<ServerControl, "reload" | "stopping">): Promise<void> {
    while (this.#isRegularFile && !control.stopping) {
      const version = fileVersion(this.#path);
      await delay(POLL_INTERVAL_MS, undefined, { ref: false });
      const isDue = () =>
        version !== this.#accepted.version &&
        version === fileVersion(this.#path) &&
        !control.stopping;
      if (!isDue()) continue;
      try {
        await this.#ports.testLogins(this.#read().input);
        if (!isDue()) continue;
        log.write("LOG", `URL file "${this.#path}" has changed`);
        await control.reload();
      } catch (error) {
        this.#warnOnce(log, error);
      }
    }
  }

  #read(): Contents {
    const version = fileVersion(this.#path);
    const text = readText(this.#path);
    const urls = urlsOf(text, this.#path);
    if (isTruncated(text, this.#accepted.text)) {
      throw new ConfigError("the file appears to be truncated", {
        hint: "If it is complete, end it with a newline.",
      });
    }
    const input = this.#ports.inputOf(urls);
    // Otherwise local clients would be admitted without one.
    if (this.#accepted.input.urlSetup?.poolPasswd && !input.urlSetup?.poolPasswd) {
      throw new ConfigError("the password is missing", {
        hint: "To run without a password, restart pgpool.",
      });
    }
    return { version, text, input };
  }

  #warnOnce(log: Log, error: unknown): void {
    const fields = errorDetails(error instanceof Error ? error : new Error(String(error)));
    if (fields.detail === this.#lastProblem) return;
    this.#lastProblem = fields.detail;
    const message = `could not apply URL file "${this.#path}", so its previous values remain in use`;
    log.write("WARNING", message, fields);
  }
}

type Contents = { readonly version: string; readonly text: string; readonly input: ConfigInput };

/** A URL remains valid without its end, which may require TLS. */
function isTruncated(text: string, previous: string): boolean {
  const [now = "", before = ""] = [text, previous].map((each) =>
    each.trim().split("\n").map(maskUrlPassword).join("\n").replace(/\*+/g, "*"),
  );
  return !text.endsWith("\n") && now !== before && before.startsWith(now);
}

/** @throws ConfigError, which never contains a password */
export const readUrlFile = (path: string): readonly string[] => urlsOf(readText(path), path);

function readText(path: string): string {
  if (looksLikeUrl(path)) throw new ConfigError("--url-file expects a file name, not a URL");
  try {
    return readFileSync(path, "utf8");
  } catch (error) {
    const { reason, hint } = fileProblem(path, error);
    throw new ConfigError(`could not read URL file "${path}": ${reason}`, { hint });
  }
}

function urlsOf(text: string, path: string): readonly string[] {
  const lines = text.split("\n").map((line) => line.trim());
  const hint = "Write one URL per line, such as postgres://user:password@host/database.";
  const invalid = lines.findIndex((line) => line !== "" && !looksLikeUrl(line));
  if (invalid >= 0)
    throw new ConfigError(`line ${invalid + 1} of "${path}" is not a connection URL`, { hint });
  const urls = lines.filter((line) => line !== "");
  if (urls.length === 0) throw new ConfigError(`URL file "${path}" is empty`, { hint });
  return urls;
}
