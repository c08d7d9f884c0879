/**
 * The session's settings in the slot pool. A SET runs only on the primary. Another node, or the next
 * primary, gets the committed settings before its next message. In a shared pool, leases apply the settings.
 */

import { emptyMap, writableMap } from "../../../../core/base/shared_empty.ts";
import {
  resetParserSettings,
  setParserSettings,
} from "../../../../core/sql/analysis/setting_statements.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import { discardsAll } from "../../../../core/sql/syntax/statement.ts";
import { queryMessage } from "../../../protocol/messages.ts";
import type { NodeLink, PendingResponse } from "../../../protocol/pending_response.ts";
import { IDLE } from "../../../protocol/pending_response.ts";
import { fieldOf, isCancelRequest } from "../../../protocol/server_frames.ts";
import { isSetTransaction } from "../../../routing/local_settings.ts";
import type { InternalWait } from "../queue/internal_wait.ts";
import { analysisOfPending, mayHaveCommitted } from "../queue/pending_statements.ts";
import type { SessionCore } from "../queue/session_core.ts";
import { SETTINGS } from "../queue/subjects.ts";
import { SettingLog } from "./setting_log.ts";

type NodeSettingsContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "out" | "names" | "observer" | "primaryLink"
> & {
  readonly internalWait: InternalWait;
};

const noSettings = { primary: "", standby: "" };

export class NodeSettings {
  readonly #session: NodeSettingsContext;
  /** Created by the first SET. */
  #log: SettingLog | undefined;
  /** The statements for each role, as one query string. Undefined if they are not known. */
  #sql: Record<"primary" | "standby", string> | undefined = noSettings;
  /** Whether the log may have changed since `#sql` was built. */
  #hasChanged = false;
  /** The last such string that each connection has run. */
  #applied: Map<NodeLink, string> = emptyMap;
  /** RESET ALL keeps the role, so a DISCARD ALL must be repeated in part. */
  #hasDiscarded = false;
  #planDiscards = 0;

  constructor(session: NodeSettingsContext) {
    this.#session = session;
  }

  /** The statements that give a new connection the settings. Undefined when they are not known. */
  get statements(): readonly string[] | undefined {
    return this.#log?.statementsFor(this.#roleOf(this.#session.primaryLink));
  }

