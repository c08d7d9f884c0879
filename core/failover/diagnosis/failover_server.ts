/** The input of failover_coverage.ts. */

import type { PrimaryInfo, StandbyReport } from "../promotion/promotion_input.ts";
import type { SwitchoverServer } from "../promotion/switchover.ts";

/** One server, queried as the user that promotes. */
export type FailoverServer = Omit<StandbyReport, "streaming"> & {
  /** Undefined for a standby. */
  readonly primaryInfo: (PrimaryInfo & { readonly lsn: bigint }) | undefined;
  /** `synchronous_standby_names`, which takes effect on a standby when it is promoted. */
  readonly syncNames: string;
  /** Whether `synchronous_mode` has set `syncNames`. */
  readonly isSyncManaged?: boolean;
  /** Undefined if the user or the version does not allow a switchover. */
  readonly switchover: SwitchoverServer | undefined;
  /** Why ALTER SYSTEM cannot change its `synchronous_standby_names`. */
  readonly syncBlocker?: string | undefined;
  /** Whether it has the settings that pg_rewind requires. */
  readonly canRewind: boolean;
  /** pg_hba.conf is known to have no replication entry for the connection type that pgpool uses. */
  readonly rejectsReplication?: boolean;
};
