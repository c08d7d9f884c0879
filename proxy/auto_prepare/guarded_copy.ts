/**
 * Builds the checks that make a connection's copy of a statement as good as a new Parse, and
 * records their outcome. PostgreSQL parses a copy again after DDL and compares its result columns,
 * but keeps its parameter types. The guard fails if the columns that they came from have changed.
 * A copy also keeps the values of its literals, so it is used only under the same server settings.
 */

import type { NodeId } from "../../core/base/state.ts";
import { closeOf } from "../protocol/internal_messages.ts";
import {
  bindComplete,
  closeComplete,
  latin1Text,
  parseComplete,
  withPosition,
} from "../protocol/messages.ts";
import { concatenated, noBytes } from "../protocol/partial_frame.ts";
import { fieldOf } from "../protocol/server_frames.ts";
import type { FunctionGuard, Guard } from "../session/statements/plan_approval.ts";
import type { SharedStatement } from "../session/statements/shared_statements.ts";
import type { StatementCache, StatementCopy } from "../session/statements/statement_cache.ts";
import type { StatementEntry } from "../session/statements/statement_table.ts";
import type { Substitution } from "./guarded_request.ts";
import {
  prepareSavepoint,
  RUN_RESPONSES,
  releaseSavepoint,
  type Step,
  setSavepoint,
} from "./savepoint.ts";
import { prepareSettingsCheck, type SettingsCheck } from "./server_settings.ts";

/** What the client has sent, and what takes its place. */
export type Use = {
  readonly replacedSize: number;
  readonly isInBlock: boolean;
  /** Whether the server would log other text, or another kind of message. */
  readonly changesLog: boolean;
} & (
  | /** The session's Close, Parse and Describe of the shared statement. */
  { readonly kind: "parse" }
  /** The Parse and Bind of the unnamed statement. */
  | { readonly kind: "unnamed"; readonly bind: Uint8Array }
  /** A Query. `execution` follows the checks. */
  | { readonly kind: "query"; readonly bind: Uint8Array; readonly execution: Uint8Array }
);

export type Target = {
  readonly entry: StatementEntry;
  readonly parse: Uint8Array;
  readonly guard: Guard | undefined;
  readonly functionGuard: FunctionGuard | undefined;
  readonly node: NodeId;
  readonly cache: StatementCache;
  readonly settings: SettingsCheck;
  /** max_prepared_statements. */
  readonly limit: number;
  /** Called for each statement that the connection loses or gets again. */
  onClosed(statement: SharedStatement): void;
  readonly onFunctionsVerified: (() => void) | undefined;
  /** A check has shown that a table changed on the server. */
  onTableChanged(): void;
};

const RESULT_TYPE_CHANGED = "0A000";
const closedAndParsed = concatenated([closeComplete, parseComplete]);
const parsedAndBound = concatenated([parseComplete, bindComplete]);

/** Undefined if the connection has no room for the statement and its guards. */
export function substitutionFor(target: Target, use: Use): Substitution | undefined {
  const { entry, guard, functionGuard, node, cache, settings, limit } = target;
  const hasFunctionGuard =
    !functionGuard || currentCopy(cache, functionGuard.statement) !== undefined;
  const guardCopy = guard && currentCopy(cache, guard.statement);
  const copy = currentCopy(cache, entry.shared);
  const isCached =
    copy?.fingerprint === settings.expected.text && entry.wouldInfer(node, copy, guardCopy);
  if (!isCached || !hasFunctionGuard) {
    const guards = [guard, functionGuard].flatMap((each) => each?.statement ?? []);
    if (!cache.admits([entry.shared, ...guards], limit)) return undefined;
  }
  return new GuardedCopy(target, use, isCached ? copy : undefined, guardCopy, !hasFunctionGuard);
}

function currentCopy(cache: StatementCache, statement: SharedStatement): StatementCopy | undefined {
  const copy = cache.find(statement);
  return copy?.version === statement.version ? copy : undefined;
}

function reprepare(cache: StatementCache, statement: SharedStatement): StatementCopy {
  const copy = cache.reprepare(statement);
  copy.isAutomatic = true;
  return copy;
}

class GuardedCopy implements Substitution {
  readonly messages: Uint8Array[] = [];
  readonly replacedSize: number;
  responses = 0;
  readonly retryableAfter: number;
  readonly #target: Target;
  readonly #use: Use;
  /** Whether a Parse, or the session's record of one, replaces the connection's copy. */
  readonly #isDescribed: boolean;
  readonly #guardCopy: StatementCopy | undefined;
  readonly #preparesGuard: boolean;
  readonly #preparesFunctionGuard: boolean;
  /** Positions in the response. The statement's description precedes them. */
  readonly #settingsAt: number;
  readonly #bindAt: number;
  readonly #guardAt: number;
  readonly #releaseAt: number;
  #description = noBytes;

