/** Connects a `LazyBlock` to a client's session, pool and socket. */
import type { PgpoolError } from "../../../core/base/errors.ts";
import { isMovableRead } from "../../catalog/movable_reads.ts";
import type { ClientLeases } from "../../pool/shared/lease/client_leases.ts";
import type { ByteSink } from "../../session/protocol/pending_response.ts";
import type { Session } from "../../session/session.ts";
import { peekStatement, type StatementText } from "../../session/statements/peek_statement.ts";
import { usesUnnamed } from "../../transactions/block_request.ts";
import { type BlockHost, LazyBlock } from "../../transactions/lazy_block.ts";
import { type FilteredClient, SessionFilter } from "./session_filter.ts";

export interface LazyClient extends FilteredClient {
  readonly monitors: {
    readonly timeouts: ByteSink | undefined;
    readonly reserveGuard: Pick<Session, "fromClient"> | undefined;
  };
  terminate(error: PgpoolError): void;
}

export class LazyTransactions extends SessionFilter<LazyClient> implements BlockHost {
  readonly block: LazyBlock;
  /** After a reload has turned the option off, an open block still ends here. */
  isEnabled = true;
  readonly #leases: ClientLeases;

  constructor(client: LazyClient, leases: ClientLeases) {
    super(client);
    this.#leases = leases;
    this.block = new LazyBlock(this);
  }

  // ---------------------------------------------------------------- in place of the session

  get busy(): boolean {
    return this.block.isBusy || this.client.session.busy;
  }

  get inTransaction(): boolean {
    return this.block.isOpen || this.client.session.inTransaction;
  }

  fromClient(chunk: Uint8Array): void {
    this.block.fromClient(chunk);
  }

  // ---------------------------------------------------------------- in place of the socket

  send(bytes: Uint8Array): boolean {
    return this.block.fromSession(bytes);
  }

  // ---------------------------------------------------------------- BlockHost

  /** A client with a connection is pinned, or its settings are not inspected yet. */
  get mayBegin(): boolean {
    const { session } = this.client;
    const { requests, stream, router } = session;
    const leases = this.#leases;
    if (!this.isEnabled || session.busy || session.inTransaction) return false;
    if (stream.hasUnhandled || stream.isMidMessage) return false;
    if (requests.expects !== "request" || requests.segmentState !== "closed") return false;
    // This value keeps the reads of all later blocks on the primary.
    if (router.rules.onWrite === "trans_transaction") return false;
    if (leases.listener?.isShared || leases.hasInternalWork) return false;
    return leases.nodesInUse.length === 0 && !leases.state.isInspectionDue;
  }

  get unnamedParse(): Uint8Array | undefined {
    const { session } = this.client;
    return session.run(() => session.router.statements.parsed("")?.message);
  }

  defaults(): ReturnType<BlockHost["defaults"]> {
    const { pools, state } = this.#leases;
    return pools.blockDefaults.of(this.client.session.primaryLink.id, state.settings);
  }

  statementOf(bytes: Uint8Array, ignored?: RegExp): StatementText | undefined {
    const { session } = this.client;
    if (usesUnnamed(bytes)) session.requests.catchUp();
    return peekStatement(session.router, bytes, 0, ignored);
  }

  isMovableRead({ analysis, sql }: StatementText): boolean {
    const { router, primaryLink } = this.client.session;
    // The session's own source is the standby's while its BEGIN is deferred.
    const sources = [router.catalog.model.sourceOn(primaryLink.id), router.catalog.model.source];
    const { model, changes } = sources.find((source) => source.model !== undefined) ?? {};
    const isCurrent = model !== undefined && (changes === "none" || changes === "unknown");
    return isCurrent && isMovableRead(model, analysis, sql);
  }

  toSession(bytes: Uint8Array): void {
    const { monitors, session } = this.client;
    (monitors.reserveGuard ?? session).fromClient(bytes);
  }

  toClient(bytes: Uint8Array): boolean {
    const { monitors, conn } = this.client;
    return (monitors.timeouts ?? conn).send(bytes);
  }

  terminate(error: PgpoolError): void {
    this.client.terminate(error);
  }
}
