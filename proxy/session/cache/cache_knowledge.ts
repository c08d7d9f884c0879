/**
 * Collects the metadata needed to cache a result: session settings and the properties of the
 * statement's tables and functions. On a miss it queries a server, and the session retries the
 * statement afterwards.
 */
import { walPositionOf } from "../../../core/cluster/timeline.ts";
import type { CacheHint } from "../../../core/sql/analysis/cache_facts.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import {
  type CacheQuestion,
  cacheSql,
  databaseAnswer,
  decodedAnswer,
  endedProcesses,
  functionNature,
  mayReadDatabase,
  relationNature,
  settingsKey,
} from "../../cache/cache_questions.ts";
import type { CachedDatabase, DatabaseCatalog, Verdict } from "../../cache/cached_database.ts";
import type { QueryCache } from "../../cache/query_cache.ts";
import type { ResultSpace } from "../../cache/result_store.ts";
import type { ServerKey } from "../../cache/standby_progress.ts";
import type { CatalogQuestion } from "../../routing/catalog_lookups.ts";
import type { Protocol } from "../../routing/route.ts";
import type { NodeLink } from "../protocol/due_response.ts";
import { RETRY_AFTER_MS } from "../routing/catalog_questions.ts";
import type { BackgroundQuestions } from "./commit_questions.ts";
import type { CachedSession } from "./session_changes.ts";

/**
 * Runs an internal query on the session's connection to one node. Client input is paused meanwhile.
 */
export type AskRow = (
  link: NodeLink,
  sql: string,
  protocol: Protocol,
  answered: (values: readonly (string | null)[] | undefined) => void,
  fallback: () => void,
) => false;

export type Asker = {
  readonly row: AskRow;
  readonly catalog: (questions: readonly CatalogQuestion[], protocol: Protocol) => false;
  readonly aside: BackgroundQuestions;
};

/** Cached session settings expire because the server may reload its configuration. */
const SETTINGS_LIFE_MS = 30_000;

/** Whether the effects of all called functions are cached, as `SessionCache.onSent` needs them. */
const knows = (catalog: DatabaseCatalog | undefined, { cache }: StatementFacts): boolean =>
  cache.functions.every(({ key }) => catalog?.functions.get(key) !== undefined);

/** Lookups per query. Each is a result column. */
const QUESTIONS_MAX = 500;

export class CacheKnowledge {
  readonly #cache: QueryCache;
  readonly #database: CachedDatabase;
  readonly #session: CachedSession;
  readonly #ask: Asker;
  readonly #serverOf: (link: NodeLink) => ServerKey;
  #positionFailedAt = Number.NEGATIVE_INFINITY;
  /** The result namespace for each node. */
  readonly spaces: (
    | {
        readonly space: ResultSpace | undefined;
        readonly until: number;
        readonly mayRenew: boolean;
      }
    | undefined
  )[] = [];

  constructor(
    cache: QueryCache,
    database: CachedDatabase,
    session: CachedSession,
    ask: Asker,
    serverOf: (link: NodeLink) => ServerKey,
  ) {
    this.#serverOf = serverOf;
    this.#cache = cache;
    this.#database = database;
    this.#session = session;
    this.#ask = ask;
  }

  /** False for a while after a query for a WAL position has failed. Other roles may still have the privilege. */
  get mayQueryPositions(): boolean {
    return this.#cache.coarseNow - this.#positionFailedAt >= RETRY_AFTER_MS;
  }

