/** Decides whether a standby has all commits that a lost primary has acknowledged under `synchronous_standby_names`. */

import type { NodeId } from "../../base/state.ts";
import { quoteName } from "../../sql/syntax/quoting.ts";
import type { PrimaryInfo, PromotionInput, StandbyReport } from "../promotion/promotion_input.ts";

const FORMER_MAX = 100;

/** The names of the standbys whose `sync_state` meets the condition, in lower case. */
const namesIn = ({ syncStates }: PrimaryInfo, predicate: (state: string) => boolean): string[] =>
  [...syncStates].flatMap(([name, state]) => (predicate(state) ? [name.toLowerCase()] : []));

const isSync = (state: string): boolean => state === "sync";
const acknowledges = (state: string): boolean => isSync(state) || state === "quorum";
/** A connection that only copies files is `async` under any rule. */
const mayAcknowledge = (state: string): boolean => state !== "async";

/** Standbys that may have acknowledged commits since `before` but no longer do. */
function removedSince(before: PrimaryInfo, now: PrimaryInfo): readonly string[] {
  const removed = (predicate: (state: string) => boolean) =>
    namesIn(before, predicate).filter((name) => !namesIn(now, predicate).includes(name));
  const hasSameSync = namesIn(before, isSync).length > 0 && removed(isSync).length === 0;
  // Otherwise a `potential` standby may have been the `sync` one for a while.
  return hasSameSync ? [] : [...removed(acknowledges), ...removed(mayAcknowledge)];
}

/**
 * Like `removedSince`, for the time before the first sample. `configured` lists all standby names.
 */
function removedEarlier(now: PrimaryInfo, configured: readonly string[]): readonly string[] {
  const rule = parseSyncNames(now.syncNames);
  if (typeof rule !== "object" || !rule.names.includes("*") || namesIn(now, isSync).length > 0)
    return [];
  const present = namesIn(now, acknowledges);
  return configured
    .map((name) => name.toLowerCase())
    .filter((name) => name !== "" && !present.includes(name));
}

/** Adds the formerly synchronous standbys to the primary info sampled at `lsn`. */
export function withFormerStandbys(
  now: PrimaryInfo,
  lsn: bigint,
  before: PrimaryInfo | undefined,
  configured: readonly string[],
): PrimaryInfo {
  const isSame = before?.node === now.node && before.timeline === now.timeline;
  const former = new Map(isSame ? before.former : []);
  for (const name of isSame ? removedSince(before, now) : removedEarlier(now, configured)) {
    former.delete(name); // the newest ones are kept
    former.set(name, lsn);
  }
  return { ...now, former: new Map([...former].slice(-FORMER_MAX)) };
}

/** `PrimaryInfo.synchronousSince` for a sample at `lsn`. Earlier commits may have followed another rule. */
export function synchronousSince(
  now: PrimaryInfo,
  lsn: bigint,
  before: PrimaryInfo | undefined,
): bigint | undefined {
  if (parseSyncNames(now.syncNames) === undefined || now.asyncCommit !== undefined)
    return undefined;
  const isSame =
    before?.node === now.node &&
    before.timeline === now.timeline &&
    before.syncNames === now.syncNames;
  return (isSame ? before.synchronousSince : undefined) ?? lsn;
}

/**
 * Returns why `best` may be missing an acknowledged commit, or undefined if it cannot.
 * synchronous_standby_names guarantees each commit on N standbys. A reachable one has it if fewer
 * than N are missing, or if a reachable one was `sync` and has caught up with its predecessors.
 */
