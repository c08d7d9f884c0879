/** Evaluates the checksums that `pgpool doctor --compare` has read from the nodes. */
import type { Advice } from "./diagnosis.ts";

/** A digest of the object's data, or the error that prevented reading it. */
export type ObjectSummary = string | { readonly error: string };
/** One database on one node, by names such as `table public.orders`. */
export type Contents = ReadonlyMap<string, ObjectSummary>;
/** By node id. */
type Scan = ReadonlyMap<number, Contents>;

const summariesOf = (scan: Scan, object: string): readonly ObjectSummary[] =>
  [...scan.values()].map((contents) => contents.get(object) ?? "missing");

/** The objects that are not known to match on all nodes. */
export function differingObjects(scan: Scan): ReadonlySet<string> {
  const objects = new Set([...scan.values()].flatMap((contents) => [...contents.keys()]));
  const differs = (object: string) =>
    summariesOf(scan, object).some(
      (each, _, [first]) => typeof each !== "string" || each !== first,
    );
  return new Set([...objects].filter(differs));
}

/** The nodes share no snapshot, so a difference counts only if two scans return the same result. */
export function describeDifferences(
  database: string,
  first: Scan,
  second: Scan,
): readonly Advice[] {
  const advice: Advice[] = [];
  const unreadable: string[] = [];
  for (const object of differingObjects(second)) {
    const before = summariesOf(first, object);
    const after = summariesOf(second, object);
    const failure = after.find((summary) => typeof summary !== "string");
    if (failure !== undefined) unreadable.push(`${object}: ${failure.error}`);
    else if (after.some((summary, at) => summary !== before[at])) {
      advice.push({
        impact: "data",
        message: `could not compare ${object} in database "${database}": it is being modified`,
        fix: "Stop the writes, and compare again.",
      });
    } else {
      const values = [...second.keys()].map((id, at) => `backend ${id}: ${after[at]}`);
      advice.push({
        impact: "data",
        message: `${object} in database "${database}" differs (${values.join("; ")})`,
        fix: "Detach the nodes that differ from the main node, and rebuild them with pcp_recovery_node.",
      });
    }
  }
  if (unreadable.length > 0) {
    advice.push({
      impact: "data",
      message: `could not read ${unreadable.length} of the relations in database "${database}", such as ${unreadable[0]}`,
      fix: "If privileges are missing, use -U with a superuser, or with a member of pg_read_all_data that has BYPASSRLS.",
    });
  }
  return advice;
}
