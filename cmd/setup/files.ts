/**
 * File templates for a test installation. Scripts written for Pgpool-II's pgpool_setup search and
 * edit these files, so some lines must keep their format.
 */
import { md5Hash, pcpMd5 } from "../../core/auth/password.ts";
import { type ClusteringMode, replicates } from "../../core/base/state.ts";

/** Values of -m. */
export const setupModes: { readonly [letter: string]: ClusteringMode } = {
  s: "streaming_replication",
  r: "native_replication",
  i: "snapshot_isolation",
  l: "logical_replication",
  y: "slony",
  n: "raw",
};

export type SetupMode = ClusteringMode;

/** Computed before any file is created. Paths are absolute and need no quoting. */
export type SetupPlan = {
  readonly dir: string;
  readonly mode: SetupMode;
  /** The OS user who runs the servers; also the superuser, the pcp user and the passwords. */
  readonly user: string;
  readonly port: number;
  readonly pcpPort: number;
  readonly httpPort?: number | undefined;
  /** One for each node, in order. */
  readonly postgresPorts: readonly number[];
  readonly socketDirs: readonly string[];
  /** The directory of `pgpool` and its classic names. */
  readonly pgpoolBin: string;
  /** The directory of `pg_ctl`. */
  readonly postgresBin: string;
  readonly postgresMajor: number;
  readonly useSlots: boolean;
  readonly useRewind: boolean;
  readonly debug: boolean;
  readonly healthCheckTest: boolean;
  /** Use the failover and recovery scripts in samples/ instead of the short generated ones. */
  readonly useSamples: boolean;
};

/** Whether shells, pgpool.conf and postgresql.conf read the path without quotes. */
export const isShellSafePath = (path: string): boolean => /^[A-Za-z0-9_./+,@%=:~-]+$/.test(path);

export const dataDir = (plan: SetupPlan, node: number): string => `${plan.dir}/data${node}`;
export const configFile = (plan: SetupPlan): string => `${plan.dir}/etc/pgpool.conf`;
export const pidFile = (plan: SetupPlan): string => `${plan.dir}/run/pgpool.pid`;

const nodesOf = (plan: SetupPlan): readonly number[] => [...plan.postgresPorts.keys()];
const lines = (...all: readonly string[]): string => all.map((line) => `${line}\n`).join("");

/** Appended to the sample, whose settings these lines override. */
export function pgpoolSettings(plan: SetupPlan): string {
  const { dir, user, socketDirs } = plan;
  const sockets = socketDirs.join(",");
  const streaming = plan.mode === "streaming_replication";
  return lines(
    "",
    "# This test installation.",
    `backend_clustering_mode = ${plan.mode}`,
    "listen_addresses = '*'",
    `port = ${plan.port}`,
    `pcp_port = ${plan.pcpPort}`,
    ...(plan.httpPort === undefined ? [] : [`http_port = ${plan.httpPort}`]),
    `unix_socket_directories = '${sockets}'`,
    `pcp_socket_dir = '${sockets}'`,
    `pid_file_name = '${pidFile(plan)}'`,
    `work_dir = '${dir}/log'`,
    `memqcache_oiddir = '${dir}/log/pgpool/oiddir'`,
    "logging_collector = off",
    "log_line_prefix = '%m: %a pid %p: '",
    "log_per_node_statement = on",
    "track_statements = on",
    `sr_check_user = '${user}'`,
    `sr_check_password = '${user}'`,
    `recovery_user = '${user}'`,
    `recovery_password = '${user}'`,
    "recovery_database = 'template1'",
    `recovery_1st_stage_command = '${firstStageName(plan)}'`,
    ...(replicates(plan) ? [`recovery_2nd_stage_command = '${secondStageName(plan)}'`] : []),
    ...(plan.healthCheckTest ? ["health_check_test = on"] : []),
    ...(streaming
      ? [
          "read_consistency = global",
          "allow_sql_comments = on",
          `failover_command = '${dir}/etc/failover.sh %d %h %p %D %m %H %M %P %r %R %N %S'`,
          `follow_primary_command = '${dir}/etc/follow_primary.sh %d %h %p %D %m %H %M %P %r %R'`,
        ]
      : []),
    ...nodesOf(plan).flatMap((node) => backendSettings(plan, node)),
  );
}

export function firstStageName(plan: SetupPlan): string {
  if (!plan.useSamples) return "basebackup.sh";
  return replicates(plan) ? "replication_mode_recovery_1st_stage" : "recovery_1st_stage";
}

