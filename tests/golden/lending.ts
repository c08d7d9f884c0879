/**
 * Mock transaction pool: leases the fixture's connections to its session for one transaction or
 * statement. Only pgpool's named statements survive a release.
 */

import { Unbegun } from "../../proxy/session/forwarding/unbegun.ts";
import type { SharedConnections } from "../../proxy/session/handler/ports.ts";
import { IDLE, type NodeLink } from "../../proxy/session/protocol/due_response.ts";
import type { Session } from "../../proxy/session/session.ts";
import {
  type KeptStatements,
  SharedStatements,
  type StatementSharing,
} from "../../proxy/session/statements/shared_statements.ts";
import type { ModelPostgres } from "./model/model_postgres.ts";

export class Lending {
  readonly #servers: ModelPostgres[];
  readonly #lost = new Set<number>();
  readonly #lent = new Map<number, ReadonlyMap<string, string>>();
  #settings: ReadonlyMap<string, string> | undefined;
  /** The nodes that were lent since somebody asked. */
  readonly taken = new Set<number>();
  readonly hiddenCode = { mayReadsLeave: false };
  /** The statements of which the relay has told beside counting them. */
  readonly noted: unknown[] = [];

  constructor(servers: readonly ModelPostgres[]) {
    this.#servers = [...servers];
  }

  /** Other clients take all connections, or give them back. */
  setFull(isFull: boolean, session: Session): void {
    this.#isFull = isFull;
    if (isFull) return;
    const awaited = this.#awaited;
    this.#awaited = undefined;
    if (awaited !== undefined && session.relayed?.bypassesSession && session.busy) {
      this.#lend(awaited.id);
      if (session.relayed.sendWaiting(awaited.sink)) return;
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

  /** `heardInstead` gives the session what pgpool says in the place of a server. */
  leases(heardInstead: SharedConnections["heardInstead"]): SharedConnections {
    return {
      hold: (links) => {
        this.#awaited = this.#isFull ? links.find(({ id }) => !this.#lent.has(id)) : undefined;
        if (this.#awaited !== undefined) return false;
        for (const { id } of links) this.#lend(id);
        return true;
      },
      isWithout: (id) => !this.#lent.has(id) && !this.#lost.has(id),
      isFree: (id) => !this.#lent.has(id) && !this.#lost.has(id),
      awaitsExamination: () => false,
      examineNow() {},
      heardInstead,
      note: (_node, _label, _sql, facts) => void this.noted.push(facts),
      hiddenCode: this.hiddenCode,
      ranUnknown() {},
      left: undefined,
      setsIsolation: false,
      refusesBlocks: false,
      refuseBlock() {},
      reportOf: () => undefined,
      restorationAfter: () => undefined,
      willReadLastNumber: () => undefined,
    };
  }

  #lend(id: number): void {
    const server = this.#servers[id];
    if (server === undefined || this.#lent.has(id) || this.#lost.has(id)) return;
    if (this.#settings !== undefined) server.sql.settings = new Map(this.#settings);
    this.#lent.set(id, new Map(server.sql.settings));
    this.taken.add(id);
  }

  /** Takes back what the session does not need any more. */
  heard(session: Session): void {
    if (session.busy || session.relayed?.inTransaction === true) return;
    for (const [id, lent] of this.#lent) {
      const link = session.links[id];
      const server = this.#servers[id];
      if (link === undefined || server === undefined || !isAtRest(link)) continue;
      if (server.sql.isListening) continue;
      this.#learn(lent, server.sql.settings, link === session.primaryLink);
      this.#lent.delete(id);
      session.released(link);
      for (const name of server.sql.statements.keys())
        if (!name.startsWith("pgpool_")) server.sql.statements.delete(name);
      server.sql.portals.clear();
    }
  }

  /** A standby does not replace a value that the primary has told since. */
  #learn(
    lent: ReadonlyMap<string, string>,
    now: ReadonlyMap<string, string>,
    isPrimary: boolean,
  ): void {
    const settings = new Map(this.#settings ?? lent);
    for (const [name, value] of now) {
      const isOlder = !isPrimary && settings.get(name) !== lent.get(name);
      if (value !== lent.get(name) && !isOlder) settings.set(name, value);
    }
    this.#settings = settings;
  }
}

const isAtRest = (link: NodeLink): boolean =>
  link.status === IDLE && link.queue.size === 0 && !link.inSegment;

/** Statements that stay on the connections, as `kept` knows for each node. */
export function sharingOn(kept: readonly KeptStatements[]): StatementSharing {
  const known = new SharedStatements();
  // A node on which the transaction has not begun has no connection.
  const on = ({ id, sink }: NodeLink) => (sink instanceof Unbegun ? undefined : kept[id]);
  return {
    of: (parse) => known.of(parse, ""),
    find: (link, statement) => on(link)?.find(statement),
    renew: (link, statement) => on(link)?.renew(statement),
    parsed(link, statement, hasFailed) {
      on(link)?.parsed(statement, !hasFailed);
      return !hasFailed;
    },
    describe: (link, statement, columns) => on(link)?.describe(statement, columns),
    doubt: (link, statement) => on(link)?.doubt(statement),
  };
}
