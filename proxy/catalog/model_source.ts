/**
 * Keeps the model of one database on one server up to date. Its poll of the version is the only
 * detector of DDL that bypasses pgpool.
 *
 * After DDL the changes are unknown. The quick `readChanges` then finds the affected objects, and a
 * scan replaces the model. Until it ends, statements that may reach those objects are probed for
 * session state, and use the primary unless they wait for it. If the changes cannot be read either,
 * `unreadable` says which statements pin their client.
 */
import { setTimeout } from "node:timers/promises";
import { BackendRefused } from "../../core/auth/client.ts";
import { isCustomName } from "../../core/base/setting_names.ts";
import {
  type MissingPrivileges,
  preventsScan,
} from "../../core/reports/isolation/catalog_privileges.ts";
import { isPermissionDenied } from "../server/internal_query.ts";
import { GenerationalCache } from "../util/generational_cache.ts";
import type { CatalogDialect } from "./catalog_dialect.ts";
import { isTransient } from "./catalog_errors.ts";
import { type CatalogQuery, type CatalogRead, PAUSE, runRead } from "./catalog_read.ts";
import { type CodeEffects, effectsOfChanges } from "./code_effects.ts";
import { SETTINGS_MAX, type SettingName } from "./code_properties.ts";
import {
  type CodeVersion,
  precedes,
  readChanges,
  readPrivileges,
  readVersion,
  xminOf,
} from "./code_version.ts";
import { type DatabaseModel, readModel } from "./database_model.ts";
import { type IsolationFacts, isolationFactsOf } from "./isolation_facts.ts";
import { PollSchedule } from "./poll_schedule.ts";
import { SnapshotCache } from "./snapshot_cache.ts";
import { allUnreadable, readWithout, type UnreadableCode } from "./unreadable_code.ts";

const POLL_INTERVAL_MS = 1000;
const POLL_INTERVAL_MAX_MS = 10_000;
/** The interval grows with `CodeVersion.size`, so that polls take about 1% of a CPU at most. */
const SIZE_PER_INTERVAL = 10_000;
/** Above this size, a scan takes too long for statements to wait for it. */
const LARGE_SIZE = 4000;
const RETRY_AFTER_REFUSAL_MS = 60_000;
const RETRY_INTERVAL_MS = 1000;
/** After this time, another session may read the catalogs of a large database. */
const READ_TIMEOUT_MS = 5000;
/** The pause after a scan, relative to its duration. It coalesces the statements of a migration. */
const PAUSE_FACTOR = 3;
const PAUSE_MAX_MS = 5000;
const ABSENT_NAMES_MAX = 10_000;
const NEVER = Number.NEGATIVE_INFINITY;

/** What the model does not cover: no statement, those with these effects, or any. */
export type Changes = "none" | CodeEffects | "all";

export interface ModelSourceDeps {
  readonly dialect: CatalogDialect;
  clock(): number;
  /** Incremented on possible DDL. */
  generation(): number;
  /** Runs on a pooled connection, which it holds only for that query. Undefined without shared pools. */
  backgroundQuery(): CatalogQuery | undefined;
  /** The version has changed without an invalidation. */
  onExternalDdl(): void;
  onSettingsChanged(): void;
  onScanned(facts: IsolationFacts): void;
  /** A read has failed, and no missing privilege explains it. */
  onRefused(error: BackendRefused): void;
  onMissingPrivileges(missing: MissingPrivileges): void;
}

