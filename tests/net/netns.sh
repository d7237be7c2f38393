#!/usr/bin/env bash
# A lab of N nodes on one machine, as root. A node is a set of namespaces (network, host name, IPC, mounts): it has an
# address, /dev/shm, /etc/hosts and /sys/class/net of its own, so ranks on two nodes share no memory and meet over TCP
# alone. The nodes hang on a bridge in a namespace of its own: no packet can leave the lab.
#
#   netns.sh up N           make nodes hpcps-1 .. hpcps-N, after taking down what an earlier run left
#   netns.sh down           end every process of the lab and remove it; harmless when there is none
#   netns.sh exec NODE CMD ARGS...   run a command in a node, environment and working directory kept; its TMPDIR goes
#                           with the lab
#   netns.sh lose NODE      cut a node's link, kill its processes and drop its /dev/shm, as a power failure does
#   netns.sh counters       one line a node: name, bytes sent, bytes received on its eth0
#   netns.sh rate NODE|all RATE|none   limit the links, each way by itself: 1gbit, 100mbit, ... as tc writes it
#
# Environment: HPCPS_NET_DIR     state: pids, hosts file, scratch files (default /run/hpcps-net)
#              HPCPS_NET_PREFIX  first three numbers of the addresses (default 10.213.77; node i is .i)
#              HPCPS_NET_NAME    what the nodes are called, so that two labs can stand side by side (default hpcps)
#
# All nodes live in one process namespace, so its end is the end of every process started in the lab, and of no other:
# `down` kills the one process that `up` started, known by pid and start time.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
state=${HPCPS_NET_DIR:-/run/hpcps-net}
prefix=${HPCPS_NET_PREFIX:-10.213.77}
lab=${HPCPS_NET_NAME:-hpcps}
switch=$lab-switch
lifetime_s=7200 # a lab that everybody forgot ends by itself

die() {
    echo "netns.sh: $*" >&2
    exit 2
}

# Field 22 of /proc/PID/stat; the name in field 2 may hold blanks, so count from the last bracket.
start_time() { sed 's/.*) //' "/proc/$1/stat" 2>/dev/null | cut -d' ' -f20; }

# Prints the pid of the running lab's keeper; fails when there is none.
keeper() {
    local pid started
    [ -e "$state/keeper" ] || return 1
    read -r pid started <"$state/keeper" || return 1
    [ "$(start_time "$pid")" = "$started" ] && echo "$pid"
}

add_node() {
    local i=$1 name=$lab-$1
    ip netns add "$name"
    ip -n "$name" link add eth0 type veth peer name "port$i" netns "$switch"
    ip -n "$name" addr add "$prefix.$i/24" dev eth0
    ip -n "$name" link set lo up
    ip -n "$name" link set eth0 up
    ip -n "$switch" link set "port$i" master br0 up
}

up() {
    local n=$1 i
    { [[ $n =~ ^[1-9][0-9]{0,2}$ ]] && [ "$n" -le 200 ]; } || die "cannot make '$n' nodes; give a number from 1 to 200"
    down
    mkdir -p "$state/tmp"
    {
        echo "127.0.0.1 localhost"
        for i in $(seq "$n"); do echo "$prefix.$i $lab-$i"; done
    } >"$state/hosts"
    ip netns add "$switch"
    ip -n "$switch" link add br0 type bridge
    ip -n "$switch" link set br0 up
    for i in $(seq "$n"); do add_node "$i"; done
    # fds 8 and 9 may be the caller's locks, which the lab must not keep
    setsid unshare --mount --pid --fork --kill-child --mount-proc \
        "$here/netns.sh" keep "$n" </dev/null >"$state/log" 2>&1 8>&- 9>&- &
    local pid=$!
    echo "$pid $(start_time "$pid")" >"$state/keeper"
    for i in $(seq 200); do
        [ ! -e "$state/ready" ] || return 0
        sleep 0.05
    done
    cat "$state/log" >&2
    down
    die "cannot start the lab: $n nodes were not ready after 10 s; the keeper's messages stand above"
}

# The first process of the lab's process namespace: starts a holder a node, then reaps orphans.
keep() {
    local i name
    for i in $(seq "$1"); do
        name=$lab-$i
        nsenter --net="/run/netns/$name" unshare --uts --ipc --mount bash -c '
            set -e
            hostname "$1"
            mount --bind "$2/hosts" /etc/hosts
            mount -t tmpfs -o size=25% tmpfs /dev/shm
            mount -t sysfs sysfs /sys
            echo $$ >"$2/$1.new"
            mv "$2/$1.new" "$2/$1.pid"
            exec sleep "$3"' hold "$name" "$state" "$lifetime_s" &
    done
    for i in $(seq "$1"); do
        until [ -e "$state/$lab-$i.pid" ]; do sleep 0.02; done
    done
    touch "$state/ready"
    wait
}