  /** Undefined when nothing may be stored. */
  spaceOf(link: NodeLink): ResultSpace | "unknown" | undefined {
    const known = this.spaces[link.id];
    if (known === undefined || this.#cache.coarseNow >= known.until) return "unknown";
    return known.space;
  }

  /** Whether this session must reload the database's metadata. */
  mustRenew(link: NodeLink): boolean {
    const { catalog } = this.#database;
    return (
      catalog !== undefined &&
      this.spaces[link.id]?.mayRenew === true &&
      !this.#session.router.catalog.catalogAccess.isSuspended &&
      this.#cache.mustRenew(catalog)
    );
  }

  /**
   * Whether a temporary table of the session may hide the table that other sessions see under the same
   * name.
   */
  isShadowed(facts: StatementFacts, protocol: Protocol): false | "pass" | "stall" {
    const { catalog } = this.#session.router;
    if (!catalog.temporariesPossible) return false;
    let unknown: CatalogQuestion[] | undefined;
    for (const { name } of facts.cache.reads) {
      const temporary = catalog.temporary(name);
      if (temporary === true) return "pass";
      if (temporary === undefined) {
        unknown ??= [];
        unknown.push({ kind: "temporary", name });
      }
    }
    return unknown === undefined ? false : this.#ask.catalog(unknown, protocol) || "stall";
  }

  /** Like `isShadowed`, without querying a server. */
  mayBeShadowed({ cache }: StatementFacts): boolean {
    const { catalog } = this.#session.router;
    if (!catalog.temporariesPossible) return false;
    return cache.reads.some(({ name }) => catalog.temporary(name) !== false);
  }

  /**
   * Returns the tables that the result depends on, "never" if it is uncacheable, or "stall" if a
   * lookup was sent.
   */
  verdict(facts: StatementFacts, hint: CacheHint, protocol: Protocol): Verdict | "stall" {
    if (this.#cache.isReloadDelayed(this.#database)) return "never";
    const { catalog } = this.#database;
    const pids = this.#cache.orphans();
    const known = catalog?.verdicts[hint].get(facts);
    if (known !== undefined && pids === undefined && knows(catalog, facts)) return known;
    const missing = this.#missing(facts, hint, pids);
    const { isGranted, lacksRelations } = this.#session.router.catalog.catalogAccess;
    if (isGranted === undefined && missing.length > 0)
      return this.askAll([{ kind: "catalog_access" }], protocol);
    const readsProc = missing.some(({ kind }) => kind === "database" || kind === "function");
    if (lacksRelations || (!isGranted && readsProc)) return "never";
    if (catalog === undefined || missing.length > 0) return this.askAll(missing, protocol);
    const verdict = this.#judge(facts, hint, catalog);
    catalog.verdicts[hint].set(facts, verdict);
    return verdict;
  }

  /**
   * The lookups needed to decide whether the result is cacheable, or whether the statement changes
   * nothing.
   */
  #missing(
    facts: StatementFacts,
    hint: CacheHint,
    pids: readonly number[] | undefined,
  ): readonly CacheQuestion[] {
    const { reads, functions } = facts.cache;
    const { catalog } = this.#database;
    const questions: CacheQuestion[] = [];
    if (catalog === undefined) questions.push({ kind: "database" });
    for (const relation of reads) {
      if (hint !== "force" && this.#cache.isUnsafe(relation)) continue;
      if (catalog?.relations.get(relation.key) === undefined) {
        questions.push({ kind: "relation", relation });
      }
    }
    for (const called of functions) {
      if (catalog?.functions.get(called.key) === undefined) {
        questions.push({ kind: "function", function: called });
      }
    }
    if (pids !== undefined) questions.push({ kind: "processes", pids });
    return questions.length > QUESTIONS_MAX ? questions.slice(0, QUESTIONS_MAX) : questions;
  }

  #judge({ cache }: StatementFacts, hint: CacheHint, catalog: DatabaseCatalog): Verdict {
    const isForced = hint === "force";
    if (hint === "no" || !(isForced ? cache.mayForce : cache.mayKeep)) return "never";
    const names = new Set<string>();
    for (const relation of cache.reads) {
      const nature = catalog.relations.get(relation.key);
      if (nature === undefined) return "never";
      const mayKeep = !this.#cache.isUnsafe(relation) && this.#cache.mayKeep(relation, nature);
      if (!isForced && !mayKeep) return "never";
      names.add(relation.name);
      for (const name of nature.names) names.add(name);
    }
    if (!isForced) {
      if (catalog.isOdd || catalog.mayCallByField(cache)) return "never";
      for (const { key } of cache.functions) {
        if (catalog.functions.get(key) !== "plain") return "never";
      }
    }
    return this.#cache.versions.reads(this.#database, names);
  }

  /** Uses the primary by default, since a standby may lack recent DDL. */
  askAll(
    questions: readonly CacheQuestion[],
    protocol: Protocol,
    link = this.#session.primaryLink,
  ): "stall" {
    const { generation } = this.#database;
    const version = this.#cache.versions.now;
    const sql = cacheSql(questions, this.#session.router.encoding);
    const answered = (values: readonly (string | null)[] | undefined) => {
      if (values === undefined) return; // connection lost; the lookup will be retried
      for (const [index, question] of questions.entries()) {
        this.#learn(question, values?.[index], { generation, version, link });
      }
    };
    this.#ask.row(link, sql, protocol, answered, () => this.#failed(questions, link));
    return "stall";
  }

  #failed([first]: readonly CacheQuestion[], link: NodeLink): void {
    const now = this.#cache.coarseNow;
    if (first?.kind === "position" || first?.kind === "replayed") this.#positionFailedAt = now;
    else if (first?.kind === "settings")
      this.spaces[link.id] = { space: undefined, until: now + RETRY_AFTER_MS, mayRenew: false };
    else this.#session.router.questions.suspend();
  }

  #learn(
    question: CacheQuestion,
    column: string | null | undefined,
    { generation, version, link }: { generation: number; version: number; link: NodeLink },
  ): void {
    const database = this.#database;
    const answer = decodedAnswer(column);
    switch (question.kind) {
      case "settings": {
        const key = settingsKey(answer);
        const space = key === undefined ? undefined : this.#cache.space(database, key);
        const until = this.#cache.coarseNow + SETTINGS_LIFE_MS;
        this.spaces[link.id] = { space, until, mayRenew: mayReadDatabase(answer) };
        return;
      }
      case "database": {
        const known = databaseAnswer(answer) ?? {
          odd: true,
          wild: [],
          kin: [],
          follows: [],
          rowFunctions: [],
        };
        this.#cache.learn(database, known, generation);
        return;
      }
      case "relation":
        if (database.generation !== generation) return;
        database.catalog?.relations.set(question.relation.key, relationNature(answer));
        return;
      case "function":
        if (database.generation !== generation) return;
        database.catalog?.functions.set(
          question.function.key,
          functionNature(answer, (sql) => this.#session.router.facts(sql)),
        );
        return;
      case "catalog_access":
        this.#session.router.catalog.catalogAccess.note(answer);
        return;
      case "position":
        this.#cache.standbys.notePosition(version, walPositionOf(answer));
        return;
      case "replayed":
        this.#cache.standbys.noteReplayed(this.#serverOf(link), walPositionOf(answer));
        return;
      case "processes":
        this.#cache.orphansGone(endedProcesses(question.pids, answer));
        return;
    }
  }
}