  constructor(
    target: Target,
    use: Use,
    copy: StatementCopy | undefined,
    guardCopy: StatementCopy | undefined,
    preparesFunctionGuard: boolean,
  ) {
    const { entry, guard, functionGuard, cache, settings } = target;
    this.#target = target;
    this.#use = use;
    this.replacedSize = use.replacedSize;
    this.#preparesGuard = guard !== undefined && guardCopy === undefined;
    this.#guardCopy = guardCopy ?? (guard && reprepare(cache, guard.statement));
    this.#preparesFunctionGuard = preparesFunctionGuard;
    if (functionGuard && preparesFunctionGuard) reprepare(cache, functionGuard.statement);
    this.#isDescribed = copy === undefined || use.kind === "parse";
    if (this.#isDescribed) reprepare(cache, entry.shared).fingerprint = settings.expected.text;

    if (use.isInBlock && !cache.hasSavepoint) this.#addStep(prepareSavepoint);
    if (use.isInBlock) this.#addStep(setSavepoint);
    this.retryableAfter = this.responses;
    if (copy === undefined || preparesFunctionGuard) this.#addEvictions();
    if (copy === undefined) this.#addParse();
    if (this.#isDescribed) this.#add(entry.shared.describe, 2);
    this.#settingsAt = this.responses;
    if (settings.isDue || copy === undefined) {
      if (!cache.hasSettingsCheck) this.#addStep(prepareSettingsCheck);
      this.#addStep(settings.step());
    }
    this.#bindAt = this.responses;
    // The Bind precedes the guard, so that pg_stat_activity shows it during a wait for a lock.
    if (use.kind !== "parse") this.#add(use.bind, 1);
    this.#guardAt = this.responses;
    if (guard !== undefined && this.#preparesGuard)
      this.#add(guard.statement.messagesOf(guard.parse), 2);
    if (guard !== undefined) this.#add(guard.statement.describe, 2);
    if (functionGuard !== undefined) {
      if (preparesFunctionGuard)
        this.#add(functionGuard.statement.messagesOf(functionGuard.parse), 2);
      this.#add(functionGuard.execution, RUN_RESPONSES);
    }
    this.#releaseAt = this.responses;
    if (use.isInBlock) this.#addStep(releaseSavepoint);
    if (use.kind === "query") this.messages.push(use.execution);
  }

  #add(messages: Uint8Array, responses: number): void {
    this.messages.push(messages);
    this.responses += responses;
  }

  #addStep({ messages, responses }: Step): void {
    this.#add(messages, responses);
  }

  #addEvictions(): void {
    const { cache, limit, onClosed } = this.#target;
    for (const evicted of cache.evict(limit)) {
      onClosed(evicted);
      this.#add(closeOf(evicted.name), 1);
    }
  }

  #addParse(): void {
    const { entry, parse, onClosed } = this.#target;
    onClosed(entry.shared);
    this.#add(entry.shared.messagesOf(parse), 2);
  }

  onDescription(position: number, frame: Uint8Array): void {
    if (position < this.#bindAt) this.#description = concatenated([this.#description, frame]);
    else if (this.#preparesGuard && this.#guardCopy !== undefined)
      this.#guardCopy.signature = latin1Text(frame, 0, frame.length);
  }

  onSuccess(): Uint8Array {
    const { entry, node, cache, settings } = this.#target;
    const { kind, isInBlock } = this.#use;
    if (isInBlock) cache.hasSavepoint = true;
    if (this.#bindAt > this.#settingsAt) {
      cache.hasSettingsCheck = true;
      settings.onSuccess();
    }
    this.#endParses(true);
    this.#target.onFunctionsVerified?.();
    if (this.#isDescribed) {
      const { columns, signature } = entry.typeOf(this.#description);
      entry.recordInference(node, signature, this.#guardCopy?.signature);
      if (kind === "parse") return concatenated([closedAndParsed, this.#description]);
      cache.describe(entry.shared, columns, signature);
    }
    return kind === "unnamed" ? parsedAndBound : noBytes;
  }

  onFailure(position: number, error: Uint8Array, isRetried: boolean): Uint8Array {
    const { entry, guard, functionGuard, cache, settings } = this.#target;
    this.#endParses(false);
    if (position >= this.#settingsAt && position < this.#bindAt) {
      // Unless the settings have changed, the statement itself may be missing.
      cache.hasSettingsCheck = settings.onFailure(error);
    }
    if (position < this.retryableAfter) cache.hasSavepoint = false;
    if (isRetried) {
      cache.invalidate(entry.shared);
      // A Bind also fails for an invalid value, which says nothing about other connections.
      const isBind = position >= this.#bindAt && position < this.#guardAt;
      const hasChanged = isBind
        ? fieldOf(error, "C") === RESULT_TYPE_CHANGED
        : position < this.#releaseAt;
      if (hasChanged) {
        entry.approval.revoke();
        entry.shared.expire();
        guard?.statement.expire();
        functionGuard?.statement.expire();
        this.#target.onTableChanged();
      }
    }
    // A position would refer to text that the client did not send.
    const shown = withPosition(error, () => undefined);
    return this.#use.kind === "parse" ? concatenated([closeComplete, shown]) : shown;
  }

  /** The session reports the outcome of its own Parse. */
  #endParses(isSuccess: boolean): void {
    const { entry, guard, functionGuard, cache } = this.#target;
    if (functionGuard && this.#preparesFunctionGuard)
      cache.parsed(functionGuard.statement, isSuccess);
    if (guard !== undefined && this.#preparesGuard) cache.parsed(guard.statement, isSuccess);
    if (this.#isDescribed && this.#use.kind !== "parse") cache.parsed(entry.shared, isSuccess);
  }
}
