/**
 * Decides the next step of `synchronous_mode`. The invariant is that every recorded standby has every
 * acknowledged commit. So a standby leaves the record before it leaves synchronous_standby_names, and
 * enters the record only after the primary requires it and it has flushed the earlier WAL.
 */

import type { Lineage } from "../../base/state.ts";
import { type BackendConfig, type Config, isUsed } from "../../config/schema.ts";
import { quoteName } from "../../sql/syntax/quoting.ts";
import { requireAll, requiredNames } from "./synchronous.ts";
import { isRecordOf, type SynchronousRecord } from "./synchronous_record.ts";

type Mode = Config["synchronous_mode"];

/** One server's synchronous_standby_names. */
export type SynchronousSetting = {
  readonly active: string;
  /** The value in the configuration files, which any reload activates. */
  readonly pending: string;
  /** The value that pgpool last set; undefined if it does not manage the setting. */
  readonly managed: string | undefined;
};

export type WalSender = {
  /** In lower case. */
  readonly name: string;
  readonly isStreaming: boolean;
  readonly isSync: boolean;
  readonly flushLsn: bigint;
  readonly replayLsn: bigint;
};

export type SynchronousPrimary = Lineage & {
  readonly setting: SynchronousSetting;
  /** Whether the checkpointer, which turns the wait for standbys on, has processed the last reload. */
  readonly isReloaded: boolean;
  readonly senders: readonly WalSender[];
  /** Since it last began to accept writes, also after a crash restart. */
  readonly uptimeMs: number;
  /** The flush position, read after all other fields. */
  readonly lsn: bigint;
};

/** A standby whose `backend_failover_priority` is not 0. */
export type Candidate = {
  readonly name: string;
  /** "unknown": it is attached, but did not respond in this round. */
  readonly health: "healthy" | "unknown" | "ineligible" | "stuck";
};

export type SynchronousGoal = {
  readonly mode: Mode;
  readonly primaryName: string;
  /** In order of preference. */
  readonly candidates: readonly Candidate[];
  /** From `ReplayTracker`. */
  readonly replayedLsn?: bigint;
};

export type SynchronousInput = SynchronousGoal & {
  readonly primary: SynchronousPrimary;
  readonly record: SynchronousRecord | undefined;
  /** From the preceding `catch_up` step, if the lock was held since. */
  readonly requiredSince?: bigint | undefined;
};

export type SynchronousStep =
  | { readonly kind: "done" }
  | { readonly kind: "wait"; readonly why: string }
  /** Decide again shortly. All commits after `requiredSince` wait for the listed standbys. */
  | { readonly kind: "catch_up"; readonly requiredSince: bigint | undefined }
  | { readonly kind: "record"; readonly record: SynchronousRecord }
  /** Write the record, then the setting. Undefined removes the one and resets the other. */
  | {
      readonly kind: "set";
      readonly record: SynchronousRecord | undefined;
      readonly setting: string | undefined;
    };

/** With two, the primary and a standby can fail together. More would only slow commits. */
export const SYNCHRONOUS_STANDBYS_MAX = 2;
/** Commits wait while a new synchronous standby receives this much. */
const JOIN_LAG_MAX = 16n * 2n ** 20n;
/** Commits wait this long for a standby that flushes nothing or is reconnecting. */
export const STUCK_TIMEOUT_MS = 5000;

export function nextSynchronousStep(input: SynchronousInput): SynchronousStep {
  const { mode, primary, primaryName, record, replayedLsn = 0n } = input;
  if (mode === "off") {
    const isReleased = record === undefined && isSetTo(primary.setting, undefined);
    return isReleased ? { kind: "done" } : { kind: "set", record: undefined, setting: undefined };
  }
  const why = supersededReason(input);
  if (why !== undefined) return { kind: "wait", why };

  const own = record && isRecordOf(record, primaryName, primary) ? record : undefined;
  const required = enforcedNames(primary);
  const wanted = chooseStandbys(input, own?.standbys ?? []);
  const { systemIdentifier, timeline } = primary;
  const kept: SynchronousRecord = {
    ...{ primary: primaryName, systemIdentifier, timeline },
    standbys: wanted.filter((name) => required.includes(name) && own?.standbys.includes(name)),
    lsn: own !== undefined && own.lsn > replayedLsn ? own.lsn : replayedLsn,
  };
  const names = input.candidates.map(({ name }) => name);
  const setting = wanted.length > 0 ? requireAll(wanted) : initialSetting(mode, names);
  if (!isSetTo(primary.setting, setting)) return { kind: "set", record: kept, setting };
  if (own?.standbys.length !== kept.standbys.length || own.successor !== undefined)
    return { kind: "record", record: kept };
  // Strict mode keeps an absent standby, which must not be promoted if it returns with less WAL.
  if (kept.lsn > own.lsn && kept.standbys.some((name) => !senderOf(primary, name)))
    return { kind: "record", record: kept };
  return extendRecord(input, kept, required);
}