export const secondStageName = (plan: SetupPlan): string =>
  plan.useSamples ? "replication_mode_recovery_2nd_stage" : "pgpool_recovery_pitr";

function backendSettings(plan: SetupPlan, node: number): readonly string[] {
  const streaming = plan.mode === "streaming_replication";
  const primary = plan.mode === "logical_replication" && node === 0;
  return [
    `backend_hostname${node} = 'localhost'`,
    `backend_port${node} = ${plan.postgresPorts[node]}`,
    `backend_weight${node} = 1`,
    `backend_data_directory${node} = '${dataDir(plan, node)}'`,
    ...(streaming ? [`backend_application_name${node} = 'server${node}'`] : []),
    ...(primary ? [`backend_flag${node} = ALWAYS_PRIMARY`] : []),
    `health_check_period${node} = 10`,
    `health_check_timeout${node} = 20`,
    `health_check_user${node} = '${plan.user}'`,
    `health_check_password${node} = '${plan.user}'`,
    `health_check_database${node} = 'postgres'`,
    `health_check_max_retries${node} = 3`,
    `health_check_retry_delay${node} = 1`,
    `connect_timeout${node} = 1000`,
  ];
}

/** Replaces the rules of the sample, so that the two test users need a password. */
export function poolHba(sample: string): string {
  const commentedOut = sample.replace(/^((?:local|host)\s+all\s+all\b.*\btrust\s*)$/gm, "#$1");
  const rules = [
    ["local", "all", "scram_user", "", "scram-sha-256"],
    ["local", "all", "md5_user", "", "md5"],
    ["local", "all", "all", "", "trust"],
    ...["0.0.0.0/0", "::/0"].flatMap((cidr) => [
      ["host", "all", "scram_user", cidr, "scram-sha-256"],
      ["host", "all", "md5_user", cidr, "md5"],
    ]),
    ["host", "all", "all", "127.0.0.1/32", "trust"],
    ["host", "all", "all", "::1/128", "trust"],
  ];
  const widths = [8, 8, 16, 16, 0];
  const texts = rules.map((rule) =>
    rule
      .map((word, at) => word.padEnd(widths[at] ?? 0))
      .join("")
      .trimEnd(),
  );
  return `${commentedOut.trimEnd()}\n${lines("", "# This test installation.", ...texts)}`;
}

export const pcpConf = (plan: SetupPlan): string =>
  lines(`${plan.user}:${pcpMd5(new TextEncoder().encode(plan.user))}`);

export const poolPasswd = (plan: SetupPlan): string =>
  lines(`${plan.user}:md5${md5Hash(new TextEncoder().encode(plan.user), plan.user)}`);

export const pcpPass = (plan: SetupPlan): string =>
  lines(`localhost:${plan.pcpPort}:${plan.user}:${plan.user}`);

/** A file in each data directory, which postgresql.conf includes. */
export const postgresSettingsName = "pgpool_setup.conf";

export function postgresSettings(plan: SetupPlan, node: number): string {
  return lines(
    `port = ${plan.postgresPorts[node]}`,
    "listen_addresses = '*'",
    `unix_socket_directories = '${plan.socketDirs.join(",")}'`,
    `wal_level = ${plan.mode === "logical_replication" ? "logical" : "replica"}`,
    "hot_standby = on",
    "hot_standby_feedback = on",
    "max_wal_senders = 20",
    "max_replication_slots = 20",
    // Without a slot, a checkpoint would remove WAL that a stopped standby still needs.
    plan.postgresMajor >= 13 ? "wal_keep_size = 1GB" : "wal_keep_segments = 64",
    "max_prepared_transactions = 10",
    "archive_mode = on",
    // PostgreSQL runs this in the data directory, so that a copy of a node archives under its own name.
    `archive_command = 'cp %p ${plan.dir}/archivedir/$(basename "$PWD")/%f </dev/null'`,
    ...(plan.mode === "snapshot_isolation"
      ? ["default_transaction_isolation = 'repeatable read'"]
      : []),
    `${plan.useRewind ? "" : "#"}wal_log_hints = on`,
    "fsync = off # a test installation need not outlive the machine",
    "dynamic_shared_memory_type = mmap # a killed server would leave its segments in /dev/shm",
    "log_line_prefix = '%m [%p] %q%u@%d %a '",
  );
}

/** A file in the data directory of a standby, which postgresql.conf includes. It names the primary. */
export const standbySettingsName = "myrecovery.conf";

