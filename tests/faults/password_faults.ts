/** The password of the role that replicates, and that pgpool uses, changes before another fault. */
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { pause, superuser } from "../cluster/harness/harness.ts";
import { type Fault, type FaultContext, killPrimary, restart, switchOver } from "./actions.ts";
import { setPassword } from "./cluster.ts";

export const passwordFaults = {
  "change-password-kill-primary": {
    failsPrimary: true,
    inject: (context) => changePassword(context).then(() => killPrimary(context)),
  },
  "change-password-switchover": {
    inject: (context) => changePassword(context).then(() => switchOver(context)),
  },
  "change-password-restart-standby": {
    inject: (context) => changePassword(context).then(() => restart(context.standby, context.rng)),
  },
} as const satisfies Record<string, Fault>;

/** The operator forgets `primary_conninfo`, which goes unnoticed while the standbys stay connected. */
async function changePassword({ cluster, workload, primary, rng }: FaultContext): Promise<void> {
  cluster.password = `secret${rng(2 ** 31)}`;
  await setPassword(primary, cluster.password);
  for (const pgpool of cluster.pgpools) {
    const path = join(pgpool.dir, "pool_passwd");
    const entry = new RegExp(`^${superuser}:.*`, "m");
    const changed = `${superuser}:TEXT${cluster.password}`;
    writeFileSync(path, readFileSync(path, "utf8").replace(entry, changed));
    pgpool.signal("SIGHUP");
  }
  await pause(1000 + rng(4000));
  await workload.untilAllSucceed();
}