export class ModelSource {
  readonly #deps: ModelSourceDeps;
  /** The last model, which may be outdated. */
  model: DatabaseModel | undefined;
  isolation: IsolationFacts | undefined;
  /** The custom settings that stored code may set. Complete unless `changes` is `unknown`. */
  settings: readonly string[] = [];
  /** Whether any stored code may create untracked state. Reliable unless `changes` is `unknown`. */
  hasUntrackedState = false;
  /** The code that `settings` and `hasUntrackedState` omit. Defined while the check for changes fails. */
  unreadable: UnreadableCode | undefined;
  /** Names that were not in the model at a check. The poll notices if one becomes more than an ordinary table. */
  readonly absentNames = new GenerationalCache<true>({ countMax: ABSENT_NAMES_MAX });
  /** How often the version has changed. Unlike an invalidation, this follows a standby's replay. */
  versionChanges = 0;
  readonly schedule = new PollSchedule();
  /** The error of the last check for changes, unless it was transient or a missing privilege. */
  #checkError: BackendRefused | undefined;
  /** The error of the last refresh, if the server refused it. */
  #refusal: BackendRefused | undefined;
  /** The version of `model`, and the generation at which it was last read. */
  #version: CodeVersion | undefined;
  #versionGeneration = 0;
  /** Ahead of `#version` during a scan. */
  #latest: CodeVersion | undefined;
  readonly #versions: SnapshotCache<CodeVersion>;
  #changes: Changes = "all";
  #areChangesKnown = false;
  #changesExpireAt = NEVER;
  /** The version is confirmed if it was read after the last of these events, and is not due for a poll. */
  #suspicions = 1;
  #checkedSuspicions = 0;
  #confirmedUntil = NEVER;
  /** Whether `#confirmedUntil` has passed. A timer sets it, so that cached routes read no clock. */
  isDue = true;
  #hasDueTimer = false;
  /** Reads are numbered, so that a slow one does not replace the result of a later one. */
  #startedReads = 0;
  #installedRead = 0;
  #readStartedAt = NEVER;
  #polledAt = NEVER;
  #pausedUntil = NEVER;
  #retryAt = NEVER;
  #isCheckRequested = false;
  #check: { readonly generation: number; readonly done: Promise<void> } | undefined;
  #isRefreshing = false;
  #loading: Promise<DatabaseModel | undefined> | undefined;

  constructor(deps: ModelSourceDeps) {
    this.#deps = deps;
    this.#versions = new SnapshotCache(deps.clock);
  }