export function standbySettings(plan: SetupPlan, node: number, primary = 0): string {
  const source = `host=localhost port=${plan.postgresPorts[primary]} user=${plan.user}`;
  return lines(
    `primary_conninfo = '${source} application_name=server${node}'`,
    "recovery_target_timeline = 'latest'",
    `${plan.useSlots ? "" : "#"}primary_slot_name = 'server${node}'`,
  );
}

/** The first lines of each script. Called by root, it runs as the user of the servers instead. */
function scriptHead(plan: SetupPlan, purpose: string): string {
  const reexec = `exec su -s /bin/sh -c 'exec sh "$0" "$@"' -- ${plan.user} "$0" "$@"`;
  return lines(
    "#! /bin/sh",
    `# ${purpose}`,
    `if [ "$(id -u)" = 0 ]; then ${reexec}; fi`,
    "unset PGDATA PGHOST PGPORT PGDATABASE PGUSER",
    `cd ${plan.dir} || exit 1`,
  );
}

/**
 * Starts all servers and waits until pgpool responds. Test scripts remove the pgpool command or its
 * -D, so it needs a separate line. Servers inherit no descriptors, since the caller may read the
 * output until EOF.
 */
export function startAll(plan: SetupPlan): string {
  const { dir, pgpoolBin, postgresBin, debug } = plan;
  const clusters = nodesOf(plan).map((node) => {
    const ctl = `${postgresBin}/pg_ctl -D ${dataDir(plan, node)}`;
    const start = `${ctl} -w -l ${dir}/log/data${node}.log start`;
    return `${ctl} status >/dev/null || ${start} >/dev/null || echo "data${node} did not start: see ${dir}/log/data${node}.log" >&2`;
  });
  const files = `-f ${configFile(plan)} -F ${dir}/etc/pcp.conf -a ${dir}/etc/pool_hba.conf`;
  const options = debug ? "-D -n -d" : "-D -n";
  return `${scriptHead(plan, "Starts the PostgreSQL clusters, then pgpool.")}${lines(
    ...clusters,
    `${pgpoolBin}/pgpool ${options} ${files} 2>&1 | cat > ${dir}/log/pgpool.log 2>&1 &`,
    `${pgpoolBin}/pgpool setup --wait-ready ${plan.port} --while $!`,
  )}`;
}

export function shutdownAll(plan: SetupPlan): string {
  const stops = nodesOf(plan)
    .toReversed()
    .map((node) => `${plan.postgresBin}/pg_ctl -D ${dataDir(plan, node)}`)
    .map((ctl) => `! ${ctl} status >/dev/null || ${ctl} -m f stop >/dev/null`);
  const waitForExit = `while [ -f ${pidFile(plan)} ]; do sleep 1; done`;
  return `${scriptHead(plan, "Stops pgpool, then the PostgreSQL clusters.")}${lines(
    `${plan.pgpoolBin}/pgpool -f ${configFile(plan)} -m f stop && ${waitForExit}`,
    ...stops,
  )}`;
}

export const pgpoolReload = (plan: SetupPlan): string =>
  `${scriptHead(plan, "Makes pgpool read its configuration again.")}${lines(
    `${plan.pgpoolBin}/pgpool -f ${configFile(plan)} reload`,
  )}`;

export const bashrcPorts = (plan: SetupPlan): string =>
  lines(
    `export PGPOOL_PORT=${plan.port}`,
    `export PCP_PORT=${plan.pcpPort}`,
    `export PCPPASSFILE=${plan.dir}/pcppass`,
  );

export const readmePort = (plan: SetupPlan): string =>
  lines(
    ...plan.postgresPorts.map((port, node) => `#${node + 1} port is ${port}`),
    `pgpool port is ${plan.port}`,
    `pcp port is ${plan.pcpPort}`,
  );

/** failover_command: promotes the new main node when it was the primary that failed. */
export const failoverScript = (plan: SetupPlan): string =>
  `${scriptHead(plan, "Run by pgpool when a node has failed: %d %h %p %D %m %H %M %P %r %R %N %S")}${lines(
    "failed=$1 new_main=$5 old_primary=$8",
    "shift 9",
    "new_main_dir=$1",
    `exec >> ${plan.dir}/log/failover.log 2>&1`,
    'echo "$(date): node $failed failed, new main node is $new_main, primary was $old_primary"',
    '[ "$failed" = "$old_primary" ] && [ "$new_main" -ge 0 ] || exit 0',
    `${plan.postgresBin}/pg_ctl -D "$new_main_dir" promote`,
  )}`;

