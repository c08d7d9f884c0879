/**
 * Prepared statements and portals under the client's names, with the nodes that have them. A statement is
 * prepared on the node of its Parse. For a Bind on another node it is first prepared there.
 */
import type { RouteReason } from "../../../core/routing/reasons.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import type { RowField } from "../../../core/wire/backend.ts";
import { type NodeLink, nowhere } from "../protocol/due_response.ts";
import { mayReturnRows } from "../protocol/effects.ts";
import { byteText } from "../protocol/messages.ts";
import type { Description } from "./columns.ts";
import type { OwnStatement, SqlStatement } from "./settled_statements.ts";
import type { SharedStatement } from "./shared_statements.ts";

/** Marks the Execute of a portal whose statement pgpool does not know. */
export const UNKNOWN = "unknown";

/** What a name stands for: a statement of Parse, one of SQL's PREPARE, or one that pgpool answers. */
export type NamedStatement<S extends Prepared = Prepared> = S | SqlStatement | OwnStatement;

/**
 * What has become of the latest Parse of a statement. `sent`: no node has answered it, so later segments cannot
 * rely on it. `repeated`: the same for pgpool's Parse of a statement that the client has already. `discarded`: it was
 * discarded or has failed, and no node has the statement.
 */
export type ParseState = "sent" | "repeated" | "confirmed" | "discarded";

/**
 * What has become of the Bind of a portal. `refused`: the server has sent an error before it made the portal,
 * and the name is not given back yet. After other errors the portal exists, and counts as `confirmed`.
 */
type BindState = Exclude<ParseState, "repeated"> | "refused";

/** A statement of Parse that servers answer. */
export class Prepared {
  readonly name: string;
  readonly sql: string;
  readonly facts: StatementFacts;
  /** The Parse message as the client sent it. */
  readonly message: Uint8Array;
  /** The Parse message for standbys, without options that they refuse. */
  readonly otherMessage: Uint8Array | undefined;
  readonly #on: NodeLink[] = [];
  /** The registry lists the statements that a node may have. The statement adds its name when a node gets it. */
  placedNames: Set<string> | undefined;
  /**
   * The shared statement, when clients share connections; undefined when the server has the client's own
   * name.
   */
  shared: SharedStatement | undefined;
  /** Nodes that have a shared statement also under the client's name, for SQL's EXECUTE. */
  readonly #named: NodeLink[] = [];
  /** A number that grows with each Parse and Close. */
  readonly serial: number;
  /** The earlier statement of this name. The name stands for it again when this Parse was discarded. */
  previous: NamedStatement<this> | undefined;
  state: ParseState = "sent";
  /**
   * How the statement was made. `parse`: a node was sent the client's Parse. `long_parse`: the same, but the text
   * was too long to be kept. `cache`: the query cache has answered the Parse, so the statement exists although no
   * node may have it. `sql`: SQL has made it, and there was no Parse.
   */
  origin: "parse" | "long_parse" | "cache" | "sql" = "parse";
  /**
   * For the query cache: the number of changes of definitions when a server last parsed or executed the
   * statement, or when it was sent last. PostgreSQL may refuse a plan from before a change, as its columns
   * may differ.
   */
  definitions = 0;
  sentUnder = 0;
  /** For the query cache: how often the settings by which PostgreSQL reads constants had changed before the Parse. */
  styles = 0;
  /** The first answer to a Describe of it. Where clients share connections, pgpool asks behind the Parse. */
  description: Description | undefined;
  /**
   * Whether the description was right for this client when its Parse was answered. Others may have seen other
   * tables. Undefined before the answer.
   */
  isDescriptionRight: boolean | undefined;
  /** How often definitions had changed when the statement was last known to return the same columns. */
  generation = 0;
  /** The columns that the client knows; undefined when it has not asked. */
  columns: readonly RowField[] | undefined;
  /** The values that each Bind adds as parameters behind the client's, with the number of the first one. */
  added: { readonly asked: readonly string[]; readonly first: number } | undefined;
  parsedIn: number;
  /** The segment (messages up to a Sync) in which the statement was last routed, and its nodes. */
  segment: number;
  /** `Segment.epoch` at that moment. */
  epoch = 0;
  links: readonly NodeLink[];
  why: RouteReason;

  constructor(options: {
    readonly name: string;
    readonly sql: string;
    readonly facts: StatementFacts;
    readonly message: Uint8Array;
    readonly otherMessage?: Uint8Array | undefined;
    readonly serial?: number;
    readonly segment?: number;
    readonly links: readonly NodeLink[];
    readonly why: RouteReason;
  }) {
    this.name = options.name;
    this.sql = options.sql;
    this.facts = options.facts;
    this.message = options.message;
    this.otherMessage = options.otherMessage;
    this.serial = options.serial ?? 0;
    this.parsedIn = this.segment = options.segment ?? 0;
    this.links = options.links;
    this.why = options.why;
    for (const link of options.links) this.#on.push(link);
  }

