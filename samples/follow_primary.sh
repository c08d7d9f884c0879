#!/bin/sh
# follow_primary_command for servers with streaming replication, one per host.
#
#   follow_primary_command = '/etc/pgpool/follow_primary.sh %d %h %p %D %m %H %M %P %r %R'
#
# Runs after a failover for each node that must follow the new primary. A running standby is
# rewound if necessary, repointed, and attached once it streams. Otherwise online recovery rebuilds it.
# A stopped node, such as the old primary, is skipped: find the cause of the failure, then run
# pcp_recovery_node.
# samples/README.md lists the prerequisites. Override settings in scripts.conf in this directory.
set -u

id=$1 host=$2 port=$3 data=$4 primary_id=$5 primary_host=$6 primary_port=$9
slot="pgpool_node$id"

# Packaged installations have the version in both the data and the binary directory.
case $data in
  /var/lib/postgresql/*/*) version=${data#/var/lib/postgresql/} bin=/usr/lib/postgresql/${version%%/*}/bin ;;
  /var/lib/pgsql/[0-9]*/*) version=${data#/var/lib/pgsql/} bin=/usr/pgsql-${version%%/*}/bin ;;
  *) bin=/usr/bin ;;
esac
# shellcheck source=/dev/null
conf=$(dirname "$0")/scripts.conf && [ -r "$conf" ] && . "$conf"
: "${PG_BIN:=$bin}"                         # on every host
: "${PG_OS_USER:=postgres}"                 # operating system user of PostgreSQL
: "${PG_ETC:=/etc/postgresql/${data#/var/lib/postgresql/}}" # used if the data directory has no postgresql.conf
: "${PG_SERVICE:=}"                         # systemd unit, if systemd starts PostgreSQL
: "${PG_SUPERUSER:=postgres}"               # passwords are in ~/.pgpass, here and on every host
: "${REPL_USER:=repl}"
: "${PCP_BIN:=/opt/pgpool/bin}"             # where pcp_attach_node is, on this host
: "${PCP_HOST:=localhost}"
: "${PCP_PORT:=9898}"
: "${PCP_USER:=pgpool}"                     # its password is in ~/.pcppass
: "${STREAM_TIMEOUT:=30}"                   # seconds that a standby may neither stream nor replay
: "${SSH:=ssh -T -o BatchMode=yes -o ConnectTimeout=10}"
PATH=$PCP_BIN:$PATH:$PG_BIN

log() { echo "$(date '+%F %T') follow_primary.sh: $*"; }
# Quotes one argument for the remote shell.
quote() { printf "'%s'" "$(printf '%s' "$1" | sed "s/'/'\\\\''/g")"; }
# SSH includes options, so word splitting is intended.
# shellcheck disable=SC2086
on_node() { $SSH "$PG_OS_USER@$host" "$1"; }
query() { psql -h "$1" -p "$2" -U "$PG_SUPERUSER" -d postgres -w -XqAt -c "$3"; }

# A server that has diverged starts and accepts connections, but never streams the new timeline.
# Exits if the server cannot be judged, since a rebuild would destroy its data.
await_streaming() {
  timeline=$(query "$primary_host" "$primary_port" \
    "SELECT substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)") || exit 1
  idle=0 previous=
  while [ "$idle" -lt "$STREAM_TIMEOUT" ]; do
    state=$(query "$host" "$port" "SELECT CASE
      WHEN EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming'
        AND received_tli = x'$timeline'::int AND latest_end_lsn IS NOT NULL) THEN 'streaming'
      WHEN EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'RecoveryApplyDelay') THEN 'delayed'
      ELSE pg_last_wal_replay_lsn()::text END") || state=unreachable
    [ "$state" != streaming ] || return 0
    if [ "$state" = "$previous" ]; then idle=$((idle + 1)); else idle=0; fi
    previous=$state
    sleep 1
  done
  case $state in
    delayed | unreachable)
      log "node $id is $state, and stays detached: attach it once it streams"
      exit 1
      ;;
  esac
  return 1
}

pg_ctl="$(quote "$PG_BIN/pg_ctl") -D"
stop="$pg_ctl $(quote "$data") -w -m fast stop"
start="options=
  [ -e $(quote "$data/postgresql.conf") ] || options=$(quote "-c config_file=$PG_ETC/postgresql.conf")
  $pg_ctl $(quote "$data") -w -l $(quote "$data/startup.log") -o \"\$options\" start < /dev/null"
[ -z "$PG_SERVICE" ] || start="sudo -n systemctl start $PG_SERVICE"

if ! on_node "$pg_ctl $(quote "$data") status" > /dev/null; then
  log "node $id on $host is not running; recover it with pcp_recovery_node -n $id"
  exit 0
fi
log "node $id on $host will follow node $primary_id on $primary_host"

query "$primary_host" "$primary_port" "
  SELECT pg_create_physical_replication_slot('$slot')
  WHERE NOT EXISTS (SELECT 1 FROM pg_replication_slots WHERE slot_name = '$slot')" > /dev/null || {
  log "could not create a replication slot on $primary_host"
  exit 1
}

rewind="$(quote "$PG_BIN/pg_rewind") -D $(quote "$data") --source-server=$(
  quote "host=$primary_host port=$primary_port user=$PG_SUPERUSER dbname=postgres"
)"
settings="port = $port
primary_conninfo = 'host=$primary_host port=$primary_port user=$REPL_USER application_name=server$id'
primary_slot_name = '$slot'
recovery_target_timeline = 'latest'"

# postgresql.auto.conf is always in the data directory, and overrides postgresql.conf.
if on_node "set -e
  $stop
  $rewind
  cd $(quote "$data")
  sed -i -E '/^(port|primary_conninfo|primary_slot_name|recovery_target_timeline) /d' postgresql.auto.conf
  printf '%s\n' $(quote "$settings") >> postgresql.auto.conf
  touch standby.signal
  $start" && await_streaming; then
  command=pcp_attach_node
else
  log "node $id could not be rewound, did not start or does not stream: rebuilding it"
  on_node "$stop" > /dev/null 2>&1
  command=pcp_recovery_node
fi
# The pcp_* programs exit with 0 even when rejected, so check the output.
answer=$("$command" -w -h "$PCP_HOST" -p "$PCP_PORT" -U "$PCP_USER" -n "$id" 2>&1)
case $answer in
  *"Command Successful"*) log "$command -n $id is done" ;;
  *)
    log "$command -n $id failed: $answer"
    exit 1
    ;;
esac