down() {
    local pid file
    if pid=$(keeper); then
        kill -KILL "$pid" # --kill-child takes its child, the kernel then takes the rest of the process namespace
        while [ "$(start_time "$pid")" != "" ] && grep -q '^State:[^Z]*$' "/proc/$pid/status" 2>/dev/null; do sleep 0.02; done
    fi
    for file in "/run/netns/$lab"-[0-9]* "/run/netns/$switch"; do
        [ ! -e "$file" ] || ip netns del "${file##*/}"
    done
    rm -rf "$state"/{keeper,ready,log,hosts,tmp} "$state/$lab"-*
    [ ! -d "$state" ] || rmdir "$state"
}

enter() {
    local node=$1 pid
    shift
    pid=$(keeper) || die "cannot enter node '$node': there is no lab; run netns.sh up N first"
    [ -e "$state/$node.pid" ] || die "cannot enter node '$node': no such node; see the nodes by netns.sh counters"
    # Every lab has the same process numbers, and Open MPI does not start where a killed one left files under its number.
    export TMPDIR=$state/tmp
    exec nsenter --mount="/proc/$pid/ns/mnt" --pid="/proc/$pid/ns/pid_for_children" --wd="$PWD" \
        "$here/agent.sh" "$node" "$(printf '%q ' "$@")"
}

lose() {
    local pids
    keeper >/dev/null || die "cannot lose node '$1': there is no lab; run netns.sh up N first"
    [ -e "$state/$1.pid" ] || die "cannot lose node '$1': no such node; see the nodes by netns.sh counters"
    ip -n "$1" link set eth0 down
    rm "$state/$1.pid"
    # the node's mounts go with its last process
    while mapfile -t pids < <(ip netns pids "$1") && [ ${#pids[@]} != 0 ]; do
        kill -KILL "${pids[@]}" 2>/dev/null || true
    done
}

counters() {
    local file name
    keeper >/dev/null || die "cannot read counters: there is no lab; run netns.sh up N first"
    for file in "$state/$lab"-*.pid; do
        name=${file##*/} name=${name%.pid}
        ip netns exec "$name" bash -c '
            cd /sys/class/net/eth0/statistics
            echo "$1 tx_bytes $(<tx_bytes) rx_bytes $(<rx_bytes)"' counters "$name"
    done | sort -t- -k2n
}

# What a node sends is shaped on its eth0, what it receives on its port of the switch.
shape() { # shape NAMESPACE DEVICE RATE|none
    if [ "$3" = none ]; then
        ip netns exec "$1" tc qdisc del dev "$2" root 2>/dev/null || true # there was no limit
    else
        ip netns exec "$1" tc qdisc replace dev "$2" root tbf rate "$3" burst 256kb latency 50ms
    fi
}

rate() {
    local node nodes=("$1")
    keeper >/dev/null || die "cannot limit the links: there is no lab; run netns.sh up N first"
    command -v tc >/dev/null || die "cannot find 'tc'; apt-get install iproute2"
    [ "$1" != all ] || mapfile -t nodes < <(cd "$state" && printf '%s\n' "$lab"-*.pid | sed 's/\.pid$//')
    for node in "${nodes[@]}"; do
        [ -e "$state/$node.pid" ] || die "cannot limit node '$node': no such node; see the nodes by netns.sh counters"
        { shape "$node" eth0 "$2" && shape "$switch" "port${node#"$lab"-}" "$2"; } ||
            die "cannot limit node '$node' to '$2': tc's message stands above; write for example 1gbit"
    done
}

[ "$(id -u)" = 0 ] || die "cannot make namespaces: not root"
for tool in ip unshare nsenter; do
    command -v "$tool" >/dev/null || die "cannot find '$tool'; apt-get install iproute2 util-linux"
done
case ${1:-} in
    up) up "${2:-}" ;;
    keep) keep "$2" ;; # by `up` alone
    down) down ;;
    exec) enter "${@:2}" ;;
    lose) lose "${2:-}" ;;
    counters) counters ;;
    rate) rate "${2:-}" "${3:-}" ;;
    *) die "usage: netns.sh up N | down | exec NODE CMD ARGS... | lose NODE | counters | rate NODE|all RATE|none" ;;
esac
