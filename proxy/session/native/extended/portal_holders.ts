/**
 * Finds the nodes for a FETCH, MOVE, CLOSE or DECLARE that names the portal of a read. Such a
 * portal exists only where it was bound, whereas cursors from DECLARE or functions exist on all
 * nodes. A function may have reused the name for a cursor, so a node is queried.
 */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { literal } from "../../../../core/sql/syntax/quoting.ts";
import { isDeclareCursor } from "../../../protocol/effects.ts";
import type { Names, Portal, Prepared } from "../../statements/statements.ts";
import type { Replica } from "../replica.ts";
import type { ReplicaGroup } from "../replica_group.ts";
import type { Script } from "../scripts.ts";

export type Portals = Names<Portal<Prepared, Replica>>;

const none: readonly never[] = [];

export class PortalHolders {
  readonly #group: ReplicaGroup;
  readonly #portals: Portals;

  constructor(group: ReplicaGroup, portals: Portals) {
    this.#group = group;
    this.#portals = portals;
  }

  /** The nodes that may have the named portal; empty unless some node lacks it. */
  candidates({ cursor, multiStatement }: StatementAnalysis): readonly Replica[] {
    if (cursor === undefined || multiStatement || this.#group.failed) return none;
    const portal = this.#portals.getNamed(cursor);
    if (portal === undefined || portal.isOpen === "no") return none;
    const holders = this.#group.alive(portal.links);
    return holders.length < this.#group.members.length ? holders : none;
  }

  /**
   * Returns the only nodes that should run the statement (empty for all), or the lookup's error.
   */
  *find(analysis: StatementAnalysis): Script<readonly Replica[] | Uint8Array> {
    const group = this.#group;
    const sql = `SELECT EXISTS (SELECT FROM pg_catalog.pg_cursors WHERE name OPERATOR(pg_catalog.=) ${literal(analysis.cursor ?? "")})`;
    for (;;) {
      const holders = this.candidates(analysis);
      // A DECLARE fails where the name is taken. The other statements concern all nodes if another node has that name too.
      const isDeclare = isDeclareCursor(analysis);
      const target = group.members.find((each) => holders.includes(each) === isDeclare);
      if (holders.length === 0 || target === undefined) return none;
      const response = yield* group.queryRow(target, sql);
      if (response === undefined) continue;
      return response.error ?? ((response.values?.[0] === "t") === isDeclare ? holders : none);
    }
  }
}