  get isInUse(): boolean {
    return this.schedule.isInUse(this.#deps.clock());
  }

  /** Whether no scan is expected soon. */
  get wasRefused(): boolean {
    return this.#refusal !== undefined;
  }

  /** The error that pins all clients, if neither time nor a GRANT is likely to end it. */
  get failure(): BackendRefused | undefined {
    if (this.unreadable !== undefined) return this.#checkError;
    // Without a model, any statement may reach the code with untracked state.
    return this.model === undefined && this.hasUntrackedState
      ? ifPersistent(this.#refusal)
      : undefined;
  }

  /** The model includes the changes of all transactions before this one. */
  get verifiedBefore(): number | undefined {
    const version = this.#deps.dialect.hasTransactionIds ? this.#version : undefined;
    return version && xminOf(version);
  }

  get isLarge(): boolean {
    return (this.#latest?.size ?? 0) > LARGE_SIZE;
  }

  get #pollIntervalMs(): number {
    const intervals = Math.ceil((this.#latest?.size ?? 1) / SIZE_PER_INTERVAL);
    return Math.min(intervals * POLL_INTERVAL_MS, POLL_INTERVAL_MAX_MS);
  }

  /** Called on possible DDL. */
  invalidate(): void {
    // After a failover, the snapshot may be that of another server.
    this.#versions.last = undefined;
    this.#areChangesKnown = false;
    this.suspect();
  }

  // ---------------------------------------------------------------- isolation

  get changes(): Changes | "unknown" {
    return this.#areChangesKnown ? this.#changes : "unknown";
  }

  /** Called for each statement that may reach stored code. */
  onUse(): void {
    const now = this.#deps.clock();
    this.schedule.onUse(now);
    if (now >= this.#changesExpireAt) this.#areChangesKnown = false;
    if (this.#areChangesKnown && this.#changes !== "none") this.refresh();
  }

  /** Makes the next `checkChanges` run, without affecting other clients' statements. */
  requestCheck(): void {
    this.#isCheckRequested = true;
  }

  /** Requests another check if the last one has failed and expired. Returns true to one caller, which must run it. */
  requestRetry(): boolean {
    const isDue = this.#check === undefined && this.#deps.clock() >= this.#changesExpireAt;
    if (this.unreadable !== allUnreadable || !isDue) return false;
    this.#extendChanges();
    this.requestCheck();
    return true;
  }

  /** Completes `settings` if necessary, through a connection that the caller holds. */
  async checkChanges(query: CatalogQuery): Promise<void> {
    const generation = this.#deps.generation();
    // If another client's check fails, the changes are still unknown.
    while (this.#check?.generation === generation) await this.#check.done.catch(() => {});
    if (this.#areChangesKnown && !this.#isCheckRequested) return;
    const isRequested = this.#isCheckRequested;
    this.#isCheckRequested = false;
    const done = this.#checkThrough(this.#deps.dialect.on(query))
      .catch((error: unknown) => {
        if (!(error instanceof BackendRefused)) throw error;
        this.#deps.onRefused(error);
        // Pinning all clients of an overloaded server would make an outage of it.
        if (isTransient(error) && !isRequested && this.#isUnchanged) this.#setChanges("none");
        else this.#setUnreadable(allUnreadable, generation, ifPersistent(error));
      })
      .finally(() => {
        if (this.#check?.done === done) this.#check = undefined;
      });
    this.#check = { generation, done };
    await done;
    if (this.changes !== "none") this.refresh();
  }

  /** Whether the model was complete at its last check, and nothing has suggested DDL since. */
  get #isUnchanged(): boolean {
    return (
      this.#changes === "none" &&
      this.#versionGeneration === this.#deps.generation() &&
      this.#version?.checksum === this.#latest?.checksum
    );
  }

  async #checkThrough(query: CatalogQuery): Promise<void> {
    const generation = this.#deps.generation();
    // Repeating a query that is not permitted would fill the server's log.
    if (this.unreadable === undefined && !this.wasRefused) {
      try {
        const version = await runRead(this.#versions.validate(), query);
        if (version !== undefined && version === this.#version && this.#isUnchanged)
          return this.#setChanges("none");
        return await runRead(this.#readChanges(), query);
      } catch (error) {
        if (!isPermissionDenied(error)) throw error;
      }
    }
    const missing = await runRead(readPrivileges(), query);
    this.#report(missing);
    if (!preventsScan(missing)) {
      if (this.#refusal && !this.unreadable) this.#deps.onRefused(this.#refusal);
      return await runRead(this.#readChanges(), query);
    }
    const { settings, unreadable } = await runRead(readWithout(missing), query);
    this.#setSettings([...settings, ...this.settings]);
    this.#setUnreadable(unreadable, generation);
  }

  #setUnreadable(unreadable: UnreadableCode, generation: number, error?: BackendRefused): void {
    this.unreadable = unreadable;
    this.#checkError = error;
    if (generation === this.#deps.generation()) this.#setChanges("all");
  }

  #report(missing: MissingPrivileges): void {
    if (missing.objects.length > 0) this.#deps.onMissingPrivileges(missing);
  }

  // ---------------------------------------------------------------- routing and the query cache

  /** Makes the next use of the model check its version. Cheaper than `invalidate`. */
  suspect(): void {
    this.#suspicions++;
  }

  get isSuspected(): boolean {
    return this.#checkedSuspicions !== this.#suspicions;
  }

  /** What the model does not cover; undefined if its version must be checked first. Counts as a use. */
  confirmedChanges(mayBeDue = false): Changes | undefined {
    const now = this.#deps.clock();
    this.schedule.onUse(now);
    if (this.isSuspected || (!mayBeDue && now >= this.#confirmedUntil)) return undefined;
    if (this.#changes !== "none") this.refresh();
    return this.#changes;
  }

  isCurrent(model: DatabaseModel, now: number): boolean {
    const isConfirmed = !this.isSuspected && now < this.#confirmedUntil;
    return isConfirmed && this.#changes === "none" && model === this.model;
  }

  /** Whether a session's `read` is in progress. */
  get isBeingRead(): boolean {
    return this.#deps.clock() - this.#readStartedAt < READ_TIMEOUT_MS;
  }

  get scansInBackground(): boolean {
    return this.#deps.backgroundQuery() !== undefined && !this.wasRefused;
  }

  /**
   * Updates the model through a session's connection. Undefined if it leaves the scan of a large
   * database to the background.
   */
  *read(mustScan: boolean): CatalogRead<DatabaseModel | undefined> {
    this.#readStartedAt = this.#deps.clock();
    this.#extendDuringPoll();
    try {
      return yield* this.#update(() => mustScan || !this.isLarge || !this.scansInBackground);
    } finally {
      this.#readStartedAt = NEVER;
      if (this.schedule.isSuspended) this.schedule.cover(this.#deps.clock());
    }
  }

  /** The current model, through a connection that the caller holds. After a failover, many sessions share one scan. */
  async load(query: CatalogQuery): Promise<DatabaseModel | undefined> {
    while (this.#loading !== undefined) await this.#loading.catch(() => {});
    if (this.model && this.isCurrent(this.model, this.#deps.clock())) return this.model;
    this.#loading = runRead(this.read(true), this.#deps.dialect.on(query)).finally(() => {
      this.#loading = undefined;
    });
    return await this.#loading;
  }

  /** Polls through a standby, whose catalog rows are copies, so that reads do not depend on the primary. */
  *pollStandby(standby: ModelSource): CatalogRead<undefined> {
    const startedAt = this.#deps.clock();
    this.#extendDuringPoll();
    const version = yield* standby.#versions.read(readVersion);
    const latest = this.#latest;
    // A lagging standby has nothing new. The background poll covers the primary.
    const isLagging = this.scansInBackground && latest !== undefined && precedes(version, latest);
    if (isLagging || version.checksum === latest?.checksum) this.#confirm(startedAt);
    else this.suspect();
  }

  /** Like `pollStandby`, with the version that the standby has just read for itself. */
  onStandbyPolled(standby: ModelSource, startedAt: number): void {
    const isSame = standby.#latest?.checksum === this.#latest?.checksum;
    if (standby.#polledAt < startedAt || !isSame) return;
    this.#confirm(startedAt);
    this.schedule.cover(this.#deps.clock());
  }

  /** For a transaction that sees other catalogs than the rest: after its own DDL, or in an old snapshot. */
  *readPrivately(): CatalogRead<DatabaseModel> {
    const [model, version] = [this.model, this.#version];
    const { checksum } = yield* readVersion();
    return model && checksum === version?.checksum ? model : yield* readModel(model);
  }

  /** Other sessions continue with the model while one polls, unless the database was idle. */
  #extendDuringPoll(): void {
    const now = this.#deps.clock();
    if (now < this.#confirmedUntil + this.#pollIntervalMs) this.#confirm(now);
  }

  /** A background poll starts at a tick, up to a second after it is due. */
  #confirm(at: number): void {
    const slackMs = this.scansInBackground ? 2 * POLL_INTERVAL_MS : 0;
    this.#confirmedUntil = Math.max(this.#confirmedUntil, at + this.#pollIntervalMs + slackMs);
    if (this.isDue) this.#updateDue();
  }

  #updateDue(): void {
    const remainingMs = this.#confirmedUntil - this.#deps.clock();
    this.isDue = remainingMs <= 0;
    if (this.isDue || this.#hasDueTimer) return;
    this.#hasDueTimer = true;
    void setTimeout(remainingMs, undefined, { ref: false }).then(() => {
      this.#hasDueTimer = false;
      this.#updateDue();
    });
  }

  // ---------------------------------------------------------------- background

  get #isPollDue(): boolean {
    return this.#deps.clock() - this.#polledAt > this.#pollIntervalMs - POLL_INTERVAL_MS / 2;
  }

  /** Must be called once a second, with a query if the `schedule` allows a poll. */
  tick(query: CatalogQuery | undefined): void {
    const now = this.#deps.clock();
    // A poll may wait for a busy pool. Inspecting all statements meanwhile would add to the load.
    if (this.#isRefreshing && now < this.#changesExpireAt) this.#extendChanges();
    if (!this.#isPollDue) return;
    if (query !== undefined) this.refresh(query);
    else if (this.schedule.isSuspended) {
      // Both include slack for the poll that was skipped.
      this.#changesExpireAt = Math.min(this.#changesExpireAt, now);
      this.#confirmedUntil = Math.min(this.#confirmedUntil, now);
      this.isDue = true;
    }
  }

  /** Runs a skipped poll through a connection that the caller holds. Leaves a scan to the background. */
  async poll(query: CatalogQuery): Promise<void> {
    if (!this.#isPollDue && !this.isDue) return;
    const startedAt = this.#deps.clock();
    await runRead(
      this.#update(() => false),
      this.#deps.dialect.on(query),
    );
    this.#polledAt = startedAt;
  }

  /** Repeats the reads that have caused the `failure`. */
  async retry(query: CatalogQuery): Promise<void> {
    this.requestCheck();
    await this.checkChanges(query);
    if (this.unreadable !== undefined || this.failure === undefined) return;
    await this.load(query);
  }

  /** Polls the version in the background, and scans if it has changed. */
  refresh(sharedQuery?: CatalogQuery): void {
    if (this.#isRefreshing || this.#deps.clock() < this.#retryAt) return;
    const isPaused = this.#deps.clock() < this.#pausedUntil;
    // After a pause, the shared snapshot would be outdated.
    const query = (isPaused ? undefined : sharedQuery) ?? this.#deps.backgroundQuery();
    if (query === undefined) return;
    this.#isRefreshing = true;
    void this.#refresh(query)
      .catch((error: unknown) => this.#onFailure(error))
      .finally(() => {
        this.#isRefreshing = false;
      });
  }

  async #refresh(query: CatalogQuery): Promise<void> {
    const pauseMs = this.#pausedUntil - this.#deps.clock();
    if (pauseMs > 0) await setTimeout(pauseMs, undefined, { ref: false });
    this.#polledAt = this.#deps.clock();
    await runRead(
      this.#update(() => true),
      this.#deps.dialect.on(query),
    );
  }

  #onFailure(error: unknown): void {
    const isRefused = error instanceof BackendRefused;
    this.#retryAt = this.#deps.clock() + (isRefused ? RETRY_AFTER_REFUSAL_MS : RETRY_INTERVAL_MS);
    if (!isRefused) return;
    this.#refusal = error;
    // The next check finds which privilege is missing.
    if (!isPermissionDenied(error)) this.#deps.onRefused(error);
    // No poll confirms the changes any more.
    if (this.unreadable === undefined) this.#areChangesKnown = false;
  }

  // ---------------------------------------------------------------- reads

  *#update(mustScan: () => boolean): CatalogRead<DatabaseModel | undefined> {
    const deps = this.#deps;
    const [read, startedAt] = [++this.#startedReads, deps.clock()];
    let [generation, suspicions] = [deps.generation(), this.#suspicions];
    const confirm = () => {
      if (generation !== deps.generation()) return;
      this.#checkedSuspicions = Math.max(this.#checkedSuspicions, suspicions);
      this.#confirm(deps.clock());
    };
    const version = yield* this.#versions.read(readVersion);
    this.#report(version.missing);
    if (read < this.#installedRead) return this.model;
    const isNew = this.#latest !== undefined && version.checksum !== this.#latest.checksum;
    this.#latest = version;
    if (isNew) {
      this.versionChanges++;
      const isUndisturbed = generation === deps.generation() && suspicions === this.#suspicions;
      if (deps.generation() === this.#versionGeneration) deps.onExternalDdl();
      this.suspect();
      if (isUndisturbed) [generation, suspicions] = [deps.generation(), this.#suspicions];
    }
    let { model } = this;
    if (model === undefined || version.checksum !== this.#version?.checksum) {
      // No client may have seen these changes yet, as after a standby's replay.
      const isOutdated = this.changes === "none" || this.changes === "unknown";
      if (this.isLarge || (isOutdated && this.scansInBackground)) yield* this.#readChanges();
      // Statements wait for the scan of a small database, which also finds dropped objects.
      if (this.isLarge) confirm();
      if (!mustScan()) return void this.refresh();
      model = yield* readModel(model);
      yield PAUSE;
      if (read < this.#installedRead) return this.model;
      this.#install(model, generation, startedAt);
    }
    this.#installedRead = read;
    this.#version = version;
    this.#versionGeneration = generation;
    this.#refusal = undefined;
    confirm();
    if (generation === deps.generation()) {
      this.unreadable = undefined;
      this.#setChanges("none");
    } else if (this.#changes === "all") {
      // Check again against this model, so that only affected statements are probed.
      this.#areChangesKnown = false;
    }
    return model;
  }

  #install(model: DatabaseModel, generation: number, startedAt: number): void {
    const deps = this.#deps;
    const isolation = isolationFactsOf(model);
    this.model = model;
    this.isolation = isolation;
    const now = deps.clock();
    this.#pausedUntil = now + Math.min((now - startedAt) * PAUSE_FACTOR, PAUSE_MAX_MS);
    // Later DDL may have added names that the model lacks.
    const later = generation === deps.generation() ? [] : this.settings;
    this.#setSettings([...isolation.settings, ...later]);
    if (generation === deps.generation()) this.hasUntrackedState = false;
    this.hasUntrackedState ||= isolation.untrackedState.size > 0;
    deps.onScanned(isolation);
  }

  *#readChanges(): CatalogRead<void> {
    const [generation, installed] = [this.#deps.generation(), this.model];
    const since = this.#deps.dialect.hasTransactionIds ? this.#version : undefined;
    const { nodes, settings, hasUntrackedState } = yield* readChanges(since, installed);
    this.hasUntrackedState ||= hasUntrackedState;
    this.#setSettings([...settings, ...this.settings]);
    // A scan may succeed again too.
    if (this.unreadable !== undefined) [this.#retryAt, this.#refusal] = [NEVER, undefined];
    this.unreadable = undefined;
    if (generation !== this.#deps.generation()) return;
    // A scan has ended meanwhile, and confirmed a newer model.
    if (installed !== this.model && this.changes === "none") return;
    if (nodes === undefined || this.model === undefined) this.#setChanges("all");
    else this.#setChanges(nodes.length === 0 ? "none" : effectsOfChanges(this.model.graph, nodes));
  }

  #setChanges(changes: Changes): void {
    this.#changes = changes;
    this.#areChangesKnown = true;
    this.#extendChanges();
  }

  #extendChanges(): void {
    this.#changesExpireAt = this.#deps.clock() + this.#pollIntervalMs + 2 * POLL_INTERVAL_MS;
  }

  #setSettings(names: readonly SettingName[]): void {
    const settings = [...new Set(names)].filter(isCustomName).slice(0, SETTINGS_MAX).sort();
    if (settings.join() === this.settings.join()) return;
    this.settings = settings;
    this.#deps.onSettingsChanged();
  }
}

const ifPersistent = (error: BackendRefused | undefined): BackendRefused | undefined =>
  error === undefined || isTransient(error) || isPermissionDenied(error) ? undefined : error;
