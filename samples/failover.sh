#!/bin/sh
# failover_command for servers with streaming replication, one per host.
#
#   failover_command = '/etc/pgpool/failover.sh %d %h %p %D %m %H %M %P %r %R %N %S'
#
# When the primary has failed, the new main node is promoted, and the commits that it has not received
# are lost. failover_method = promote with synchronous_mode = on loses none.
# When a standby has failed, its replication slot is dropped, so that WAL does not fill the primary's disk.
# samples/README.md lists the prerequisites. Override settings in scripts.conf in this directory.
set -u

failed_id=$1 failed_host=$2 new_main_id=$5 new_main_host=$6 old_primary_id=$8
data=${10} old_primary_host=${11} old_primary_port=${12}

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
: "${PG_SUPERUSER:=postgres}"               # its password is in ~/.pgpass
: "${SSH:=ssh -T -o BatchMode=yes -o ConnectTimeout=10}"
PATH=$PATH:$PG_BIN

log() { echo "$(date '+%F %T') failover.sh: $*"; }
# Quotes one argument for the remote shell.
quote() { printf "'%s'" "$(printf '%s' "$1" | sed "s/'/'\\\\''/g")"; }

log "node $failed_id on $failed_host is lost, the main node is $new_main_id, the primary was $old_primary_id"

if [ "$new_main_id" -lt 0 ]; then
  log "no node is left"
  exit 0
fi

if [ "$failed_id" != "$old_primary_id" ]; then
  slot="pgpool_node$failed_id"
  log "dropping replication slot $slot on $old_primary_host"
  # Keep an active slot: its standby is up, but unreachable from pgpool.
  psql -h "$old_primary_host" -p "$old_primary_port" -U "$PG_SUPERUSER" -d postgres -w -qAt \
    -c "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
        WHERE slot_name = '$slot' AND NOT active" ||
    log "the slot could not be dropped: drop it manually on $old_primary_host"
  exit 0
fi

log "promoting node $new_main_id on $new_main_host"
# SSH includes options, so word splitting is intended.
# shellcheck disable=SC2086
if $SSH "$PG_OS_USER@$new_main_host" \
  "$(quote "$PG_BIN/pg_ctl") -D $(quote "$data") -w promote"; then
  log "node $new_main_id is the primary"
else
  log "node $new_main_id could not be promoted"
  exit 1
fi