/** follow_primary_command: points a running server to the new primary, and attaches it once it streams. */
export const followPrimaryScript = (plan: SetupPlan): string =>
  `${scriptHead(plan, "Run by pgpool for each standby after a failover: %d %h %p %D %m %H %M %P %r %R")}${lines(
    "node=$1 port=$3 data=$4 new_host=$6 new_port=$9",
    `exec >> ${plan.dir}/log/failover.log 2>&1`,
    'echo "$(date): node $node shall follow the primary on port $new_port"',
    `pcp() { PCPPASSFILE=${plan.dir}/pcppass "${plan.pgpoolBin}/$1" -w -h localhost -U ${plan.user} -p ${plan.pcpPort} -n "$node"; }`,
    `${plan.postgresBin}/pg_ctl -D "$data" status || exit 0`,
    `${plan.postgresBin}/pg_ctl -D "$data" -w -m f stop || exit 1`,
    ...(plan.useRewind
      ? [
          `${plan.postgresBin}/pg_rewind -D "$data" --source-server="host=$new_host port=$new_port user=${plan.user} dbname=postgres" || { pcp pcp_recovery_node; exit; }`,
        ]
      : []),
    ...(plan.useRewind ? [setPort("$data")] : []),
    ...setPrimary(plan, "$data", "host=$new_host port=$new_port"),
    ...(plan.useSlots
      ? [
          `${plan.postgresBin}/pg_receivewal -h "$new_host" -p "$new_port" -U ${plan.user} --create-slot --if-not-exists -S "server$node"`,
        ]
      : []),
    'touch "$data/standby.signal"',
    `${plan.postgresBin}/pg_ctl -D "$data" -w -l ${plan.dir}/log/data$node.log start || { pcp pcp_recovery_node; exit; }`,
    ...attachOrRebuild(plan),
  )}`;

/** A server that has diverged starts and accepts connections, but never streams the new timeline. */
const attachOrRebuild = ({ postgresBin, user }: SetupPlan): readonly string[] => [
  `query() { ${postgresBin}/psql -XAtw -h localhost -p "$1" -U ${user} -d postgres -c "$2"; }`,
  'timeline=$(query "$new_port" "SELECT substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)") || exit 1',
  `fork=$(query "$new_port" "SELECT pg_read_file('pg_wal/$timeline.history', 0, 1000000, true)" | awk 'NF { lsn = $2 } END { print lsn }')`,
  "for _ in $(seq 150); do",
  '  case $(query "$port" "SELECT CASE',
  `      WHEN received_tli = x'$timeline'::int AND status = 'streaming' AND latest_end_lsn IS NOT NULL THEN 'streaming'`,
  `      WHEN received_tli < x'$timeline'::int AND pg_last_wal_replay_lsn() > NULLIF('$fork', '')::pg_lsn THEN 'diverged'`,
  '    END FROM pg_stat_wal_receiver") in',
  "    streaming) pcp pcp_attach_node; exit ;;",
  "    diverged) break ;;",
  "  esac",
  "  sleep 0.1",
  "done",
  'echo "$(date): node $node does not stream from the new primary: rebuilding it"',
  "pcp pcp_recovery_node",
];

/** Sets the port in a copy of another server, or in a server after pg_rewind. */
const setPort = (data: string): string =>
  `sed -i "s/^port = .*/port = $port/" "${data}/${postgresSettingsName}"`;

/** Names the primary of a standby. Settings by ALTER SYSTEM are removed, as they would override it. */
const setPrimary = (plan: SetupPlan, data: string, source: string): readonly string[] => [
  `sed -i '/^primary_conninfo /d; /^primary_slot_name /d' "${data}/postgresql.auto.conf"`,
  `cat > "${data}/${standbySettingsName}" <<EOF`,
  `primary_conninfo = '${source} user=${plan.user} application_name=server$node'`,
  "recovery_target_timeline = 'latest'",
  ...(plan.useSlots ? ["primary_slot_name = 'server$node'"] : []),
  "EOF",
];

/**
 * The first stage of online recovery. Installed in each data directory, and run on the primary or
 * main node.
 */
export const baseBackupScript = (plan: SetupPlan): string =>
  replicates(plan) ? copyForReplay(plan) : copyAsStandby(plan);

/**
 * Stops the old server and removes its data directory. If it is a zombie, skips the wait and
 * removes its socket lock file, which would block a new server on that port.
 */
