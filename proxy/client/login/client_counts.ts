/** Enforces max_db_client_connections and max_user_client_connections. */
import { type ErrorCondition, TooManyClients } from "../../../core/base/errors.ts";
import type { PoolSettings } from "../../../core/config/pools/resolve.ts";

/** Counts clients without a limit too, since a reload may set one. */
export class ClientCounts {
  readonly #byDatabase = new Map<string, number>();
  readonly #byUser = new Map<string, number>();

  /** The error for another client of this pool; undefined if the limits allow it. */
  refusalFor(pool: PoolSettings): TooManyClients | undefined {
    const { name, clientUser, maxDbClientConnections, maxUserClientConnections } = pool;
    if (isReached(this.#byDatabase, name, maxDbClientConnections))
      return exceeded("max_db_client_connections", `database "${name}"`, maxDbClientConnections);
    if (isReached(this.#byUser, clientUser, maxUserClientConnections))
      return exceeded(
        "max_user_client_connections",
        `user "${clientUser}"`,
        maxUserClientConnections,
      );
    return undefined;
  }

  add({ name, clientUser }: PoolSettings): void {
    adjust(this.#byDatabase, name, 1);
    adjust(this.#byUser, clientUser, 1);
  }

  remove({ name, clientUser }: PoolSettings): void {
    adjust(this.#byDatabase, name, -1);
    adjust(this.#byUser, clientUser, -1);
  }
}

const isReached = (counts: ReadonlyMap<string, number>, key: string, limit: number): boolean =>
  limit > 0 && (counts.get(key) ?? 0) >= limit;

function adjust(counts: Map<string, number>, key: string, delta: number): void {
  const count = (counts.get(key) ?? 0) + delta;
  if (count > 0) counts.set(key, count);
  else counts.delete(key);
}

const exceeded = (parameter: ErrorCondition, subject: string, limit: number) =>
  new TooManyClients(`too many client connections (${parameter})`, {
    detail: `The limit for ${subject} is ${limit}.`,
    hint: `Close idle connections, or raise ${parameter}.`,
    condition: parameter,
  });
