#!/usr/bin/env bash
# A job with --replicas 1 and no checkpoint on disk loses the node of two of its three servers, memory included. Started
# again with a spare node, it must resume from the replicas and end with the model of plain PyTorch. As root.
#
#   tests/net/replicas.sh STACK
#
#   node        hpcps-1       hpcps-2           hpcps-3      hpcps-4
#   attempt 1   two workers   servers 0 and 1   server 2
#   attempt 2   first rank    lost              third rank   second rank
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
stack=$1
export HPCPS_NET_DIR=${HPCPS_NET_DIR:-/run/hpcps-net}
exec 9>"$HPCPS_NET_DIR.lock"
flock --wait 900 9 || { echo "replicas.sh: cannot make a lab: another one is in use; see $HPCPS_NET_DIR.lock" >&2; exit 2; }
trap '"$here/netns.sh" down' EXIT
trap 'exit 130' INT TERM HUP
"$here/netns.sh" up 4
saved=$HPCPS_NET_DIR/tmp/saved log=$HPCPS_NET_DIR/tmp/log

fail() {
    cat "$log"
    echo "replicas.sh: $*" >&2
    exit 1
}

attempt() { # attempt HOSTS RANKS EPOCHS FLAGS...
    NET_HOSTS=$1 TIMEOUT_S=90 "$here/netns.sh" exec hpcps-1 "$here/../mpirun.sh" "$stack" "$2" --net -- \
        python -m hpcps run --log-dir "$HPCPS_NET_DIR/tmp/run" --checkpoint-dir "$saved" --checkpoint-every 1h \
        --replicas 1 "${@:4}" "$here/replicas_job.py" "$3" >"$log" 2>&1 9>&-
}

# The files of a node's in-memory checkpoints, one a line: step-00000120-1797.partial/server-0.h5
in_memory() {
    "$here/netns.sh" exec "$1" bash -c 'printf "%s\n" /dev/shm/hpcps-*/server-*/*/*' | cut -d/ -f6- | grep -v '\*' || true
}

attempt hpcps-1:2,hpcps-2:2,hpcps-3:1 5 1000000 --server-num 3 --server-endpoints hpcps-2,hpcps-2,hpcps-3 &
run=$!
until survivor=$(in_memory hpcps-3) && lost=$(in_memory hpcps-2) &&
    name=$(grep -m1 index.json <<<"$survivor") && grep -qF "$name" <<<"$lost"; do
    kill -0 "$run" 2>/dev/null || fail "the job ended before it had an in-memory checkpoint"
    sleep 0.1
done
name=${name%/*}
for files in "$lost" "$survivor"; do
    [ "$(grep -o "^$name/server.*" <<<"$files" | cut -d/ -f2 | sort | xargs)" = "server-0.h5 server-1.h5 server-2.h5" ] ||
        fail "each of the two nodes must hold each server's file once, but one has: $files"
done

# The processes go last: mpirun would see their end at once, which it cannot on a real host.
ip -n hpcps-2 link set eth0 down
rc=0
wait "$run" || rc=$?
[[ $rc != 0 && $rc != 124 ]] || fail "the job that lost a node must fail by itself, but its exit code is $rc"
grep -a "on hpcps-2 was lost .*resumes from the in-memory checkpoint" "$log" || fail "the job did not say how to resume"
"$here/netns.sh" lose hpcps-2
! compgen -G "$saved/step-*" || fail "there is a checkpoint on disk, so the restart would prove nothing"
name=$(in_memory hpcps-3 | grep index.json | tail -n 1) || fail "the in-memory checkpoint did not outlive the job"
num_batches=$((10#$(cut -d- -f2 <<<"$name")))

# By rank order alone, the servers would run on the two nodes that hold nothing.
attempt hpcps-1:1,hpcps-4:1,hpcps-3:1 3 $((num_batches / 10 + 3)) --server-num 2 || fail "the restart failed"
grep -a "resuming from .*, after $num_batches global batches" "$log" || fail "it did not resume after $num_batches batches"
grep -a "the model equals that of plain PyTorch" "$log" || fail "the model was not compared"
for node in hpcps-{1,3,4}; do
    [ -z "$(in_memory "$node")" ] || fail "$node still has in-memory checkpoints after the job's end"
done
