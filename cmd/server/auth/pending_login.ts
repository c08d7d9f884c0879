/** A login from `--url-file` that the server does not accept yet. */
import { isRetryDue, type LoginFailures } from "../../../core/auth/login_retry.ts";
import type { LoginResult } from "./url_login.ts";

export class PendingLogin {
  readonly #tryCurrent: () => Promise<LoginResult>;
  #failures: LoginFailures = { count: 0, lastAt: 0 };
  #roleChanges: string | undefined;
  #haveRolesChanged = false;
  #isCurrentRejected = false;

  /** `tryCurrent` tests the login in use, which shows when to retry without causing failed logins. */
  constructor(tryCurrent: () => Promise<LoginResult>) {
    this.#tryCurrent = tryCurrent;
  }

  async isDue(): Promise<boolean> {
    if (!this.#isCurrentRejected) this.#observe(await this.#tryCurrent());
    const mayHaveChanged = this.#isCurrentRejected || this.#haveRolesChanged;
    return isRetryDue(this.#failures, performance.now(), mayHaveChanged);
  }

  onRejected(): void {
    this.#failures = { count: this.#failures.count + 1, lastAt: performance.now() };
    this.#haveRolesChanged = false;
  }

  #observe(result: LoginResult): void {
    if (result.kind === "rejected") {
      this.#isCurrentRejected = true;
      // Clients cannot connect from now on.
      this.#failures = { ...this.#failures, count: 0 };
    } else if (result.kind === "accepted" && result.roleChanges !== undefined) {
      this.#haveRolesChanged ||= result.roleChanges !== (this.#roleChanges ?? result.roleChanges);
      this.#roleChanges = result.roleChanges;
    }
  }
}
