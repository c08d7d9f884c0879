/**
 * Keeps the scan of one database on one server up to date.
 *
 * After DDL the changes are unknown. The next statement that may reach code gets a full inspection,
 * which first runs the quick `readChanges`. If that finds any, a scan starts in the background, and
 * the statements that may reach them are probed until it ends. Nobody waits for a scan.
 */
import { setTimeout } from "node:timers/promises";
import { BackendRefused } from "../../../core/auth/client.ts";
import type { CatalogQuery } from "./catalog_filters.ts";
import { type CodeEffects, effectsOfChanges } from "./code_effects.ts";
import type { SettingName } from "./code_properties.ts";
import { type CodeScan, scanCode } from "./code_scan.ts";
import { type CodeVersion, readChanges, readVersion } from "./code_version.ts";

/** The version is polled while the database is in use, because DDL can bypass pgpool. */
const REFRESH_INTERVAL_MS = 10_000;
/** Without a check, the changes are unknown after this time. */
const TTL_MS = 60_000;
const RETRY_AFTER_REFUSAL_MS = 60_000;
const RETRY_INTERVAL_MS = 1000;
/** The pause after a scan, relative to its duration. It coalesces the statements of a migration. */
const PAUSE_FACTOR = 3;
const PAUSE_MAX_MS = 5000;
const SETTINGS_MAX = 200;

/** What the scan does not cover: no statement, those with these effects, or any. */
export type Changes = "none" | CodeEffects | "all" | "unknown";

export interface ServerCodeDeps {
  clock(): number;
  /** Runs on a pooled connection, which it holds only for that query. */
  readonly query: CatalogQuery;
  /** The version has changed without an invalidation. */
  onExternalDdl(): void;
  onSettingsChanged(): void;
  onScanned(scan: CodeScan): void;
  onRefused(error: BackendRefused): void;
}

export class ServerCode {
  readonly #deps: ServerCodeDeps;
  scan: CodeScan | undefined;
  /** The custom settings that stored code may set. Complete unless `changes` is `unknown`. */
  settings: readonly string[] = [];
  /** How often the version has changed. Unlike an invalidation, this follows a standby's replay. */
  versionChanges = 0;
  /** Whether the server refused the last refresh, so that no scan is expected soon. */
  wasRefused = false;
  /** When the last successful refresh started. */
  #refreshedAt = Number.NEGATIVE_INFINITY;
  #version: CodeVersion | undefined;
  #changes: Changes = "unknown";
  /** Incremented on possible DDL. */
  #generation = 0;
  /** The generation at which `#version` was read. */
  #versionGeneration = 0;
  #expiresAt = Number.NEGATIVE_INFINITY;
  #usedAt = Number.NEGATIVE_INFINITY;
  #pausedUntil = Number.NEGATIVE_INFINITY;
  #retryAt = Number.NEGATIVE_INFINITY;
  #isCheckRequested = false;
  #check: { readonly generation: number; readonly done: Promise<void> } | undefined;
  #isRefreshing = false;

  constructor(deps: ServerCodeDeps) {
    this.#deps = deps;
  }

  get changes(): Changes {
    return this.#changes;
  }

  get isInUse(): boolean {
    return this.#deps.clock() - this.#usedAt < TTL_MS;
  }

