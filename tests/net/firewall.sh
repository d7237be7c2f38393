#!/usr/bin/env bash
# Two of three nodes cannot reach each other: the job says which port does not respond. As root.
#
#   tests/net/firewall.sh STACK
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
export HPCPS_NET_DIR=${HPCPS_NET_DIR:-/run/hpcps-net}
exec 9>"$HPCPS_NET_DIR.lock"
flock --wait 900 9 || { echo "firewall.sh: cannot make a lab: another one is in use; see $HPCPS_NET_DIR.lock" >&2; exit 2; }
trap '"$here/netns.sh" down' EXIT
trap 'exit 130' INT TERM HUP
"$here/netns.sh" up 3
for node in 2 3; do
    other=$((5 - node))
    ip netns exec hpcps-switch bridge link set dev "port$node" isolated on
    # known for good, else the kernel would say that there is no such host
    address=$(ip netns exec "hpcps-$other" cat /sys/class/net/eth0/address)
    peer=$(ip netns exec "hpcps-$other" ip -4 -o addr show eth0 | sed 's/.*inet \([0-9.]*\).*/\1/')
    ip -n "hpcps-$node" neigh replace "$peer" lladdr "$address" dev eth0 nud permanent
done
log=$HPCPS_NET_DIR/tmp/log
TIMEOUT_S=60 "$here/netns.sh" exec hpcps-1 "$here/../mpirun.sh" "$1" 3 --net -- \
    python -m hpcps run --log-dir "$HPCPS_NET_DIR/tmp/run" examples/digits.py >"$log" 2>&1 9>&- &
for _ in $(seq 600); do
    ! grep -q 'does not respond; open the ports' "$log" || break
    sleep 0.1
done
grep -E 'hpcps: rank [12] on hpcps-[23] has waited 20 s for [0-9.]+\.[23]:[0-9]+, which does not respond;' "$log" ||
    { tail -n 20 "$log" && exit 1; }
