/**
 * Measures a client's current statement, transaction and idle time. It reads the responses to the
 * client, because sampling the session cannot tell many short statements from one long one. Start
 * times are rounded up, so no timeout expires early.
 */
import { PgpoolError } from "../../../core/base/errors.ts";
import type { Clock } from "../../../core/base/ports.ts";
import type { PoolSettings } from "../../../core/config/pools/resolve.ts";
import { BACKEND } from "../../../core/wire/codes.ts";
import type { TapListener } from "../../../core/wire/message_tap.ts";
import { latin1Text } from "../../protocol/messages.ts";

/** 0 disables a timeout. */
export type Timeouts = Pick<
  PoolSettings,
  "queryTimeoutMs" | "idleTransactionTimeoutMs" | "transactionTimeoutMs" | "clientIdleTimeoutMs"
>;

/** `waiting`: for a server connection, a primary or RESUME. */
export type Activity = "idle" | "waiting" | "running";

/** Enough for the longest transaction command tag. */
const TAG_SIZE_MAX = "PREPARE TRANSACTION".length;

export const activityListener: TapListener<ActivityTimer> = {
  prefixSize: (type) =>
    type === BACKEND.CommandComplete || type === BACKEND.ReadyForQuery ? TAG_SIZE_MAX : 0,
  onMessage(timer, type, bytes, from, to) {
    const end = bytes[to - 1] === 0 ? to - 1 : to;
    timer.onMessage(type, from < end ? latin1Text(bytes, from, end) : "");
  },
};

export class ActivityTimer {
  readonly #clock: Clock;
  #lastActiveAt: number;
  /** The first tick at which the current statement was running. */
  #runningSince: number | undefined;
  /** Also set in an implicit transaction, until its ReadyForQuery. */
  #transactionSince: number | undefined;
  /** ROLLBACK TO SAVEPOINT has the same command tag as ROLLBACK. */
  #hasSavepoint = false;
  #followsRollback = false;
  /** The time from the last tick to the nearest timeout. */
  remainingMs = Infinity;

  constructor(clock: Clock, inTransaction: boolean) {
    this.#clock = clock;
    this.#lastActiveAt = clock();
    if (inTransaction) this.#transactionSince = this.#lastActiveAt;
  }

  /** Client data is progress too, as during COPY or in a pipeline whose responses are buffered. */
  onProgress(): void {
    this.#lastActiveAt = this.#clock();
    this.#runningSince = undefined;
  }

  /** `text` is the status of ReadyForQuery or the start of a command tag. */
  onMessage(type: number, text: string): void {
    switch (type) {
      case BACKEND.ReadyForQuery:
        this.#onCompleted();
        if (text === "I") this.#endTransaction();
        break;
      case BACKEND.CommandComplete:
        this.#onCompleted();
        this.#onCommand(text);
        break;
      case BACKEND.PortalSuspended:
      case BACKEND.CopyInResponse:
        this.#onCompleted();
        break;
      // A request without Sync may end with one of these, after a long wait for a lock.
      case BACKEND.ErrorResponse:
      case BACKEND.ParseComplete:
      case BACKEND.BindComplete:
      case BACKEND.ParameterDescription:
        this.#lastActiveAt = this.#clock();
    }
  }

  #onCompleted(): void {
    const startedAt = this.#runningSince;
    this.onProgress();
    this.#transactionSince ??= startedAt ?? this.#lastActiveAt;
  }

  /** ReadyForQuery does not show the transaction boundary in `COMMIT; BEGIN` or COMMIT AND CHAIN. */
  #onCommand(tag: string): void {
    switch (tag) {
      case "SAVEPOINT":
        this.#hasSavepoint = true;
        break;
      case "COMMIT":
      case "PREPARE TRANSACTION":
        this.#endTransaction();
        break;
      case "ROLLBACK":
        if (this.#hasSavepoint) this.#followsRollback = true;
        else this.#endTransaction();
        break;
      case "BEGIN":
      case "START TRANSACTION":
        if (this.#followsRollback) this.#endTransaction();
    }
  }

  #endTransaction(): void {
    this.#transactionSince = undefined;
    this.#hasSavepoint = this.#followsRollback = false;
  }

  /** Returns the error for an expired timeout. */
  tick(activity: Activity, timeouts: Timeouts): PgpoolError | undefined {
    const now = this.#clock();
    this.#runningSince = activity === "running" ? (this.#runningSince ?? now) : undefined;
    // A request may end with a response that `onMessage` ignores, or with none.
    if (activity !== "idle") this.#lastActiveAt = now;
    const idleSince = activity === "idle" ? this.#lastActiveAt : undefined;
    this.remainingMs = Infinity;
    const check = (name: TimeoutName, since: number | undefined, limitMs = 0) => {
      if (limitMs <= 0 || since === undefined) return undefined;
      this.remainingMs = Math.min(this.remainingMs, since + limitMs - now);
      return now - since >= limitMs ? new TimeoutExpired(name, limitMs) : undefined;
    };
    const transactionSince = this.#transactionSince ?? this.#runningSince;
    return (
      check("query_timeout", this.#runningSince, timeouts.queryTimeoutMs) ??
      (transactionSince === undefined
        ? check("client_idle_timeout", idleSince, timeouts.clientIdleTimeoutMs)
        : check("idle_transaction_timeout", idleSince, timeouts.idleTransactionTimeoutMs)) ??
      check("transaction_timeout", transactionSince, timeouts.transactionTimeoutMs)
    );
  }
}

/** The SQLSTATEs are those of PostgreSQL's corresponding timeouts. */
const errors = {
  query_timeout: ["57014", "terminating connection due to query timeout"],
  idle_transaction_timeout: ["25P03", "terminating connection due to idle transaction timeout"],
  transaction_timeout: ["25P04", "terminating connection due to transaction timeout"],
  client_idle_timeout: ["57P05", "terminating connection due to client idle timeout"],
} as const;

type TimeoutName = keyof typeof errors;

class TimeoutExpired extends PgpoolError {
  override readonly sqlstate: string;
  override readonly severity = "FATAL";

  constructor(name: TimeoutName, limitMs: number) {
    const [sqlstate, message] = errors[name];
    super(message, { detail: `pgpool's ${name} is ${limitMs / 1000} s.`, condition: name });
    this.sqlstate = sqlstate;
  }
}
