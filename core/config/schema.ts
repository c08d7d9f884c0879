/** The Config type: one property per parameter, plus per-node lists for indexed parameters. */

import type { NodeId } from "../base/state.ts";
import type { ParamValue, ScalarName } from "./parameters/params.ts";
import type { PoolMode } from "./pool_modes.ts";
import type { Pools } from "./pools/pools_file.ts";
import type { ServerTlsOptions } from "./server_tls.ts";

/** `backend_flagN`. */
export type BackendFlag = {
  readonly allowToFailover: boolean;
  readonly alwaysPrimary: boolean;
};

/** One backend. Its index in `Config.backends` is its node id, so unused ids are in the list too. */
export type BackendConfig = {
  readonly id: NodeId;
  /** The host name, address or socket directory, which begins with `/`. It is never empty. */
  readonly hostname: string;
  /** 0 for an unused id. */
  readonly port: number;
  /** The value in the file; see `weightFraction`. */
  readonly weight: number;
  /** `weight` divided by the sum of all weights; 0 when that sum is 0. */
  readonly weightFraction: number;
  readonly data_directory: string;
  readonly flag: BackendFlag;
  readonly application_name: string;
  /** 0 excludes it from automatic promotion. */
  readonly failover_priority: number;
  /**
   * Seconds; 0 turns the check off. This and the following parameters may be set for one node or for all.
   */
  readonly health_check_period: number;
  /** Seconds. */
  readonly health_check_timeout: number;
  readonly health_check_user: string;
  readonly health_check_password: string;
  readonly health_check_database: string;
  readonly health_check_max_retries: number;
  /** Seconds. */
  readonly health_check_retry_delay: number;
  /** Milliseconds. */
  readonly connect_timeout: number;
  readonly tls: ServerTlsOptions;
};

/** Whether the node id is in use. */
export const isUsed = (backend: BackendConfig): boolean => backend.port !== 0;

/** One node of the watchdog cluster. Its index is its pgpool node id. */
export type WatchdogNodeConfig = {
  readonly id: number;
  /** Empty only for the local node, and then it means the name of this host. */
  readonly hostname: string;
  /** 0 for an unused id. */
  readonly wd_port: number;
  readonly pgpool_port: number;
};

/** The address where a node receives heartbeats, and the network devices for them. */
export type HeartbeatConfig = {
  readonly id: number;
  /** Several addresses are separated by `;`. */
  readonly hostname: string;
  readonly port: number;
  readonly device: string;
};

/** An item of a `*_redirect_preference_list`. */
export type Redirect = {
  /** Case-insensitive and anchored. */
  readonly pattern: RegExp;
  readonly node: "primary" | "standby" | NodeId;
  /** The fraction of sessions that use this node. */
  readonly ratio: number;
};

export type PgbouncerMode = {
  /** Replaces pool_passwd. */
  readonly authFile: string | undefined;
  /** The settings under PgBouncer's names, for SHOW CONFIG. */
  readonly settings: ReadonlyMap<
    string,
    { readonly value: string; readonly initial: string; readonly isChangeable: boolean }
  >;
};

type Scalars = { readonly [N in ScalarName]: ParamValue<N> };

/**
 * Immutable; a reload or PGPOOL SET creates a new one. Numbers are in the parameter's base unit
 * (see params_*.ts): seconds unless declared as ms or min, bytes unless declared as kB.
 */
export type Config = Scalars & {
  /** By node id, up to the highest one in use. */
  readonly backends: readonly BackendConfig[];
  /** The node ids with their own TLS settings, including those that `cluster_source` has yet to assign. */
  readonly nodeTls: readonly Pick<BackendConfig, "id" | "tls">[];
  readonly watchdogNodes: readonly WatchdogNodeConfig[];
  readonly heartbeats: readonly HeartbeatConfig[];
  /** The index of this pgpool in `watchdogNodes`; undefined without a watchdog. */
  readonly pgpoolNodeId: number | undefined;
  readonly redirects: {
    readonly user: readonly Redirect[];
    readonly database: readonly Redirect[];
    readonly appName: readonly Redirect[];
  };
  /** The entries of `pools_file`, if it is set. They contain passwords. */
  readonly pools: Pools | undefined;
  /** Set if the configuration file is a pgbouncer.ini. */
  readonly pgbouncer: PgbouncerMode | undefined;
  /** Per-user and per-database overrides of `pool_mode`. */
  readonly poolModes: {
    readonly user: ReadonlyMap<string, PoolMode>;
    readonly database: ReadonlyMap<string, PoolMode>;
  };
  /** The original text of each list parameter, which SHOW prints. */
  readonly listsAsWritten: { readonly [name: string]: string };
};
