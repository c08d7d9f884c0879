/** The `--url-file`, which is read again at a reload and when it changes. */
import { readFileSync, statSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import { ConfigError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import { looksLikeUrl } from "../../../core/config/connection_url.ts";
import { reasonOf } from "../../../proxy/server/connection.ts";
import { fileProblem } from "../../cli/file_problem.ts";
import type { ConfigInput } from "../../cli/load_config.ts";
import { errorDetails, type ServerControl } from "../process/control.ts";
import { fileVersion } from "./file_version.ts";
import { PendingLogin } from "./pending_login.ts";
import { isRejection, type LoginResult, type UrlLogin } from "./url_login.ts";
import { ownEntryOf, UrlUsers } from "./url_users.ts";

/** inotify misses the symbolic links that Kubernetes swaps. */
const POLL_INTERVAL_MS = 1000;
/** The server checks each client login. This matters for the console, which it does not see. */
const PREVIOUS_USERS_INTERVAL_MS = 5000;

export type UrlFilePorts = {
  /** @throws ConfigError if the URLs are invalid */
  readonly inputOf: (urls: readonly string[]) => ConfigInput;
  /** Uses the servers and passwords of `input`. */
  readonly tryLogin: (input: ConfigInput, login: UrlLogin) => Promise<LoginResult>;
  /** Logs in to all servers. Rejects if pgpool could not start with this input. */
  readonly testLogins: (input: ConfigInput) => Promise<unknown>;
};

type Control = Pick<ServerControl, "reload" | "stopping">;

export class UrlFile {
  /** At startup. */
  readonly urls: readonly string[];
  readonly #path: string;
  readonly #ports: UrlFilePorts;
  /** A pipe can be read only once. */
  readonly #isRegularFile: boolean;
  readonly #users = new UrlUsers();
  #accepted: Contents;
  /** The pool_passwd entry that a server has last accepted. */
  #verifiedEntry: string;
  #pending: { readonly version: string; readonly login: PendingLogin } | undefined;
  #lastProblem: string | undefined;

  /** @throws ConfigError */
  constructor(path: string, ports: UrlFilePorts) {
    this.#path = path;
    this.#ports = ports;
    const version = fileVersion(path);
    this.urls = readUrlFile(path);
    this.#accepted = { version, input: ports.inputOf(this.urls) };
    this.#verifiedEntry = ownEntryOf(this.#accepted.input);
    this.#users.add(this.#accepted.input);
    this.#isRegularFile = statSync(path).isFile();
  }

  /** Call before `reread`, which applies a new user or password only after a successful login. */
  async verify(log: Log): Promise<void> {
    if (!this.#isRegularFile) return;
    try {
      const { input } = this.#read();
      if (!this.#isVerified(input)) await this.#verify(input);
    } catch (error) {
      this.#lastProblem = undefined;
      this.#warnOnce(log, error);
    }
  }

  /** For a reload. The values of `current` remain in use unless the file is valid and verified. */
  reread(log: Log, current: ConfigInput): ConfigInput {
    if (!this.#isRegularFile) return current;
    try {
      const contents = this.#read();
      if (!this.#isVerified(contents.input)) return this.#users.applyTo(current);
      this.#accepted = contents;
      this.#lastProblem = undefined;
      this.#users.add(contents.input);
      return this.#users.applyTo(contents.input);
    } catch (error) {
      this.#warnOnce(log, error);
      return this.#users.applyTo(current);
    }
  }

  /**
   * Reloads when the file has changed and its login works. The file and the server's password
   * can therefore change in either order.
   */
  async watch(log: Log, control: Control): Promise<void> {
    if (!this.#isRegularFile) return;
    await Promise.all([this.#watchFile(log, control), this.#watchPreviousUsers(log, control)]);
  }

  async #watchFile(log: Log, control: Control): Promise<void> {
    while (!control.stopping) {
      const version = fileVersion(this.#path);
      await delay(POLL_INTERVAL_MS, undefined, { ref: false });
      const isNew = () =>
        version !== this.#accepted.version &&
        version === fileVersion(this.#path) &&
        !control.stopping;
      if (!isNew()) continue;
      const pending = this.#pendingLoginOf(version);
      try {
        const { input } = this.#read();
        if (!(await pending.isDue())) continue;
        await this.#verify(input);
        await this.#ports.testLogins(input);
        if (!isNew()) continue;
        log.write("LOG", `URL file "${this.#path}" has changed`);
        await control.reload();
      } catch (error) {
        if (error instanceof Error && isRejection(error.cause)) pending.onRejected();
        this.#warnOnce(log, error);
      }
    }
  }

  #pendingLoginOf(version: string): PendingLogin {
    if (this.#pending?.version !== version)
      this.#pending = { version, login: new PendingLogin(() => this.#try(this.#accepted.input)) };
    return this.#pending.login;
  }

  async #watchPreviousUsers(log: Log, control: Control): Promise<void> {
    while (!control.stopping) {
      await delay(PREVIOUS_USERS_INTERVAL_MS, undefined, { ref: false });
      const input = this.#users.applyTo(this.#accepted.input);
      for (const previous of this.#users.previousOf(input)) {
        const result = await this.#try(input, previous);
        if (result.kind !== "rejected" || control.stopping || !this.#users.remove(previous))
          continue;
        log.write("LOG", `removing previous user "${previous.user}" of URL file "${this.#path}"`, {
          detail: result.error.detail,
        });
        await control.reload();
      }
    }
  }

  #isVerified(input: ConfigInput): boolean {
    return [this.#verifiedEntry, ownEntryOf(this.#accepted.input)].includes(ownEntryOf(input));
  }

  /** @throws ConfigError unless a server accepts the login */
  async #verify(input: ConfigInput): Promise<void> {
    const result = await this.#try(input);
    if (result.kind !== "accepted")
      throw new ConfigError(`the login failed: ${reasonOf(result.error)}`, { cause: result.error });
    this.#verifiedEntry = ownEntryOf(input);
  }

  /** Never rejects. */
  async #try(
    input: ConfigInput,
    login: UrlLogin | undefined = input.urlSetup,
  ): Promise<LoginResult> {
    try {
      if (login === undefined) throw new Error("the configuration has no URL");
      return await this.#ports.tryLogin(input, login);
    } catch (error) {
      return { kind: "unavailable", error };
    }
  }

  #read(): Contents {
    const version = fileVersion(this.#path);
    const input = this.#ports.inputOf(readUrlFile(this.#path));
    // Otherwise local clients would be admitted without one.
    if (this.#accepted.input.urlSetup?.poolPasswd && !input.urlSetup?.poolPasswd) {
      throw new ConfigError("the password is missing", {
        hint: "To run without a password, restart pgpool.",
      });
    }
    return { version, input };
  }

  #warnOnce(log: Log, error: unknown): void {
    const fields = errorDetails(error instanceof Error ? error : new Error(String(error)));
    if (fields.detail === this.#lastProblem) return;
    this.#lastProblem = fields.detail;
    const message = `could not apply URL file "${this.#path}", so its previous values remain in use`;
    log.write("WARNING", message, fields);
  }
}

type Contents = { readonly version: string; readonly input: ConfigInput };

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