  /** Without a primary the session continues on a standby. */
  #roleOf(link: NodeLink): "primary" | "standby" {
    const { primaryLink, router } = this.#session;
    const hasPrimary = !router.replaysWal || router.cluster.primary !== undefined;
    return link === primaryLink && hasPrimary ? "primary" : "standby";
  }

  /** Whether this connection can serve a message now. */
  areOn(link: NodeLink): boolean {
    const sql = this.#sql;
    if (sql === noSettings) return true;
    if (sql === undefined) return link === this.#session.primaryLink;
    const applied = this.#applied.get(link) ?? "";
    return applied === sql.primary || applied === sql[this.#roleOf(link)];
  }

  /** Whether this connection could replace the primary's. */
  areAvailableTo(link: NodeLink): boolean {
    return link === this.#session.primaryLink || (this.#sql !== undefined && !this.#hasChanged);
  }

  /** Returns false if the settings had to be sent first. Requires that no response is pending. */
  applyTo(link: NodeLink): boolean {
    if (this.areOn(link) || link.lost || link.inSegment || link.status !== IDLE) return true;
    const sql = this.#sql?.[this.#roleOf(link)];
    if (sql === undefined) return true; // reads stay on the primary
    const { internalWait, names, observer, out, responses } = this.#session;
    const earlier = this.#applied.get(link);
    const resets = earlier === undefined ? [] : [...roleResetsFor(earlier), "RESET ALL"];
    // The server parses a whole query string with the settings in effect at its start.
    for (const each of [
      [...resets, setParserSettings].join("; "),
      `${resetParserSettings}\n;${sql}`,
    ]) {
      responses.expectInternal("Query", link, SETTINGS);
      out.send(link, queryMessage(each));
    }
    observer?.toNode(link.id, sql);
    names.statements.parsed("")?.evictFrom(link);
    internalWait.begin();
    this.#markApplied(link);
    return false;
  }

  /**
   * The node has rejected the settings, as a lagging standby does for a new role. Returns why its
   * connection must be dropped, if it must.
   */
  onRejected(link: NodeLink, error: Uint8Array): string | undefined {
    this.#applied.set(link, "RESET ROLE /* incomplete */");
    if (isCancelRequest(error)) return undefined;
    this.#markApplied(link);
    link.markTerminating();
    return `it rejected the session's settings: ${fieldOf(error, "M")}`;
  }

  /** Called for a new connection on which `statements` were replayed. */
  onConnected(link: NodeLink): void {
    if (this.#log === undefined) return;
    link.markDirty(); // the next client must not find these settings
    this.#markApplied(link);
  }

  #markApplied(link: NodeLink): void {
    this.#applied = writableMap(this.#applied);
    this.#applied.set(link, this.#sql?.[this.#roleOf(link)] ?? "");
  }

  // ---------------------------------------------------------------- responses

  onSuccess(analysis: StatementAnalysis): void {
    const { router } = this.#session;
    const { statement, settingChanges, settingStatements } = analysis;
    if (statement.kind === "discard" && statement.target === "plans") this.#planDiscards++;
    else if (discardsAll(statement)) this.#hasDiscarded = true;
    else if (settingStatements.length === 0 && this.#log === undefined) return;
    const isForSession =
      settingChanges.some(({ isLocal }) => !isLocal) && !isSetTransaction(analysis);
    if (isForSession || statement.kind === "discard") router.setPendingSettings(true);
    this.#hasChanged ||= settingStatements.length > 0 || statement.kind === "discard";
    this.#log ??= new SettingLog();
    this.#log.onSuccess(analysis, router.transaction.status !== "I", router.encoding);
  }

  /** The query may have taken effect, or been rolled back. */
  onPartialSuccess(analysis: StatementAnalysis): void {
    this.#log?.invalidate();
    this.onSuccess(analysis);
    this.#log?.invalidate();
  }

  /** An error seen by neither the client nor the primary rolls nothing back. */
  onComplete(pending: PendingResponse): void {
    if (this.#log === undefined) return;
    const { primaryLink, router } = this.#session;
    const { outcome, visibility, link, completed } = pending;
    const isLost = primaryLink.lost;
    if (!isLost && (outcome !== "failed" || (visibility === "nothing" && link !== primaryLink)))
      return;
    const analysis = visibility === "all" ? analysisOfPending(pending) : undefined;
    const inBlock = router.transaction.status !== "I";
    if (link === primaryLink && mayHaveCommitted(pending)) this.#log.invalidate();
    else this.#log.onFailure({ analysis, completed, inBlock, isLost });
  }

  /** The primary reported that no transaction is open. */
  onIdle(): void {
    const { primaryLink, router } = this.#session;
    router.setPendingSettings(false);
    if (this.#log === undefined || !this.#hasChanged) return;
    this.#hasChanged = false;
    this.#log.end();
    const before = this.#hasDiscarded ? ["SET SESSION AUTHORIZATION DEFAULT"] : [];
    const after = this.#planDiscards > 0 ? [`DISCARD PLANS /* ${this.#planDiscards} */`] : [];
    // A statement may end with a comment.
    const join = (statements: readonly string[]) =>
      [...before, ...statements, ...after].join("\n;");
    const [primary, standby] = [
      this.#log.statementsFor("primary"),
      this.#log.statementsFor("standby"),
    ];
    this.#sql = primary && standby && { primary: join(primary), standby: join(standby) };
    this.#markApplied(primaryLink);
    if (this.#sql === undefined) router.onSettingsUnknown();
  }
}

const roleResetsFor = (sql: string): readonly string[] =>
  /\b(?:role|authorization)\b|_authorization/i.test(sql)
    ? ["SET SESSION AUTHORIZATION DEFAULT", "RESET ROLE"]
    : [];
