/** The parts of `pgpool init --failover` that depend on the servers, and its PCP account. */
import { createHash, randomBytes } from "node:crypto";
import { ConfigError } from "../../core/base/errors.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { Section } from "../../core/config/from_urls.ts";
import type { Config } from "../../core/config/schema.ts";
import { applicationNames } from "../../core/failover/diagnosis/application_names.ts";
import { defaultSynchronousMode } from "../../core/failover/diagnosis/default_synchronous_mode.ts";
import type { Advice } from "../../core/failover/diagnosis/diagnosis.ts";
import {
  assessFailover,
  isFencingSafe,
  SUPERUSER_HINT,
} from "../../core/failover/diagnosis/failover_coverage.ts";
import type { ProbeDeps } from "../../proxy/server/connection.ts";
import { usesBuiltInPromotion } from "./check_failover.ts";
import { readPlannedServers } from "./init_standbys.ts";

type FailoverSetup = {
  readonly sections: readonly Section[];
  readonly advice: readonly Advice[];
  readonly systemIdentifier: string | undefined;
};

const ASYNCHRONOUS_HINT =
  "For asynchronous promotion, which can lose commits, add --synchronous=off.";

const STARTUP: Section = {
  comment: "Replaces a primary that failed while pgpool was stopped, if that is safe.",
  values: { promote_at_startup: "on" },
};

/**
 * `configWith` returns the configuration with more sections, under the command's overrides.
 * `synchronousMode` is undefined unless the operator stated one.
 *
 * @throws ConfigError if a promotion would not work
 */
export async function planFailover(
  deps: ProbeDeps,
  configWith: (sections: readonly Section[]) => Config,
  synchronousMode: string | undefined,
  newStandbys: readonly NodeId[],
): Promise<FailoverSetup> {
  if (!usesBuiltInPromotion(deps.config())) {
    throw new ConfigError("--failover requires a primary, a standby and built-in promotion", {
      hint: "Give a URL for each server. Do not override backend_clustering_mode, failover_method or failover_command.",
    });
  }
  const { servers, failures } = await readPlannedServers(deps, newStandbys);
  rejectBlockers(failures);
  const names: Section = {
    comment: "The application_name of each server when it is a standby.",
    values: applicationNames(servers),
  };
  const plan = (mode: string) => {
    const synchronous: Section = {
      comment:
        "With on or strict, commits wait for standbys. With off, a failover can lose commits.",
      values: { synchronous_mode: mode },
    };
    const isFenced = isFencingSafe(configWith([names, synchronous]), servers);
    const fencing: Section = {
      comment: "Replaces an unresponsive primary. Requires named synchronous standbys.",
      values: { synchronous_fencing: isFenced ? "on" : "off" },
    };
    const sections = [names, synchronous, fencing, STARTUP];
    return { sections, advice: assessFailover(configWith(sections), servers) };
  };
  const { systemIdentifier } = servers.find(({ primaryInfo }) => primaryInfo)?.primaryInfo ?? {};
  // Without a stated mode, this finds the problems that --synchronous=off would not avoid.
  const stated = plan(synchronousMode ?? "off");
  rejectBlockers(stated.advice);
  if (synchronousMode !== undefined) return { ...stated, systemIdentifier };
  const mode = defaultSynchronousMode(servers);
  const { sections, advice } = plan(mode);
  rejectBlockers(advice.map((each) => ({ ...each, fix: `${each.fix} ${ASYNCHRONOUS_HINT}` })));
  return { sections, advice: [defaultModeNote(mode), ...advice], systemIdentifier };
}

const defaultModeNote = (mode: string): Advice => ({
  impact: "note",
  message: `replication: pgpool will set synchronous_standby_names, and commits will wait for standbys (synchronous_mode = ${mode})`,
  fix: ASYNCHRONOUS_HINT,
});

function rejectBlockers(advice: readonly Advice[]): void {
  const blocker = advice.find(({ impact }) => impact === "failover");
  if (blocker === undefined) return;
  const hint =
    blocker.fix === SUPERUSER_HINT
      ? "Use a superuser in the URL, or add -c recovery_user=NAME and set PGPOOL_PARAMS_RECOVERY_PASSWORD."
      : blocker.fix;
  throw new ConfigError(blocker.message, { hint });
}

export const PCP_USER = "admin";

/** The server's and the client's file for one account with a random password. */
export function pcpFiles(user: string): Record<string, string> {
  const password = randomBytes(24).toString("hex");
  return {
    "pcp.conf": `${user}:${createHash("md5").update(password).digest("hex")}\n`,
    pcppass: `*:*:${user}:${password}\n`,
  };
}