/** Records the required standbys once they have the WAL from before they were required. */
function extendRecord(
  { primary, requiredSince }: SynchronousInput,
  record: SynchronousRecord,
  required: readonly string[],
): SynchronousStep {
  const senders = required.flatMap((name) => senderOf(primary, name) ?? []);
  if (record.standbys.length === required.length || senders.length < required.length)
    return { kind: "done" };
  const isInEffect =
    (primary.isReloaded || record.standbys.length > 0) && senders.every(({ isSync }) => isSync);
  if (!isInEffect) return { kind: "catch_up", requiredSince: undefined };
  if (requiredSince === undefined || senders.some(({ flushLsn }) => flushLsn < requiredSince))
    return { kind: "catch_up", requiredSince: requiredSince ?? primary.lsn };
  return { kind: "record", record: { ...record, standbys: required, lsn: requiredSince } };
}

/** A replaced primary must not be allowed to commit alone. */
function supersededReason(input: SynchronousInput): string | undefined {
  const { record, primary, primaryName, candidates } = input;
  if (record?.systemIdentifier !== primary.systemIdentifier || record.timeline < primary.timeline)
    return undefined;
  if (!isRecordOf(record, primaryName, primary))
    return `the recorded primary is "${record.primary}" on timeline ${record.timeline}`;
  const { successor } = record;
  // A WAL sender alone proves nothing, because it outlives its connection in a network partition.
  const isStandby = candidates.some(
    ({ name, health }) => name === successor && health === "healthy",
  );
  if (successor === undefined || (isStandby && senderOf(primary, successor))) return undefined;
  return `standby "${successor}" may have been promoted`;
}

/** Sorted, so that the same standbys give the same setting. */
function chooseStandbys(
  { mode, primary, candidates }: SynchronousInput,
  recorded: readonly string[],
): readonly string[] {
  const isListed = ({ name }: Candidate) => requiredNames(primary.setting.active).includes(name);
  const listed = candidates.filter(isListed);
  const streaming = [...listed, ...candidates.filter((each) => !isListed(each))].filter(
    ({ name, health }) => health !== "stuck" && senderOf(primary, name),
  );
  const lagOf = ({ name }: Candidate) => primary.lsn - (senderOf(primary, name)?.flushLsn ?? 0n);
  const healthy = streaming.filter((each) =>
    isListed(each)
      ? each.health !== "ineligible"
      : each.health === "healthy" && lagOf(each) <= JOIN_LAG_MAX,
  );
  const reconnecting = listed.filter(
    (each) => recorded.includes(each.name) && isReconnecting(primary, each),
  );
  const usable = [...reconnecting, ...healthy];
  // In strict mode the last standbys stay required, and thus promotable when they return.
  const choices = mode === "strict" ? [usable, streaming.slice(0, 1), listed] : [usable];
  return (choices.find(({ length }) => length > 0) ?? [])
    .slice(0, SYNCHRONOUS_STANDBYS_MAX)
    .map(({ name }) => name)
    .sort();
}

/**
 * Whether a standby that does not stream is expected back before it counts as stuck. One that does not
 * respond is gone, unless it may have restarted together with the primary.
 */
export function isReconnecting(primary: SynchronousPrimary, { name, health }: Candidate): boolean {
  if (!requiredNames(primary.setting.active).includes(name) || senderOf(primary, name))
    return false;
  return health === "healthy" || (health === "unknown" && primary.uptimeMs < STUCK_TIMEOUT_MS);
}

/** The standbys that each commit waits for, also after a reload. */
function enforcedNames(primary: SynchronousPrimary): readonly string[] {
  const active = requiredNames(primary.setting.active);
  // A second WAL receiver with a listed name can acknowledge in place of any standby.
  if (active.some((name) => sendersNamed(primary, name).length > 1)) return [];
  return active.filter((name) => requiredNames(primary.setting.pending).includes(name));
}

const sendersNamed = ({ senders }: SynchronousPrimary, name: string) =>
  senders.filter((sender) => sender.name === name);

export function senderOf(primary: SynchronousPrimary, name: string): WalSender | undefined {
  const [sender, duplicate] = sendersNamed(primary, name);
  return sender?.isStreaming && duplicate === undefined ? sender : undefined;
}

export function isSetTo(setting: SynchronousSetting, value: string | undefined): boolean {
  if (value === undefined) return setting.managed === undefined;
  return [setting.active, setting.pending, setting.managed].every((each) => each === value);
}

/** Matches no standby, so that every commit waits. */
export const BLOCKING_SETTING = "ANY 1 (pgpool_no_standby)";

/** The setting until a standby is chosen. An empty list would let strict mode commit alone. */
function initialSetting(mode: Mode, names: readonly string[]): string | undefined {
  if (mode !== "strict") return mode === "on" ? "" : undefined;
  if (names.length === 0) return BLOCKING_SETTING;
  return `ANY 1 (${names.toSorted().map(quoteName).join(", ")})`;
}

export const synchronousName = (backend: BackendConfig | undefined): string =>
  backend?.application_name.toLowerCase() ?? "";

/** The nodes that could replace `primary`, in order of preference. */
export const promotableBackends = ({ backends }: Config, primary: number): BackendConfig[] =>
  backends
    .filter((each) => isUsed(each) && each.id !== primary && each.failover_priority !== 0)
    .sort((one, other) => other.failover_priority - one.failover_priority);

/** The setting of a standby, which takes effect when it is promoted. Undefined if the mode is off. */
export const standbySetting = (config: Config, node: number): string | undefined =>
  initialSetting(config.synchronous_mode, promotableBackends(config, node).map(synchronousName));
