/**
 * Runs pg_cancel_backend() and pg_terminate_backend() for a virtual process ID, which no server
 * knows. The caller's own connection checks the privileges, and pgpool signals the other client as
 * for a cancel request. A real process ID would not do: an idle or waiting client has none, and
 * the process could serve another client by the time of the signal.
 */

import type { SignalCall } from "../../../../core/sql/analysis/signal_calls.ts";
import { commandComplete, encodeBackend } from "../../../../core/wire/backend.ts";
import { bindComplete, decodeBind } from "../../../protocol/messages.ts";
import { endOfFrame } from "../../../protocol/server_frames.ts";
import type { Protocol } from "../../../routing/route.ts";
import { isVirtualPid } from "../../../server/virtual_pids.ts";
import type { InternalResponses } from "../../handler/internal_responses.ts";
import { alreadyOpen } from "../../statements/internal_statements.ts";
import {
  pidParameter,
  privilegeError,
  privilegesSql,
  type SignalPortal,
  type SignalTarget,
  signalDescription,
  signalRow,
} from "../../statements/signal_messages.ts";
import type { InternalQueries } from "../connections/internal_queries.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { Rejections } from "../transactions/rejections.ts";
import { respond } from "./local_response.ts";

export type SignalCallsContext = Pick<
  SessionCore,
  | "ports"
  | "stream"
  | "responses"
  | "transaction"
  | "names"
  | "primaryLink"
  | "waitDrained"
  | "resume"
  | "ended"
> & {
  readonly internalQueries: InternalQueries;
  readonly segment: Segment;
  readonly internalResponses: InternalResponses;
  readonly rejections: Rejections;
};

/** How far the waiting message has got. It is read again after each step. */
type Progress = "running" | "allowed" | Outcome;

type Outcome =
  | { readonly kind: "denied"; readonly error: Uint8Array }
  | { readonly kind: "done"; readonly isSent: boolean };

export class SignalCalls {
  readonly #session: SignalCallsContext;
  #progress: Progress | undefined;
  #target: SignalTarget | undefined;
  /**
   * The last ID that no client had. The server gets such a call, which may wait and be read again.
   * A later call searches again, since a peer may have been unreachable.
   */
  #unknown: { readonly pid: number; readonly chunkCount: number } | undefined;
  /** The number of the client message to which `#progress` and `#target` belong. */
  #message = -1;

  constructor(session: SignalCallsContext) {
    this.#session = session;
  }

  /** Starts again if the message that was waiting has been handled or has failed. */
  #followStream(): void {
    const { messageCount } = this.#session.stream;
    if (this.#message !== messageCount) this.#progress = this.#target = undefined;
    this.#message = messageCount;
  }

  /** The response to a Query without ReadyForQuery, or its error. Undefined if a server must run it. */
  query(
    call: SignalCall,
  ): { readonly response: Uint8Array; readonly isError: boolean } | "wait" | undefined {
    const target = call.pid === "$1" ? undefined : this.#find(call, call.pid);
    if (target === undefined || target === "wait") return target;
    const { segment } = this.#session;
    if (segment.isOpen) {
      segment.close(true); // a Query ends the segment
      return "wait";
    }
    const outcome = this.#signal(target, "simple");
    if (outcome === "wait") return outcome;
    if (outcome.kind === "denied") return { response: outcome.error, isError: true };
    const messages = [
      signalDescription(call, false),
      signalRow(outcome.isSent, false),
      commandComplete("SELECT 1"),
    ];
    return { response: Buffer.concat(messages), isError: false };
  }

