/** Writes standby.signal and the standby's settings in postgresql.auto.conf. */
import { join } from "node:path";
import { RejoinFailed } from "../../core/failover/recovery/rejoin.ts";
import { formatConninfo } from "../../core/failover/servers/conninfo.ts";
import { readOptional, writeDurably } from "./files.ts";
import type { Job } from "./job.ts";
import type { Replication } from "./replication.ts";
import type { Server } from "./server.ts";

const RECOVERY_TARGETS = ["", "_lsn", "_name", "_time", "_xid"].map(
  (suffix) => `recovery_target${suffix}`,
);

/** The settings that end recovery. A primary ignores them, so they often remain after a restore. */
const promotionSettings = (major: number): readonly string[] =>
  major < 16 ? [...RECOVERY_TARGETS, "promote_trigger_file"] : RECOVERY_TARGETS;

/** The slots of an old primary do not survive a rejoin, nor are they part of a copy. */
const OBSOLETE_SETTINGS = ["recovery_target_action", "synchronized_standby_slots"];

/** The settings with which the server would promote itself or stop replay. */
export async function activePromotionSettings(server: Server, major: number): Promise<string[]> {
  const names = promotionSettings(major);
  const values = await Promise.all(names.map((name) => server.setting(name)));
  return names.filter((_, at) => values[at] !== "");
}

/** No configuration file can override the command line. */
export function requireNoPromotionOption(server: Server, major: number): void {
  const name = promotionSettings(major).find((each) => server.hasOption(each));
  if (name === undefined) return;
  throw new RejoinFailed(`the server's command line sets ${name}`, {
    detail: "The standby could promote itself.",
    hint: "Remove the option from the service definition and from postmaster.opts.",
  });
}

/** `server` reads the configuration files that the standby will start with. */
export async function writeStandbyConfig(
  { primary, overrides: { port } }: Job,
  directory: string,
  server: Server,
  { conninfo, slot }: Replication,
): Promise<void> {
  const path = join(directory, "postgresql.auto.conf");
  updateSettings(path, {}, [...promotionSettings(primary.major), ...OBSOLETE_SETTINGS]);
  // Only where needed: an empty value here would also override the target of a later restore.
  const inherited = await activePromotionSettings(server, primary.major);
  updateSettings(path, Object.fromEntries(inherited.map((name) => [name, ""])));
  writeDurably(join(directory, "standby.signal"), "");
  updateSettings(path, {
    primary_conninfo: formatConninfo(conninfo),
    primary_slot_name: slot,
    recovery_target_timeline: "latest",
    ...(port !== undefined && { port: String(port) }),
  });
}

function updateSettings(
  path: string,
  settings: { readonly [name: string]: string },
  removed: readonly string[] = [],
): void {
  const names = new Set([...Object.keys(settings), ...removed]);
  const kept = readOptional(path)
    .split("\n")
    .filter((line) => line !== "" && !names.has(settingName(line)));
  const added = Object.entries(settings).map(
    ([name, value]) => `${name} = '${value.replace(/['\\]/g, "$&$&")}'`,
  );
  writeDurably(path, `${[...kept, ...added].join("\n")}\n`);
}

const settingName = (line: string): string => /^\s*([\w.]*)/.exec(line)?.[1]?.toLowerCase() ?? "";