const removeOld = ({ postgresBin, socketDirs }: SetupPlan): readonly string[] => [
  'pid=$(head -n 1 "$dest/postmaster.pid" 2> /dev/null)',
  'runs() { [ -n "$pid" ] && ! grep -qs "^State:.*Z" "/proc/$pid/status" && kill -0 "$pid" 2> /dev/null; }',
  `! runs || ${postgresBin}/pg_ctl -D "$dest" -m immediate stop || exit 1`,
  ...socketDirs
    .map((dir) => `${dir}/.s.PGSQL.$port.lock`)
    .map(
      (lock) =>
        `[ -z "$pid" ] || [ "$(head -n 1 "${lock}" 2> /dev/null)" != "$pid" ] || rm -f "${lock}"`,
    ),
  'rm -rf "$dest"',
];

const copyAsStandby = (plan: SetupPlan): string =>
  `${scriptHead(plan, "MAIN_DIR HOST RECOVERY_DIR MAIN_PORT NODE RECOVERY_PORT: copies the primary into RECOVERY_DIR.")}${lines(
    "dest=$3 main_port=$4 node=$5 port=$6",
    `exec >> ${plan.dir}/log/recovery.log 2>&1`,
    'echo "$(date): recovering node $node on port $port from port $main_port"',
    ...removeOld(plan),
    `${plan.postgresBin}/pg_basebackup -h localhost -p "$main_port" -U ${plan.user} -D "$dest" -X stream -c fast || exit 1`,
    setPort("$dest"),
    ...setPrimary(plan, "$dest", "host=localhost port=$main_port"),
    ...(plan.useSlots
      ? [
          `${plan.postgresBin}/pg_receivewal -h localhost -p "$main_port" -U ${plan.user} --create-slot --if-not-exists -S "server$node"`,
        ]
      : []),
    'touch "$dest/standby.signal"',
  )}`;

/**
 * Copies the main node in native replication. Until the second stage the copy replays the WAL that the main
 * node archives. The archive of the old server is emptied, because its WAL must never be replayed.
 */
const copyForReplay = (plan: SetupPlan): string =>
  `${scriptHead(plan, "MAIN_DIR HOST RECOVERY_DIR MAIN_PORT NODE RECOVERY_PORT: copies the main node into RECOVERY_DIR.")}${lines(
    "source=$1 dest=$3 main_port=$4 node=$5 port=$6",
    `exec >> ${plan.dir}/log/recovery.log 2>&1`,
    'echo "$(date): recovering node $node on port $port from port $main_port"',
    ...removeOld(plan),
    `rm -rf ${plan.dir}/archivedir/"$(basename "$dest")"/*`,
    `${plan.postgresBin}/pg_basebackup -h localhost -p "$main_port" -U ${plan.user} -D "$dest" -X stream -c fast || exit 1`,
    setPort("$dest"),
    `cat > "$dest/${standbySettingsName}" <<EOF`,
    `restore_command = 'cp ${plan.dir}/archivedir/$(basename "$source")/%f %p'`,
    "recovery_target_timeline = 'latest'",
    "EOF",
    'touch "$dest/recovery.signal"',
  )}`;

/** Starts the recovered server. Installed in each data directory, and run on the primary. */
export const remoteStartScript = (plan: SetupPlan): string =>
  `${scriptHead(plan, "HOST DATA_DIR: starts the recovered cluster.")}${lines(
    `${plan.postgresBin}/pg_ctl -D "$2" -w -l "${plan.dir}/log/$(basename "$2").log" start >/dev/null 2>&1 </dev/null`,
  )}`;

/** The settings of the sample scripts, for servers that are all on this machine. */
export const scriptSettings = (plan: SetupPlan): string =>
  lines(
    `PG_BIN=${plan.postgresBin}`,
    `PG_OS_USER=${plan.user}`,
    `PG_SUPERUSER=${plan.user}`,
    `REPL_USER=${plan.user}`,
    `PCP_BIN=${plan.pgpoolBin}`,
    `PCP_PORT=${plan.pcpPort}`,
    `PCP_USER=${plan.user}`,
    `export PCPPASSFILE=${plan.dir}/pcppass`,
    // $0 is in the source server's data directory, and $3 is the recovered server's.
    `ARCHIVE_DIR=${plan.dir}/archivedir/$(basename "$(dirname "$0")")`,
    `RECOVERED_ARCHIVE_DIR=${plan.dir}/archivedir/$(basename "\${3:-}")`,
    `SSH=${plan.dir}/etc/ssh_here`,
  );

/** Replaces ssh in the sample scripts: runs the command, which is the last argument, on this machine. */
export const localSshScript = (): string =>
  lines(
    "#! /bin/sh",
    "# Called as ssh is, with a host and a command; every host of this installation is this one.",
    'while [ "$#" -gt 1 ]; do shift; done',
    'exec sh -c "$1"',
  );