  /** The nodes that have the statement, or will have it after their answer. */
  get on(): readonly NodeLink[] {
    return this.#on;
  }

  addLink(link: NodeLink): void {
    this.#on.push(link);
    this.placedNames?.add(this.name);
  }

  setLinks(links: readonly NodeLink[]): void {
    this.#on.length = 0;
    for (const link of links) this.addLink(link);
  }

  /** Whether any node has the statement, under whichever name. */
  get isPlaced(): boolean {
    return this.#named.length > 0 || this.#on.some(isSomewhere);
  }

  /** The same Parse was sent to these nodes only. It may find other types and columns than the earlier one. */
  parsedAnew(links: readonly NodeLink[], why: RouteReason): void {
    this.links = links;
    this.why = why;
    this.previous = undefined;
    this.state = "confirmed";
    this.parsedIn = this.segment = 0;
    this.description = this.isDescriptionRight = this.columns = undefined;
    const isSame = links.length === 1 && this.#on.length === 1 && this.#on[0] === links[0];
    if (!isSame) this.setLinks(links);
  }

  /** Whether pgpool has no Parse message to repeat on another node. */
  get hasNoParse(): boolean {
    return this.origin === "long_parse" || this.origin === "sql";
  }

  /** The number of values that a Bind must have; undefined when pgpool does not know it. */
  get parameterCount(): number | undefined {
    const { statement, lastParameter } = this.facts;
    if (statement.kind === "unparsable" || this.hasNoParse) return undefined;
    if (lastParameter === undefined) return undefined;
    return Math.max(
      lastParameter,
      this.parameterTypes.charCodeAt(0) * 256 + this.parameterTypes.charCodeAt(1),
    );
  }

  /** Equal for statements with the same text and parameter types. */
  get identity(): string {
    this.#identity ??= `${this.sql}\0${this.parameterTypes}`;
    return this.#identity;
  }
  #identity: string | undefined;

  /** The parameter types of the Parse, as text to compare. */
  get parameterTypes(): string {
    if (this.#parameterTypes === undefined) {
      const sqlAt = this.message.indexOf(0, 5) + 1;
      const typesAt = this.message.indexOf(0, sqlAt) + 1;
      this.#parameterTypes = byteText(this.message, typesAt, this.message.length);
    }
    return this.#parameterTypes;
  }
  #parameterTypes: string | undefined;

  /** Whether it is known that the statement has neither parameters nor columns. */
  get isBare(): boolean {
    if (this.parameterCount !== 0) return false;
    return this.columns === undefined
      ? !mayReturnRows(this.facts, this.sql)
      : this.columns.length === 0;
  }

  /** False when its Parse has failed. */
  get exists(): boolean {
    return this.origin === "cache" || this.#on.length > 0;
  }

  /** The nodes on which SQL finds the statement by the client's name. */
  get named(): readonly NodeLink[] {
    return this.shared === undefined ? this.#on : this.#named;
  }

  isOn(link: NodeLink): boolean {
    return this.named.includes(link);
  }