  /** Returns false if the Bind must wait, and undefined if a server must get it. */
  bind(
    call: SignalCall,
    sql: string,
    bytes: Uint8Array,
    at: number,
    end: number,
  ): boolean | undefined {
    const bind = endOfFrame(bytes, at) === end ? decodeBind(bytes.slice(at, end)) : undefined;
    if (bind === undefined || bind.parameters.length !== Number(call.pid === "$1"))
      return undefined;
    const pid =
      call.pid === "$1"
        ? pidParameter(bind.parameters[0], bind.parameterFormats[0] === 1)
        : call.pid;
    const target = this.#find(call, pid);
    if (target === undefined) return undefined;
    if (target === "wait") return this.#session.waitDrained();

    const { internalResponses, names, rejections } = this.#session;
    const { portal, resultFormats } = bind;
    if (portal !== "" && names.portals.get(portal) !== undefined)
      return rejections.message(alreadyOpen(portal));
    names.portals.delete(portal);
    internalResponses
      .ensureStatements()
      .bindSignal(portal, { ...target, sql, isBinary: resultFormats[0] === 1, hasRun: false });
    return respond(this.#session, bindComplete);
  }

  /** Requires that no responses are pending. Returns false if the Execute must wait. */
  execute(portal: SignalPortal, rowsMax: number): boolean {
    this.#followStream();
    if (portal.hasRun) return respond(this.#session, commandComplete("SELECT 0"));
    const outcome = this.#signal(portal, "extended");
    if (outcome === "wait") return false;
    this.#session.ports.recorder.statement(portal.sql);
    if (outcome.kind === "denied") return this.#session.rejections.message(outcome.error);
    portal.hasRun = true;
    const end =
      rowsMax === 1 ? encodeBackend({ kind: "PortalSuspended" }) : commandComplete("SELECT 1");
    return respond(this.#session, Buffer.concat([signalRow(outcome.isSent, portal.isBinary), end]));
  }

  /** Undefined if no client has this ID, or the server must report a failed transaction. */
  #find(call: SignalCall, pid: number): SignalTarget | "wait" | undefined {
    const { ports, responses, stream, transaction } = this.#session;
    this.#followStream();
    const isUnknown = this.#unknown?.pid === pid && this.#unknown.chunkCount === stream.chunkCount;
    if (!isVirtualPid(pid) || isUnknown || ports.roleOfClient === undefined) return undefined;
    if (!responses.empty || this.#progress === "running") return "wait";
    if (transaction.rejectsStatements) return undefined;
    if (this.#target?.pid === pid) return this.#target;
    return this.#resumeAfter(ports.roleOfClient(pid), (role) => {
      if (role === undefined) this.#unknown = { pid, chunkCount: stream.chunkCount };
      else this.#target = { call, pid, role };
      return undefined;
    });
  }

  #signal(target: SignalTarget, protocol: Protocol): Outcome | "wait" {
    const { ports, primaryLink } = this.#session;
    const progress = this.#progress;
    const { name } = target.call;
    if (progress === "running") return "wait";
    if (progress === undefined) {
      this.#session.internalQueries.row(primaryLink, privilegesSql(target), protocol, (row) => {
        const error = privilegeError(name, row);
        this.#progress = error === undefined ? "allowed" : { kind: "denied", error };
      });
      ports.leases?.expedite?.();
      return "wait";
    }
    if (progress === "allowed")
      return this.#resumeAfter(ports.signalClient?.(target.pid, target.role, name), (isSent) => ({
        kind: "done",
        isSent: isSent === true,
      }));
    return progress;
  }

  #resumeAfter<T>(
    work: Promise<T> | undefined,
    onResult: (result: T | undefined) => Progress | undefined,
  ): "wait" {
    const session = this.#session;
    const message = this.#message;
    this.#progress = "running";
    const resume = (step: () => Progress | undefined) =>
      session.ports.soon(() => {
        if (message !== session.stream.messageCount || session.ended) return;
        this.#progress = step();
        session.resume();
        if (!session.ended) session.ports.leases?.onResponse?.();
      });
    Promise.resolve(work).then(
      (result) => resume(() => onResult(result)),
      (error: unknown) =>
        resume(() => {
          throw error;
        }),
    );
    return "wait";
  }
}
