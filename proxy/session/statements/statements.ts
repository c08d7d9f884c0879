/**
 * Prepared statements and portals under the client's names, with the nodes that have them. A statement is
 * prepared on the node of its Parse. For a Bind on another node it is first prepared there.
 */
import type { RouteReason } from "../../../core/reports/view/route_reasons.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { mayReturnRows } from "../../protocol/effects.ts";
import { latin1Text } from "../../protocol/messages.ts";
import { type NodeLink, nullLink } from "../../protocol/pending_response.ts";
import type { Columns, Description } from "./columns.ts";
import type { InternalStatement, SqlStatement } from "./confirmed_statements.ts";
import { renamed, type SharedStatement, type StatementUsage } from "./shared_statements.ts";
import type { StatementEntry } from "./statement_table.ts";

/** Marks the Execute of a portal whose statement pgpool does not know. */
export const UNKNOWN = "unknown";

/** A protocol-level, SQL-level or internal prepared statement. */
export type NamedStatement<S extends Prepared = Prepared> = S | SqlStatement | InternalStatement;

/**
 * The state of a statement's latest Parse. `sent`: pending, so later segments cannot rely on it.
 * `repeated`: likewise, for an internal re-Parse of an existing statement. `discarded`: skipped or
 * failed, and no node has the statement.
 */
export type ParseState = "sent" | "repeated" | "confirmed" | "discarded";

/**
 * The state of a portal's Bind. `refused`: it failed before creating the portal, and the name is
 * not yet released. After other errors the portal exists and counts as `confirmed`.
 */
type BindState = Exclude<ParseState, "repeated"> | "refused";

