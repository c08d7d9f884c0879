/**
 * Decides which messages need not wait behind a statement that several nodes got, or that ends a transaction or names. It holds
 * only until any node answers, so any statement under way may still fail. docs/developing/session.md has the reasons for
 * the waits that remain.
 */
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { isForSession } from "../../routing/session_routing.ts";
import type { NodeLink } from "../protocol/due_response.ts";
import {
  begins,
  forgets,
  isSavepoint,
  mayDeallocate,
  mayHoldSeveral,
  mayReadCopyData,
  mindsReads,
} from "../protocol/effects.ts";
import { endsPlainly } from "../protocol/transaction_ends.ts";

/**
 * Where the session is when all that was sent has succeeded. `block`: in a transaction block on all nodes of the
 * pipeline. `next`: behind the BEGIN of a further block. `set`, `cleared`, `ended`: outside of a block, behind a SET, a
 * DISCARD ALL or Closes, or the end of a block. `unknown`: only an answer will show that, and which names and portals are left.
 */
export type PipelineStage = "block" | "next" | "set" | "cleared" | "ended" | "unknown";

interface Session {
  readonly primaryLink: NodeLink;
  readonly cache: { readonly mustSeeReads: boolean } | undefined;
}

/** A SET that PostgreSQL accepts at any place of a transaction. */
export const isSetting = (facts: StatementFacts): boolean =>
  facts.statement.kind === "set" && !mindsReads(facts);

/** Whether only the answer shows what is left of the transaction, its portals and the prepared statements. */
export const isOpaque = (facts: StatementFacts): boolean =>
  forgets(facts) && (facts.multiStatement || !endsPlainly(facts));

/** Whether routing gives the text to the primary in any state of the transaction, and no other node must follow it. */
function isForPrimary(facts: StatementFacts): boolean {
  const { kind } = facts.statement;
  if (mayReadCopyData(facts)) return false;
  if (facts.multiStatement)
    return !facts.onlySettings && !facts.endsWithin && facts.savepointsWithin === "none";
  const isOrdinary = kind === "write" || kind === "other" || kind === "listen";
  return isOrdinary && facts.destination === "primary";
}

/** The answer to a DEALLOCATE shows which statements SQL finds. It may make pgpool close one, which a COPY would read as its data. */
function mindsDeallocation(facts: StatementFacts): boolean {
  const { kind } = facts.statement;
  const usesNames = kind === "prepare" || kind === "execute" || facts.executes !== undefined;
  return usesNames || mayHoldSeveral(facts) || mayReadCopyData(facts);
}

export class Pipeline {
  readonly #links: readonly NodeLink[];
  readonly #primary: NodeLink;
  #stage: PipelineStage;
  /** The query cache may know the result of a read, and looks for it only while no answer is due. */
  readonly #looksUp: boolean;
  /** The node that was sent statements for one node. */
  #node: NodeLink | undefined;
  /**
   * What all nodes were sent in the block. A standby may refuse that where the primary does not. `lasting`: a SET for the
   * session, which a COMMIT keeps, or a savepoint, to which a failed transaction can return.
   */
  #changed: "nothing" | "local" | "lasting" = "nothing";
  /** Whether prepared statements may be being removed. Only whole statements without a name may follow then. */
  #deallocates = false;
  /** The statement of the last `noteWhole`, until it is executed. */
  #whole: StatementFacts | undefined;
  /** Whether only Closes and Syncs are under way, so that no further Close will be skipped. */
  hasOnlyCloses = false;

  constructor({ primaryLink, cache }: Session, links: readonly NodeLink[], stage: PipelineStage) {
    this.#links = links;
    this.#primary = primaryLink;
    this.#stage = stage;
    this.#looksUp = cache?.mustSeeReads === true;
  }

  /** Whether the last transaction statement that was sent ends a block. */
  get hasEnded(): boolean {
    return this.#stage === "ended";
  }

