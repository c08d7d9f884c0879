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
    "query_cache/query_cache",
    "failover/failover_commands",
    "failover/recovery",
    "operations/from_url",
    "operations/pcp",
    "pooling/auto_prepare",
    "pooling/pooling",
    "pooling/transaction_settings",
    "protocol/pipelines",
    "native/native",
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
 * Files that depend on a download or on the timing of another program, as globs with the reason.
 * Any other intermittent failure is a bug in pgpool or in the test. A test that times out is never
 * retried, even if its file is listed.
 */
export const retryable: Readonly<Record<string, string>> = {
  "cluster/operations/container*": "depends on the timing of the container engine",
  "cluster/operations/dashboard": "depends on the timing of Chromium",
  "cluster/protocol/{newest,oldest}_server": "downloads PostgreSQL",
  "cluster/watchdog/{etcd_secure,etcd_votes,netns_etcd}": "a slow etcd election expires the lease",
  "interop/{auth,config,password,pcp,pgpool_setup,status_file,watchdog_mixed,wd_cli}":
    "depends on the timing of Pgpool-II",
  "interop/{packages,regress}": "downloads packages",
};

export const matchesGlob = (glob: string, file: string): boolean =>
  new Bun.Glob(`tests/${glob}.test.ts`).match(file);

export const isRetryable = (file: string): boolean =>
  Object.keys(retryable).some((glob) => matchesGlob(glob, file));