/** A protocol-level prepared statement that runs on servers. */
export class Prepared {
  readonly name: string;
  readonly sql: string;
  readonly analysis: StatementAnalysis;
  /** The client's Parse, or the entry's, which has no name. */
  readonly #parse: Uint8Array;
  readonly #on: NodeLink[] = [];
  /**
   * The registry's set of names that may exist on a node. The statement adds its name when prepared
   * on one.
   */
  namesOnServers: Set<string> | undefined;
  /** Set in transaction pooling, unless the servers use the client's name. */
  readonly entry: StatementEntry | undefined;
  #shared: SharedStatement | undefined;
  #usage: StatementUsage | undefined;
  /** Nodes that have a shared statement also under the client's name, for SQL's EXECUTE. */
  readonly #named: NodeLink[] = [];
  /** Increases with each Parse and Close. */
  readonly serial: number;
  /** The name's prior statement, restored if this Parse is discarded. */
  previous: NamedStatement<this> | undefined;
  #state: ParseState = "sent";
  /**
   * `parse`: the client's Parse was sent to a node. `long_parse`: likewise, but too long to store.
   * `cache`: the query cache responded to the Parse, so the statement may exist on no node. `sql`:
   * created by SQL, without a Parse.
   */
  origin: "parse" | "long_parse" | "cache" | "sql" = "parse";
  /**
   * For the query cache: the DDL generation when a server last parsed or executed the statement,
   * and when it was last sent. PostgreSQL may reject an older plan if its columns changed.
   */
  ddlGeneration = 0;
  sentDdlGeneration = 0;
  /**
   * For the query cache: the generation, at Parse time, of the settings that affect how literals
   * are parsed.
   */
  styleGeneration = 0;
  /**
   * The first Describe response. In transaction pooling, pgpool sends a Describe after the Parse.
   */
  description: Description | undefined;
  /**
   * Whether the description was valid for this client when its Parse completed; other clients may
   * see different tables. Undefined until then.
   */
  isDescriptionValid: boolean | undefined;
  /** The DDL generation at which the result columns were last verified. */
  generation = 0;
  /** The columns described to the client, if any. */
  columns: Columns;
  /** The parameters that each Bind appends to the client's, and the number of the first. */
  added: { readonly expressions: readonly string[]; readonly first: number } | undefined;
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
    readonly analysis: StatementAnalysis;
    readonly message: Uint8Array;
    readonly entry?: StatementEntry | undefined;
    /** `AutoPreparing.guardParse` has accepted the Parse. */
    readonly isGuarded?: boolean;
    readonly serial?: number;
    readonly segment?: number;
    readonly links: readonly NodeLink[];
    readonly why: RouteReason;
  }) {
    this.name = options.name;
    const { entry } = options;
    this.entry = entry;
    this.sql = entry?.intern(options.sql) ?? options.sql;
    this.analysis = options.analysis;
    this.#parse = entry?.parse ?? options.message;

    this.serial = options.serial ?? 0;
    this.parsedIn = this.segment = options.segment ?? 0;
    this.links = options.links;
    this.why = options.why;
    if (options.isGuarded === true) this.promote(undefined);
    else if (entry !== undefined) this.#useFirst(entry);
    for (const link of options.links) this.#on.push(link);
  }

  /** The Parse message as the client sent it. */
  get message(): Uint8Array {
    return this.entry?.parse === undefined ? this.#parse : renamed(this.#parse, 5, this.name);
  }

  /** The server-side statement of `entry` that the next Bind uses. */
  get shared(): SharedStatement | undefined {
    return this.#shared;
  }

  /** Undefined if any copy of the shared statement will do, as for BEGIN. */
  get usage(): StatementUsage | undefined {
    return this.#usage;
  }

  /** Only copies from now on qualify: an older one may miss DDL that bypassed pgpool. */
  #useFirst({ first }: StatementEntry): void {
    this.#shared = first;
    if (this.analysis.statement.kind === "transaction") return;
    first.expire();
    this.#usage = { version: first.version, signature: undefined, binds: 0 };
  }

  /** Whether a later Bind will promote it. */
  get usesFirst(): boolean {
    return this.#usage !== undefined && this.#shared?.successor !== undefined;
  }

  /** Later Binds use the copies that keep their plans. */
  promote(signature: string | undefined): void {
    const shared = this.entry?.shared;
    if (shared === undefined) return;
    this.#shared = shared;
    this.#usage = { version: shared.version, signature, binds: 1 };
    for (const link of this.#on.filter(isRealLink)) this.markMissingOn(link);
  }

  get state(): ParseState {
    return this.#state;
  }

  /** The client's Parse is pending. */
  onParseSent(): void {
    this.#state = "sent";
  }

  /** An internal Parse of this statement was sent to `link` in `segment`. */
  onReprepareSent(link: NodeLink, segment: number): void {
    this.addLink(link);
    if (this.#state === "confirmed") this.#state = "repeated";
    this.parsedIn = segment;
  }

  confirm(): void {
    this.#state = "confirmed";
  }

  discard(): void {
    this.#state = "discarded";
  }

  /** The nodes that have the statement or a pending Parse for it. */
  get on(): readonly NodeLink[] {
    return this.#on;
  }

  addLink(link: NodeLink): void {
    this.#on.push(link);
    this.namesOnServers?.add(this.name);
  }

  setLinks(links: readonly NodeLink[]): void {
    this.#on.length = 0;
    for (const link of links) this.addLink(link);
  }

  /** Whether any node has the statement, under whichever name. */
  get isOnAnyNode(): boolean {
    return this.#named.length > 0 || this.#on.some(isRealLink);
  }

  /** The same Parse was sent again, to these nodes only. Types and columns may differ this time. */
  onReparsed(links: readonly NodeLink[], why: RouteReason): void {
    this.links = links;
    this.why = why;
    this.previous = undefined;
    this.#state = "confirmed";
    this.parsedIn = this.segment = 0;
    this.description = this.isDescriptionValid = this.columns = undefined;
    const isSame = links.length === 1 && this.#on.length === 1 && this.#on[0] === links[0];
    if (!isSame) this.setLinks(links);
  }

  /** Whether pgpool has no Parse message to repeat on another node. */
  get hasNoParse(): boolean {
    return this.origin === "long_parse" || this.origin === "sql";
  }

  /** The number of values that a Bind must have; undefined when pgpool does not know it. */
  get parameterCount(): number | undefined {
    const { statement, lastParameter } = this.analysis;
    if (statement.kind === "unparsable" || this.hasNoParse) return undefined;
    if (lastParameter === undefined) return undefined;
    return Math.max(
      lastParameter,
      this.parameterTypes.charCodeAt(0) * 256 + this.parameterTypes.charCodeAt(1),
    );
  }

  /** The parameter types of the Parse, as text to compare. */
  get parameterTypes(): string {
    if (this.#parameterTypes === undefined) {
      const parse = this.#parse;
      const typesAt = parse.indexOf(0, parse.indexOf(0, 5) + 1) + 1;
      this.#parameterTypes = latin1Text(parse, typesAt, parse.length);
    }
    return this.#parameterTypes;
  }
  #parameterTypes: string | undefined;

  /** Whether it is known that the statement has neither parameters nor columns. */
  get isBare(): boolean {
    if (this.parameterCount !== 0) return false;
    return this.columns === undefined
      ? !mayReturnRows(this.analysis, this.sql)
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

  addAlias(link: NodeLink): void {
    this.#named.push(link);
    this.namesOnServers?.add(this.name);
  }

  get serverName(): string {
    return this.shared?.name ?? this.name;
  }

  /**
   * Marks the statement as missing on the node, so the next Bind re-prepares it. Returns whether
   * the node had it under a client's name.
   */
  evictFrom(link: NodeLink): boolean {
    const wasThere = this.markMissingOn(link);
    if (this.shared === undefined) return wasThere && this.name !== "";
    return this.removeAlias(link);
  }

  /**
   * Makes the statement unavailable to Bind on this node, though SQL may still find it. Returns
   * whether it was available.
   */
  markMissingOn(link: NodeLink): boolean {
    const index = this.#on.indexOf(link);
    if (index < 0) return false;
    if (this.#on.includes(nullLink)) this.#on.splice(index, 1);
    else this.#on[index] = nullLink;
    return true;
  }

  /** Returns whether the node had the shared statement under the client's name. */
  removeAlias(link: NodeLink): boolean {
    const namedAt = this.#named.indexOf(link);
    if (namedAt >= 0) this.#named.splice(namedAt, 1);
    return namedAt >= 0;
  }

  removeLink(link: NodeLink): void {
    const index = this.#on.indexOf(link);
    if (index >= 0) this.#on.splice(index, 1);
  }
}

const isRealLink = (link: NodeLink): boolean => link !== nullLink;

export class Portal<S extends Prepared = Prepared, L extends NodeLink = NodeLink> {
  readonly name: string;
  readonly statement: S;
  /** The shared statement that the Bind named. The client's statement may move to another. */
  readonly shared: SharedStatement | undefined;
  readonly links: readonly L[];
  readonly why: RouteReason;
  /** The segment in which it was bound. */
  readonly segment: number;
  /** SQL can close a portal. `maybe`: its node must be queried. */
  isOpen: "yes" | "maybe" | "no" = "yes";
  /** The name's prior portal, restored if this Bind is discarded. */
  previous: this | undefined;
  /** The statement's analysis with the setting names from the Bind, if it has any. */
  boundAnalysis: StatementAnalysis | undefined;
  /** Whether it has run to its end, or will. */
  isFinished = false;
  /** The statement with its parameter values, if a transaction block must be able to repeat it. */
  replay: Uint8Array | undefined;
  #state: BindState = "sent";

  constructor(name: string, statement: S, links: readonly L[], why: RouteReason, segment: number) {
    this.name = name;
    this.statement = statement;
    this.shared = statement.shared;
    this.links = links;
    this.why = why;
    this.segment = segment;
  }

  /** The unnamed portal of a BEGIN that pgpool has completed itself. */
  static local(statement: Prepared): Portal {
    const portal = new Portal("", statement, [nullLink], "transaction_control", 0);
    portal.isFinished = true;
    portal.confirm();
    return portal;
  }

  /** Whether no server has it. It has run, and returns no rows. */
  get isLocal(): boolean {
    return this.links[0] === nullLink;
  }

  get state(): BindState {
    return this.#state;
  }

  /** The Bind failed before the server created the portal. */
  onBindRefused(): void {
    this.#state = "refused";
  }

  confirm(): void {
    this.#state = "confirmed";
  }

  discard(): void {
    this.#state = "discarded";
  }

  /** Whether the Bind response is complete. */
  get isComplete(): boolean {
    return this.#state === "confirmed" || this.#state === "discarded";
  }
}

/** A map by name. The unnamed entry is replaced without being closed. */
export class Names<T> {
  #unnamed: T | undefined;
  /** Created lazily. */
  #named: Map<string, T> | undefined;

  get(name: string): T | undefined {
    return name === "" ? this.#unnamed : this.#named?.get(name);
  }

  /** Excludes the unnamed entry, which SQL cannot reference. */
  getNamed(name: string): T | undefined {
    return this.#named?.get(name);
  }

  get namedCount(): number {
    return this.#named?.size ?? 0;
  }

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

/** A statement or portal created by an extended protocol message. */
interface OptimisticEntry<T> {
  readonly name: string;
  previous: T | undefined;
  readonly state: ParseState | BindState;
}

/**
 * A name map that is updated without waiting for responses. After an error, a message may be
 * discarded when later ones with the same name were already sent.
 */
export class OptimisticNames<T extends OptimisticEntry<T>> extends Names<T> {
  create(created: T): void {
    created.previous = this.get(created.name);
    this.set(created.name, created);
  }

  /**
   * The message was discarded. Earlier ones with the same name may have been discarded too, and are
   * skipped.
   */
  undo(created: T & { discard(): void }): void {
    created.discard();
    const { name } = created;
    if (this.get(name) !== created) return;
    let before = created.previous;
    while (before?.state === "discarded") before = before.previous;
    if (before === undefined) this.delete(name);
    else this.set(name, before);
  }

  /** The Close was discarded, so the entry still exists. */
  reopen(closed: T | undefined): void {
    let created = closed;
    while (created?.state === "discarded") created = created.previous;
    if (created === undefined) return;
    let later = this.get(created.name);
    while (later?.previous !== undefined) later = later.previous;
    if (later === undefined) this.set(created.name, created);
    else later.previous = created;
  }
}

export class PortalNames<S extends Prepared, L extends NodeLink> extends OptimisticNames<
  Portal<S, L>
> {
  /** The statement of this portal may close the other ones. */
  markOthersMaybeClosed(running: Portal<S, L>): void {
    for (const portal of this.values()) {
      if (portal !== running && portal.isOpen === "yes") portal.isOpen = "maybe";
    }
  }

  /** Drops the ended transaction's portals, but not those from later pipelined messages. */
  transactionEnded(): void {
    for (const { name } of this.values()) this.closed(name);
  }

  /**
   * Removes the portals of this name whose Bind has completed, including any restored by a
   * discarded Close.
   */
  closed(name: string): void {
    let later = this.get(name);
    if (later === undefined) return;
    if (later.isComplete) this.delete(name);
    while (later.previous?.isComplete === false) later = later.previous;
    later.previous = undefined;
  }
}
