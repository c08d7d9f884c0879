/** Runs backend_password_command for one server and user, and caches its output. */
import { setTimeout as sleep } from "node:timers/promises";
import type { PgpassLogin } from "../../../core/auth/pgpass.ts";
import type { Log } from "../../../core/base/ports.ts";
import type { Config } from "../../../core/config/schema.ts";
import { runForOutput } from "../../util/command_output.ts";
import { PasswordUnavailable } from "./unavailable.ts";

/** Failing logins must not flood the token service. */
const RUN_INTERVAL_MIN_MS = 1000;
/** PostgreSQL's limit for an authentication token. */
const OUTPUT_MAX = 65_535;

export class PasswordCommand {
  readonly #config: () => Config;
  readonly #login: PgpassLogin;
  readonly #log: Log;
  #password: string | undefined;
  #problem = "";
  #renewedAt = -Infinity;
  #finishedAt = -Infinity;
  #pending: Promise<void> | undefined;

  constructor(config: () => Config, login: PgpassLogin, log: Log) {
    this.#config = config;
    this.#login = login;
    this.#log = log;
  }

  /**
   * An old password is renewed in the background, so that a slow command delays no login. After a
   * long time without logins it has probably expired, so the login waits.
   */
  async get(): Promise<string> {
    if (this.#password === undefined) return await this.renew();
    const intervalMs = this.#config().backend_password_refresh_interval * 1000;
    const now = performance.now();
    if (now - this.#finishedAt >= 2 * intervalMs) await this.#runShared();
    else if (now - this.#renewedAt >= intervalMs) void this.#runShared();
    return this.#password;
  }

  /** @throws PasswordUnavailable */
  async renew(): Promise<string> {
    await this.#runShared();
    if (this.#problem !== "" || this.#password === undefined)
      throw new PasswordUnavailable(this.#problem);
    return this.#password;
  }

  #runShared(): Promise<void> {
    this.#pending ??= this.#run()
      .catch(() => this.#fail("could not be started"))
      .finally(() => {
        this.#finishedAt = performance.now();
        this.#pending = undefined;
      });
    return this.#pending;
  }

  async #run(): Promise<void> {
    await sleep(Math.max(0, this.#finishedAt + RUN_INTERVAL_MIN_MS - performance.now()));
    const config = this.#config();
    const { host, port, user } = this.#login;
    const result = await runForOutput(config.backend_password_command, {
      timeoutMs: config.backend_password_command_timeout * 1000,
      outputMax: OUTPUT_MAX,
      // Clients choose the user name, so it must not be part of the command line.
      env: { ...process.env, PGHOST: host, PGPORT: String(port), PGUSER: user },
    });
    // stderr is not logged, since it may contain the secret.
    if (result.kind === "failed") return this.#fail(result.how);
    if (result.output.length >= OUTPUT_MAX) return this.#fail("printed too much output");
    const password = Buffer.from(result.output, "latin1")
      .toString()
      .replace(/\r?\n$/, "");
    if (password === "") return this.#fail("printed no password");
    if (/[\0\n]/.test(password)) return this.#fail("printed several lines or a zero byte");
    this.#password = password;
    this.#problem = "";
    this.#renewedAt = performance.now();
  }

  #fail(reason: string): void {
    const { host, port, user } = this.#login;
    const problem = `backend_password_command for user "${user}" at ${host}:${port} ${reason}`;
    const detail = this.#password && "The cached password remains in use.";
    if (problem !== this.#problem) this.#log.write("WARNING", problem, { detail });
    this.#problem = problem;
  }
}