  /** Whether a Bind finds the statement on each of these nodes. */
  isOnAll(links: readonly NodeLink[]): boolean {
    return links.every((link) => this.#on.includes(link));
  }

  nameOn(link: NodeLink): void {
    this.#named.push(link);
    this.placedNames?.add(this.name);
  }

  /** The name on the servers. */
  get nameThere(): string {
    return this.shared?.name ?? this.name;
  }

  /**
   * The node will not have the statement any more, and the next Bind prepares it again. Returns whether the
   * node had it under a client's name.
   */
  moveAway(link: NodeLink): boolean {
    const wasThere = this.loseOn(link);
    if (this.shared === undefined) return wasThere && this.name !== "";
    return this.unnameOn(link);
  }

  /** A Bind will not find the statement on the node, though SQL may. Returns whether it did. */
  loseOn(link: NodeLink): boolean {
    const index = this.#on.indexOf(link);
    if (index < 0) return false;
    if (this.#on.includes(nowhere)) this.#on.splice(index, 1);
    else this.#on[index] = nowhere;
    return true;
  }

  /** Returns whether the node knew a shared statement by the client's name. */
  unnameOn(link: NodeLink): boolean {
    const namedAt = this.#named.indexOf(link);
    if (namedAt >= 0) this.#named.splice(namedAt, 1);
    return namedAt >= 0;
  }

  forget(link: NodeLink): void {
    const index = this.#on.indexOf(link);
    if (index >= 0) this.#on.splice(index, 1);
  }
}

const isSomewhere = (link: NodeLink): boolean => link !== nowhere;

export class Portal<S extends Prepared = Prepared, L extends NodeLink = NodeLink> {
  readonly name: string;
  readonly statement: S;
  readonly links: readonly L[];
  readonly why: RouteReason;
  /** The segment in which it was bound. */
  readonly segment: number;
  /** Whether SQL has closed it since. `maybe`: its node must be asked. */
  isOpen: "yes" | "maybe" | "no" = "yes";
  /** The earlier portal of this name. The name stands for it again when this Bind was discarded. */
  previous: this | undefined;
  state: BindState = "sent";

  constructor(name: string, statement: S, links: readonly L[], why: RouteReason, segment: number) {
    this.name = name;
    this.statement = statement;
    this.links = links;
    this.why = why;
    this.segment = segment;
  }

  /** Whether the answer to the Bind is complete. */
  get isAnswered(): boolean {
    return this.state === "confirmed" || this.state === "discarded";
  }
}

/** A map by name. The unnamed entry is replaced without being closed. */
export class Names<T> {
  #unnamed: T | undefined;
  /** Is created with the first named entry. */
  #named: Map<string, T> | undefined;

  get(name: string): T | undefined {
    return name === "" ? this.#unnamed : this.#named?.get(name);
  }

  /** As SQL sees the entries, which cannot name the unnamed one. */
  getNamed(name: string): T | undefined {
    return this.#named?.get(name);
  }

  /** Whether there are other entries than the unnamed one. */
  get hasNamed(): boolean {
    return this.#named !== undefined && this.#named.size > 0;
  }

  set(name: string, value: T): void {
    if (name === "") this.#unnamed = value;
    else {
      this.#named ??= new Map();
      this.#named.set(name, value);
    }
  }

  delete(name: string): void {
    if (name === "") this.#unnamed = undefined;
    else this.#named?.delete(name);
  }

  clear(): void {
    this.#unnamed = undefined;
    this.clearNamed();
  }

  /** Removes the named entries, as DEALLOCATE ALL and DISCARD ALL do. The unnamed one stays. */
  clearNamed(): void {
    this.#named?.clear();
  }

  *values(): Generator<T> {
    if (this.#unnamed !== undefined) yield this.#unnamed;
    if (this.#named !== undefined) yield* this.#named.values();
  }
}

/** A statement or portal that a message of the extended protocol makes under a name. */
interface Trusted<T> {
  readonly name: string;
  previous: T | undefined;
  state: ParseState | BindState;
}

/**
 * Names that stay right although pgpool does not wait for the answers. A message may turn out to be
 * discarded after an error when later messages with the same name were already sent.
 */
export class TrustedNames<T extends Trusted<T>> extends Names<T> {
  make(made: T): void {
    made.previous = this.get(made.name);
    this.set(made.name, made);
  }

  /**
   * The message was discarded. Earlier ones with the same name may have been discarded too, and are
   * skipped.
   */
  undo(made: T): void {
    made.state = "discarded";
    const { name } = made;
    if (this.get(name) !== made) return;
    let before = made.previous;
    while (before?.state === "discarded") before = before.previous;
    if (before === undefined) this.delete(name);
    else this.set(name, before);
  }

  /** The Close was discarded, so the entry still exists. */
  reopen(closed: T | undefined): void {
    let made = closed;
    while (made?.state === "discarded") made = made.previous;
    if (made === undefined) return;
    let later = this.get(made.name);
    while (later?.previous !== undefined) later = later.previous;
    if (later === undefined) this.set(made.name, made);
    else later.previous = made;
  }
}

export class PortalNames<S extends Prepared, L extends NodeLink> extends TrustedNames<
  Portal<S, L>
> {
  /** The statement of this portal may close the other ones. */
  doubtOthers(running: Portal<S, L>): void {
    for (const portal of this.values()) {
      if (portal !== running && portal.isOpen === "yes") portal.isOpen = "maybe";
    }
  }

  /** A transaction has ended, and its portals with it. Messages behind its end may have made others. */
  transactionEnded(): void {
    for (const { name } of this.values()) this.closed(name);
  }

  /** Removes the portals of this name whose Bind was answered, which a discarded Close may have left. */
  closed(name: string): void {
    let later = this.get(name);
    if (later === undefined) return;
    if (later.isAnswered) this.delete(name);
    while (later.previous?.isAnswered === false) later = later.previous;
    later.previous = undefined;
  }
}
