#!/bin/sh
# wd_escalation_command: runs on the new leader before it acquires the virtual IP. A crashed or
# partitioned pgpool may have left the address configured, so remove it from every other
# reachable host.
# Override settings in scripts.conf in this directory.
set -u

# shellcheck source=/dev/null
conf=$(dirname "$0")/scripts.conf && [ -r "$conf" ] && . "$conf"
: "${PGPOOL_HOSTS:=server1 server2 server3}" # all pgpool hosts, as printed by `hostname`
: "${PGPOOL_OS_USER:=postgres}"              # must be allowed to run `ip` with sudo
: "${VIP:=192.168.100.50}"                   # delegate_ip
: "${VIP_PREFIX:=24}"
: "${VIP_DEVICE:=eth0}"
: "${SSH:=ssh -T -o BatchMode=yes -o ConnectTimeout=3}"

log() { echo "$(date '+%F %T') escalation.sh: $*"; }

# SSH includes options, so word splitting is intended.
# shellcheck disable=SC2086,SC2029
take_from() {
  $SSH "$PGPOOL_OS_USER@$1" "/sbin/ip -o addr show dev $VIP_DEVICE to $VIP/32 | grep -q . &&
    sudo -n /sbin/ip addr del $VIP/$VIP_PREFIX dev $VIP_DEVICE" && log "removed $VIP from $1"
}

self=$(hostname)
for host in $PGPOOL_HOSTS; do
  [ "$host" = "$self" ] || take_from "$host" &
done
wait # in parallel, so unreachable hosts cost one ConnectTimeout in total
exit 0 # an unreachable host must not block the escalation