  /** Called for each statement that may reach stored code. */
  onUse(): void {
    const now = this.#deps.clock();
    this.#usedAt = now;
    if (now >= this.#expiresAt) this.#changes = "unknown";
    if (this.#changes === "unknown") return;
    if (this.#changes !== "none" || now - this.#refreshedAt >= REFRESH_INTERVAL_MS) this.refresh();
  }

  /** Called on possible DDL. */
  invalidate(): void {
    this.#generation++;
    this.#changes = "unknown";
  }

  expire(): void {
    this.#changes = "unknown";
  }

  /** Makes the next `checkChanges` run, without affecting other clients' statements. */
  requestCheck(): void {
    this.#isCheckRequested = true;
  }

  /** Completes `settings` if necessary, through a connection that the caller holds. */
  async checkChanges(query: CatalogQuery): Promise<void> {
    const generation = this.#generation;
    // If another client's check fails, the changes are still unknown.
    while (this.#check?.generation === generation) await this.#check.done.catch(() => {});
    if (this.#changes !== "unknown" && !this.#isCheckRequested) return;
    this.#isCheckRequested = false;
    const done = this.#readChanges(query).finally(() => {
      if (this.#check?.done === done) this.#check = undefined;
    });
    this.#check = { generation, done };
    await done;
    if (this.#changes !== "none") this.refresh();
  }

  async #readChanges(query: CatalogQuery): Promise<void> {
    const generation = this.#generation;
    const found = readChanges(query, this.#version, this.scan?.relationNames ?? {});
    const { nodes, settings } = await found.catch((error: unknown) => {
      if (!(error instanceof BackendRefused)) throw error;
      return { nodes: undefined, settings: [] };
    });
    this.#setSettings([...settings, ...this.settings]);
    if (generation !== this.#generation) return;
    if (nodes === undefined || this.scan === undefined) this.#setChanges("all");
    else this.#setChanges(nodes.length === 0 ? "none" : effectsOfChanges(this.scan.graph, nodes));
  }

  /** Starts a background scan if the version has changed. */
  refresh(): void {
    if (this.#isRefreshing || this.#deps.clock() < this.#retryAt) return;
    this.#isRefreshing = true;
    void this.#refresh()
      .catch((error: unknown) => this.#onFailure(error))
      .finally(() => {
        this.#isRefreshing = false;
      });
  }

  async #refresh(): Promise<void> {
    const deps = this.#deps;
    const pauseMs = this.#pausedUntil - deps.clock();
    if (pauseMs > 0) await setTimeout(pauseMs, undefined, { ref: false });
    const startedAt = deps.clock();
    let generation = this.#generation;
    const version = await readVersion(deps.query);
    if (version.checksum !== this.#version?.checksum) {
      if (this.#version !== undefined) this.versionChanges++;
      if (this.#version !== undefined && this.#generation === this.#versionGeneration) {
        deps.onExternalDdl();
        generation = this.#generation;
      }
      // No client may have seen these changes yet, as after a standby's replay.
      if (this.#changes === "none" || this.#changes === "unknown")
        await this.#readChanges(deps.query);
      this.scan = await scanCode(deps.query, this.scan);
      this.#pausedUntil =
        deps.clock() + Math.min((deps.clock() - startedAt) * PAUSE_FACTOR, PAUSE_MAX_MS);
      // Later DDL may have added names that the scan lacks.
      const later = generation === this.#generation ? [] : this.settings;
      this.#setSettings([...this.scan.settings, ...later]);
      deps.onScanned(this.scan);
    }
    this.#version = version;
    this.#versionGeneration = generation;
    this.wasRefused = false;
    if (generation !== this.#generation) {
      // Check again against this scan, so that only affected statements are probed.
      if (this.#changes === "all") this.#changes = "unknown";
      return;
    }
    this.#refreshedAt = startedAt;
    this.#setChanges("none");
  }

  #onFailure(error: unknown): void {
    const isRefused = error instanceof BackendRefused;
    this.#retryAt = this.#deps.clock() + (isRefused ? RETRY_AFTER_REFUSAL_MS : RETRY_INTERVAL_MS);
    if (!isRefused || this.wasRefused) return;
    this.wasRefused = true;
    this.#deps.onRefused(error);
  }

  #setChanges(changes: Changes): void {
    this.#changes = changes;
    this.#expiresAt = this.#deps.clock() + TTL_MS;
  }

  #setSettings(names: readonly SettingName[]): void {
    const settings = [...new Set(names)].filter(isCustomName).slice(0, SETTINGS_MAX).sort();
    if (settings.join() === this.settings.join()) return;
    this.settings = settings;
    this.#deps.onSettingsChanged();
  }
}

const isCustomName = (name: SettingName): name is string =>
  /^[a-z_][a-z0-9_$]*(?:\.[a-z_][a-z0-9_$]*)+$/.test(name ?? "");