  /** All messages have arrived that run this statement, and they name no new statement or portal. `name` is the one that they use. */
  noteWhole(facts: StatementFacts, name: string): void {
    this.#whole = name !== "" && this.#deallocates ? undefined : facts;
  }

  /** What was sent before the pipeline. `work`: statements that the primary has yet to answer. `lasting`: see `#changed`. */
  noteEarlier(what: "work" | "lasting"): void {
    if (what === "work") this.#node = this.#primary;
    else this.#changed = what;
  }

  /** Whether a message about this statement may be sent to `links` now. If so, it counts as sent. */
  admits(facts: StatementFacts, links: readonly NodeLink[]): boolean {
    this.hasOnlyCloses = false;
    if (!links.every((link) => this.#links.includes(link))) return false;
    const followsWork = this.#stage === "block" && this.#node !== undefined;
    const isRead = facts.statement.kind === "select" && !facts.multiStatement;
    if (this.#looksUp && isRead && !followsWork) return false;
    if (this.#deallocates && (facts !== this.#whole || mindsDeallocation(facts))) return false;
    if (this.#links.length === 1) return true; // that node keeps the order of all statements
    if (!isRead && !isForPrimary(facts))
      return links.length === this.#links.length && this.#admitsForAll(facts);
    const [link] = links;
    if (links.length > 1 || link !== (this.#node ?? link) || !this.#admitsOn(link, facts))
      return false;
    this.#node = link;
    return true;
  }

  /** A statement for one node may follow those for the same node, which keeps the order. */
  #admitsOn(link: NodeLink | undefined, facts: StatementFacts): boolean {
    // A query string may begin a transaction on its node alone.
    if (facts.multiStatement && this.#stage !== "unknown") return false;
    switch (this.#stage) {
      case "block":
        return link === this.#primary || this.#changed === "nothing";
      case "cleared":
        return true;
      case "set":
        return link === this.#primary;
      case "ended":
      case "next":
      case "unknown":
        // Routing still sees the old transaction, and would send a read to the primary instead of its standby.
        return link === this.#primary && isForPrimary(facts);
    }
  }

  #admitsForAll(facts: StatementFacts): boolean {
    if (facts.multiStatement) return false;
    // While all nodes get the same messages, they fail at the same one.
    const areAlike = this.#node === undefined;
    switch (this.#stage) {
      case "block":
        return endsPlainly(facts)
          ? this.#mayEnd(facts)
          : areAlike && (isSetting(facts) || isSavepoint(facts));
      case "cleared":
        return areAlike && begins(facts) && facts.isPlain;
      case "set":
        return areAlike && isSetting(facts);
      case "ended":
        return begins(facts) && facts.isPlain && facts === this.#whole;
      case "next":
      case "unknown":
        return false;
    }
  }

  /**
   * The other nodes read all of a COMMIT, also if the primary skips it or has failed before. That does no harm when they
   * keep nothing of the transaction.
   */
  #mayEnd(facts: StatementFacts): boolean {
    const isOnPrimary = (this.#node ?? this.#primary) === this.#primary;
    return isOnPrimary && facts === this.#whole && this.#changed !== "lasting";
  }

  /** Outside of a block a Sync would make a SET last on the other nodes, although a write behind it may still fail. */
  admitsSync(links: readonly NodeLink[]): boolean {
    return this.#stage !== "set" || this.#node === undefined || links.length === 1;
  }

  /** The statement is sent to be executed. */
  executes(facts: StatementFacts): void {
    this.#whole = undefined;
    this.#deallocates ||= mayDeallocate(facts);
    if (this.#stage === "unknown") return;
    if (begins(facts)) this.#stage = this.#stage === "ended" ? "next" : "block";
    else if (endsPlainly(facts)) this.#stage = "ended";
    else if (this.#stage === "next") this.#stage = "block";
    else if (isSavepoint(facts) || (isSetting(facts) && isForSession(facts)))
      this.#changed = "lasting";
    else if (isSetting(facts) && this.#changed === "nothing") this.#changed = "local";
  }
}
