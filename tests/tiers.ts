/** Assigns test files to tiers, and lists those that may be retried. */

const cluster = (...names: string[]) => names.map((name) => `tests/cluster/${name}.test.ts`);

/**
 * The real-server files of `npm test`, one per feature. They must run as any user, with only
 * PostgreSQL, its client programs and openssl.
 */
export const quickFiles: readonly string[] = [
  ...cluster(
    "auth/login",
    "auth/tls",
    "cache/query_cache",
    "failover/failover_commands",
    "failover/recovery",
    "operations/from_url",
    "operations/pcp",
    "pooling/auto_prepare",
    "pooling/pooling",
    "pooling/transaction_settings",
    "protocol/pipelines",
    "replication/native",
    "routing/load_balance",
    "watchdog/watchdog",
  ),
  "tests/interop/psql.test.ts",
];

/** Repeated with Bun's sockets instead of epoll. */
export const bunSocketFiles = cluster("protocol/protocol", "protocol/faults_client");

/** Repeated with max_server_connections, which makes session mode use a shared pool. */
export const poolLimitFiles = cluster(
  "protocol/encodings",
  "protocol/pipelines",
  "protocol/prepared_fetch",
);

/** Repeated with four workers. Adding faults_client would double the time. */
export const workerFiles = cluster(
  "protocol/faults_backend",
  "protocol/faults_routing",
  "protocol/faults_service",
  "protocol/pipelines",
);

/**
 * Files that can fail on a loaded machine, as globs with the reason. Do not list a file that checks
 * for lost rows, stale reads or state leaked between clients: a single such failure is a bug.
 * A test that times out is never retried, even if its file is listed.
 */
export const retryable: Readonly<Record<string, string>> = {
  "cluster/auth/{auth_query,hba_*,login_delays,login_matrix,login_secrets,pam}":
    "login timeouts and cache expiry",
  "cluster/cache/relation_cache": "cache expiry",
  "cluster/failover/{dns_source,failover_environment,kubernetes,member_source,sample_scripts,stale_check}":
    "health check timeouts",
  "cluster/operations/{blocked_clients,daemon,log_reader,upgrade_watchdog,workers_servers}":
    "signals race with process startup and shutdown",
  "cluster/operations/{container*,dashboard,doctor,http,readme,setup}":
    "timeouts of external programs",
  "cluster/pooling/{deferred_begin,described_statements,migrated_parameters,migrated_statements,transaction_cancels,transaction_caps}":
    "cancel requests and pool timeouts race with queries",
  "cluster/protocol/{faults_*,protocol}": "injected faults and cancel requests race with queries",
  "cluster/protocol/{newest,oldest}_server": "downloads PostgreSQL",
  "cluster/routing/{idle_timeouts,internal_quer*,load_balance_delay,modes,rebalancing,replay_positions,routing_*,standby_*}":
    "a slow standby sends reads to the primary",
  "cluster/watchdog/{etcd_restart,etcd_secure,etcd_votes,netns_etcd}": "etcd lease expiry",
  "cluster/watchdog/watchdog_{external,quarantine,secure,setup,unverified_peers,votes}":
    "heartbeat and election timeouts",
  "interop/{auth,config,password,pcp,pgpool_setup,status_file,watchdog_mixed,wd_cli}":
    "depends on the timing of Pgpool-II",
  "interop/{packages,regress}": "downloads packages",
};

export const matchesGlob = (glob: string, file: string): boolean =>
  new Bun.Glob(`tests/${glob}.test.ts`).match(file);

export const isRetryable = (file: string): boolean =>
  Object.keys(retryable).some((glob) => matchesGlob(glob, file));