export function dataLossRisk(
  input: PromotionInput,
  best: StandbyReport | undefined,
): string | undefined {
  const { primaryInfo, standbys, others, lostName } = input;
  const reachable = new Set(standbys.map(({ node }) => node));
  const unreachable = others.filter(({ node }) => !reachable.has(node));
  const isBeyond = (each: StandbyReport) => each.hasTarget && each.lsn > (best?.lsn ?? each.lsn);
  // With synchronous_mode, `recordedLossRisk` replaces the inference from samples.
  const isManaged = input.synchronous !== undefined;
  if ((primaryInfo === undefined && !isManaged) || input.isStartup) {
    const ineligible = standbys.find(
      (each) => each !== best && (isBeyond(each) || each.isEndUnknown),
    );
    const node = (ineligible ?? unreachable[0])?.node;
    const unknown = input.isStartup
      ? "the cluster may have changed while pgpool was stopped"
      : "the primary's synchronous_standby_names is unknown";
    if (node !== undefined) return `node ${node} ${faultOf(ineligible)}, and ${unknown}`;
  }
  if (primaryInfo === undefined || isManaged) return undefined;
  const rule = parseSyncNames(primaryInfo.syncNames);
  if (rule === undefined) return undefined; // asynchronous: no durability guarantee
  if (rule === "unreadable") {
    return `could not parse synchronous_standby_names: ${primaryInfo.syncNames}`;
  }
  const nameOf = (node: NodeId) => others.find((each) => each.node === node)?.applicationName ?? "";
  const nameless = [...reachable].find((node) => nameOf(node) === "");
  if (nameless !== undefined) {
    return `the primary was synchronous, and backend_application_name${nameless} is not set`;
  }
  const keyOf = ({ node }: StandbyReport) => nameOf(node).toLowerCase();
  const states = new Map(
    [...primaryInfo.syncStates].map(([name, state]) => [name.toLowerCase(), state]),
  );
  const former = [...(primaryInfo.former ?? [])];
  const ahead = former.flatMap(([name, lsn]) => (lsn > (best?.lsn ?? lsn) ? [name] : []));
  /** Whether `best` is known to have all commits that this standby has acknowledged. */
  const isCovered = (each: StandbyReport): boolean => {
    if (each === best) return true;
    if (isBeyond(each)) return false;
    const name = keyOf(each);
    const hasLeft = primaryInfo.former?.has(name) === true && !states.has(name);
    return !each.isEndUnknown || (hasLeft && !ahead.includes(name));
  };
  const covered = new Set(standbys.filter(isCovered).map(({ node }) => node));
  const listed = rule.names.includes("*") ? namesIn(primaryInfo, mayAcknowledge) : rule.names;
  // All servers have the same synchronous_standby_names, so the lost primary may be in the list too.
  const itself = states.has(lostName.toLowerCase()) ? undefined : lostName.toLowerCase();
  /** The name, once for each standby that has it and is not covered. */
  const missingAs = (name: string): readonly string[] => {
    const nodes = others.filter(({ applicationName }) => applicationName.toLowerCase() === name);
    if (nodes.length === 0) return name === itself ? [] : [name];
    return nodes.filter(({ node }) => !covered.has(node)).map(() => name);
  };
  const isPresent = (name: string) => missingAs(name).length === 0;
  if (namesIn(primaryInfo, isSync).some(isPresent) && ahead.every(isPresent)) return undefined;
  const missing = [...new Set([...listed, ...ahead])].flatMap(missingAs);
  if (missing.length < rule.count) return undefined;
  const fault = faultOf(standbys.find((each) => keyOf(each) === missing[0] && !isCovered(each)));
  return `standby "${missing[0]}" ${fault}, and may hold acknowledged commits that the others lack`;
}

function faultOf(standby: StandbyReport | undefined): string {
  if (standby === undefined) return "does not respond";
  return standby.hasTarget
    ? "has a recovery target"
    : "still replays the WAL from before its restart";
}

type SyncRule = { readonly count: number; readonly names: readonly string[] };

/** `synchronous_standby_names`; undefined when nothing is synchronous. Names in lower case. */
export function parseSyncNames(text: string): SyncRule | "unreadable" | undefined {
  if (text.trim() === "") return undefined;
  const counted = /^\s*(?:(?:FIRST|ANY)\s+(\d+)|(\d+))\s*\(([\s\S]*)\)\s*$/i.exec(text);
  const count = counted === null ? 1 : Number(counted[1] ?? counted[2]);
  const list = counted === null ? text : (counted[3] ?? "");
  const name = /\s*(?:"((?:[^"]|"")*)"|([^\s",()]+))\s*(?:,|$)/y;
  const names: string[] = [];
  while (name.lastIndex < list.length) {
    const match = name.exec(list);
    if (match === null) return "unreadable";
    names.push((match[1]?.replaceAll('""', '"') ?? match[2] ?? "").toLowerCase());
  }
  return names.length === 0 || count === 0 ? "unreadable" : { count, names };
}

/** The standbys that every commit waits for under this `synchronous_standby_names`. */
export function requiredNames(text: string): readonly string[] {
  const rule = parseSyncNames(text);
  if (typeof rule !== "object" || rule.names.includes("*")) return [];
  return rule.count >= rule.names.length ? rule.names : [];
}

/** The inverse of `requiredNames`. */
export const requireAll = (names: readonly string[]): string =>
  names.length === 0 ? "" : `FIRST ${names.length} (${names.map(quoteName).join(", ")})`;
