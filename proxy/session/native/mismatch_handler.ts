/**
 * Handles mismatched responses to a statement: reports them, and detaches nodes or terminates the
 * session.
 */
import type { NodeId } from "../../../core/base/state.ts";
import { errorResponse, noticeResponse } from "../../../core/wire/backend.ts";
import { isUndoneByRollback } from "../../protocol/effects.ts";
import { fieldOf } from "../../protocol/server_frames.ts";
import { type Agreement, compareResponses } from "./agreement.ts";
import type { Exchange } from "./exchange.ts";
import type { Replica } from "./replica.ts";
import {
  type NodeExchange,
  type NodeRequest,
  type ReplicaGroupHost,
  type Script,
  suspendForever,
} from "./scripts.ts";

export class MismatchHandler {
  readonly #host: ReplicaGroupHost;
  readonly #links: readonly (Replica | undefined)[];

  /** `links` are the session's connections by node id, and change with the cluster. */
  constructor(host: ReplicaGroupHost, links: readonly (Replica | undefined)[]) {
    this.#host = host;
    this.#links = links;
  }

  compare(exchanges: readonly NodeExchange[]): Agreement {
    const responses = exchanges.map(({ replica, exchange }) => ({
      node: replica.id,
      kind: exchange.failure === undefined ? String.fromCharCode(exchange.kind) : "E",
      error: exchange.failure && fieldOf(exchange.failure, "M"),
      rowCounts: exchange.rowCounts,
    }));
    return compareResponses(responses, this.#host.replication.settings().backends.length);
  }

  /** Returns the error for the client; undefined when the session has ended. */
  onRowCountMismatch(
    sql: string,
    { mismatched, counts }: Extract<Agreement, { kind: "rows" }>,
  ): Uint8Array | undefined {
    const message = `pgpool detected difference of the number of inserted, updated or deleted tuples. Possible last query was: "${sql}"`;
    this.#host.replication.warn(message, counts);
    const hint = "check data consistency between main and other db node";
    const error = { code: "XX001", message, hint } as const;
    if (!this.#host.replication.settings().failover_if_affected_tuples_mismatch) {
      return errorResponse({ severity: "ERROR", ...error });
    }
    this.#reportMismatch(mismatched, `it has changed a different number of rows: ${counts}`);
    this.#host.client.end(
      { kind: "broken", reason: message },
      errorResponse({ severity: "FATAL", ...error }),
    );
    return undefined;
  }

  /**
   * Whether another client's commit may explain that a statement has failed on the main node and succeeded elsewhere. An
   * `INSERT … WHERE NOT EXISTS` waits for that commit on the main node and fails. The other nodes run it later, and find the row.
   * Logs a warning if so.
   */
  isRace(
    { analysis, sql }: NodeRequest,
    main: Exchange,
    { details }: Extract<Agreement, { kind: "kinds" }>,
  ): boolean {
    const { others, replication } = this.#host;
    if (main.failure === undefined || !isUndoneByRollback(analysis) || !others.hadResponses)
      return false;
    if (replication.settings().replication_stop_on_mismatch) return false;
    const detail = `Another client may have committed in between, or the data differ. The statement was rolled back on all nodes. If it or a trigger has called nextval(), that sequence may differ. Statement: "${sql}" ${details}`;
    replication.warn("a statement has failed on the main node but not on all nodes", detail);
    return true;
  }

  *onKindMismatch(sql: string, agreement: Extract<Agreement, { kind: "kinds" }>): Script<never> {
    this.terminateSession(sql, agreement);
    return yield* suspendForever();
  }

  /** pgpool cannot know which node is correct, so the session cannot continue. */
  terminateSession(
    sql: string,
    { mismatched, kinds, expected, byMajority, details }: Extract<Agreement, { kind: "kinds" }>,
  ): void {
    const host = this.#host;
    for (const node of mismatched) {
      const who = byMajority ? "majority" : "main";
      const message = `packet kind of backend ${node} ['${kinds.get(node)}'] does not match with main/majority nodes packet kind ['${expected}']`;
      this.#host.replication.warn(message, `the ${who} decides`);
      host.toClient(noticeResponse({ severity: "WARNING", code: "01000", message }));
    }
    const message = "failed to read kind from backend";
    const detail = `kind mismatch among backends. Possible last query was: "${sql}" kind details are: ${details}`;
    this.#host.replication.warn(message, detail);
    const { replication_stop_on_mismatch } = host.replication.settings();
    if (replication_stop_on_mismatch) this.#reportMismatch(mismatched, detail);
    const hint = "check data consistency among db nodes";
    host.client.end(
      { kind: "broken", reason: detail },
      errorResponse({ severity: "FATAL", code: "XX000", message, detail, hint }),
    );
  }

  #reportMismatch(wrong: readonly NodeId[], why: string): void {
    const links = this.#links.flatMap((link) => (link && wrong.includes(link.id) ? [link] : []));
    void this.#host.ports.onMismatch(links, why);
  }

  /**
   * The server is running, but its connection has ended during a COMMIT that the other nodes execute or
   * roll back.
   */
  onLostDuringCommit(replica: Replica): void {
    const what =
      replica.commit === "ahead"
        ? "may have committed what other nodes lack"
        : "may lack what other nodes have committed";
    const why = `node ${replica.id} ${what}: ${replica.lossReason}`;
    this.#host.replication.warn(why, "check data consistency among db nodes");
    if (this.#host.replication.settings().replication_stop_on_mismatch)
      this.#reportMismatch([replica.id], why);
  }
}
