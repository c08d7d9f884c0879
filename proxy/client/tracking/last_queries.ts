/** The complete text of a client's last query on each node, from which its statement ID follows. */

import type { NodeId } from "../../../core/base/state.ts";
import { TEXT_LENGTH_MAX } from "../../parser/parser.ts";

const SHORT_LENGTH_MAX = 1024;

/** Keyed by server connection, so that idle clients do not retain long texts. */
const longQueries = new WeakMap<object, { readonly owner: LastQueries; readonly sql: string }>();

export class LastQueries {
  /** Undefined for a long query. */
  readonly #short: (string | undefined)[] = [];

  set(node: NodeId, server: object | undefined, sql: string | undefined): void {
    const isShort = sql !== undefined && sql.length <= SHORT_LENGTH_MAX;
    this.#short[node] = isShort ? sql : undefined;
    if (isShort || server === undefined) return;
    if (sql === undefined || sql.length > TEXT_LENGTH_MAX) longQueries.delete(server);
    else longQueries.set(server, { owner: this, sql });
  }

  /** Undefined if it is unknown, too long, or was sent on another connection. */
  get(node: NodeId, server: object | undefined): string | undefined {
    const long = server && longQueries.get(server);
    return this.#short[node] ?? (long?.owner === this ? long.sql : undefined);
  }
}
