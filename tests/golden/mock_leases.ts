/**
 * Mock transaction pool: leases the fixture's connections to its session for one transaction or
 * statement. Only pgpool's named statements survive a release.
 */

import { IDLE, type NodeLink } from "../../proxy/protocol/pending_response.ts";
import type { PooledConnections } from "../../proxy/session/handler/ports.ts";
import type { Session } from "../../proxy/session/session.ts";
import type { StatementCache } from "../../proxy/session/statements/statement_cache.ts";
import type { StatementSharing } from "../../proxy/session/statements/statement_sharing.ts";
import { StatementTable } from "../../proxy/session/statements/statement_table.ts";
import { fastPathOf } from "./fast_path/fast_path_of.ts";
import type { ModelPostgres } from "./model/model_postgres.ts";

export class MockLeases {
  readonly #servers: ModelPostgres[];
  readonly #lost = new Set<number>();
  readonly #lent = new Map<number, ReadonlyMap<string, string>>();
  #settings: ReadonlyMap<string, string> | undefined;
  /** The nodes acquired since the last check. */
  readonly taken = new Set<number>();
  readonly isLazy: boolean;
  readonly implicitCode = { readsChangeState: false };
  /** The statements that the fast path reported in addition to counting them. */
  readonly noted: unknown[] = [];

  constructor(servers: readonly ModelPostgres[], isLazy = false) {
    this.isLazy = isLazy;
    this.#servers = [...servers];
  }

  /** Simulates other clients acquiring or releasing all connections. */
  setFull(isFull: boolean, session: Session): void {
    this.#isFull = isFull;
    if (isFull) return;
    const awaited = this.#awaited;
    this.#awaited = undefined;
    if (awaited !== undefined && fastPathOf(session)?.bypassesSession && session.busy) {
      this.#acquire(awaited.id);
      if (session.connectionAcquired(awaited.sink)) return;
    }
    session.nodesChanged();
  }
  #isFull = false;
  #awaited: NodeLink | undefined;

  lost(id: number): void {
    this.#lost.add(id);
    this.#lent.delete(id);
  }

  renewed(id: number, server: ModelPostgres): void {
    this.#lost.delete(id);
    this.#servers[id] = server;
  }

  leases(): PooledConnections {
    const [mock, lent] = [this, this.#lent];
    return {
      get loads() {
        return lent.size > 0 ? undefined : { loadOf: () => ({ demand: 0, isFull: false }) };
      },
      acquire: (link) => {
        this.#awaited = this.#isFull && link && !this.#lent.has(link.id) ? link : undefined;
        if (this.#awaited !== undefined) return false;
        if (link !== undefined) this.#acquire(link.id);
        return true;
      },
      mayMoveBlocks: true,
      get hasLazyTransactions() {
        return mock.isLazy;
      },
      blockDefaults: () => ({ isReadCommitted: true, idleTimeoutMs: 0, totalTimeoutMs: 0 }),
      terminate(error) {
        throw error;
      },
      isHeld: (id) => this.#lent.has(id),
      isFree: (id) => !this.#lent.has(id) && !this.#lost.has(id),
      inspectNow() {},

      rejectsBlocks: false,
      rejectBlock() {},
      state: {
        awaitsInspection: () => false,
        recordStatement: (_node, _label, _sql, info) => void this.noted.push(info),
        implicitCode: this.implicitCode,
        ranUnknown() {},
        stateLevel: undefined,
        setsIsolation: false,
        parameterStatusOf: () => undefined,
        restorationAfter: () => undefined,
      },
      beforeStatement: () => undefined,
    };
  }

  #acquire(id: number): void {
    const server = this.#servers[id];
    if (server === undefined || this.#lent.has(id) || this.#lost.has(id)) return;
    if (this.#settings !== undefined) server.sql.settings = new Map(this.#settings);
    this.#lent.set(id, new Map(server.sql.settings));
    this.taken.add(id);
  }

  /** Releases the connections that the session no longer needs. */
  onReceived(session: Session): void {
    if (session.busy || fastPathOf(session)?.inTransaction === true) return;
    for (const [id, leased] of this.#lent) {
      const link = session.currentLinks()[id];
      const server = this.#servers[id];
      if (link === undefined || server === undefined || !isAtRest(link)) continue;
      if (server.sql.isListening) continue;
      this.#learn(leased, server.sql.settings, link === session.primaryLink);
      this.#lent.delete(id);
      session.released(link);
      if (link === session.primaryLink && session.router.session.setOnPrimary === "session")
        session.router.onSettingsReplayable();
      for (const name of server.sql.statements.keys())
        if (!name.startsWith("pgpool_")) server.sql.statements.delete(name);
      server.sql.portals.clear();
    }
  }

  /** A standby does not overwrite a value that the primary reported later. */
  #learn(
    leased: ReadonlyMap<string, string>,
    now: ReadonlyMap<string, string>,
    isPrimary: boolean,
  ): void {
    const settings = new Map(this.#settings ?? leased);
    for (const [name, value] of now) {
      const isOlder = !isPrimary && settings.get(name) !== leased.get(name);
      if (value !== leased.get(name) && !isOlder) settings.set(name, value);
    }
    this.#settings = settings;
  }
}

const isAtRest = (link: NodeLink): boolean =>
  link.status === IDLE && link.queue.size === 0 && !link.inSegment;

/** Statements that remain on the connections; `kept` tracks them per node. */
export function enablePooling(kept: readonly StatementCache[]): StatementSharing {
  const known = new StatementTable();
  const on = ({ id }: NodeLink) => kept[id];
  return {
    of: (parse) => known.of(parse, ""),
    find: (link, statement) => on(link)?.find(statement),
    peek: (link, statement) => on(link)?.peek(statement),
    reprepare(link, statement, signature) {
      const cache = on(link);
      if (cache !== undefined) cache.reprepare(statement).signature = signature;
      return cache?.evict(200) ?? [];
    },
    parsed(link, statement, hasFailed) {
      on(link)?.parsed(statement, !hasFailed);
      return !hasFailed;
    },
    describe: (link, ...described) => on(link)?.describe(...described),
    invalidate: (link, statement) => on(link)?.invalidate(statement),
  };
}
