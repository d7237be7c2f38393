#!/usr/bin/env bash
# 32 ranks on 8 nodes train with balanced batches and plans, save, and lose four ranks. Started again, they must
# resume and end with the model of plain PyTorch. As root; needs 10 GB of memory.
#
#   tests/net/many_ranks.sh STACK
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
stack=$1
export HPCPS_NET_DIR=${HPCPS_NET_DIR:-/run/hpcps-net}
exec 9>"$HPCPS_NET_DIR.lock"
flock --wait 900 9 || { echo "many_ranks.sh: cannot make a lab: another one is in use; see $HPCPS_NET_DIR.lock" >&2; exit 2; }
trap '"$here/netns.sh" down' EXIT
trap 'exit 130' INT TERM HUP
"$here/netns.sh" up 8
saved=$HPCPS_NET_DIR/tmp/saved log=$HPCPS_NET_DIR/tmp/log

fail() {
    cat "$log"
    echo "many_ranks.sh: $*" >&2
    exit 1
}

attempt() { # attempt EPOCHS; an epoch has 40 batches
    NET_HOSTS=$(printf 'hpcps-%d:4,' {1..8} | sed 's/,$//') TIMEOUT_S=400 \
        "$here/netns.sh" exec hpcps-1 "$here/../mpirun.sh" "$stack" 32 --net -- \
        python -m hpcps run --log-dir "$HPCPS_NET_DIR/tmp/run" --checkpoint-dir "$saved" --checkpoint-every 30 \
        --server-num 2 --heterogeneous on --set data.lease_steps=8 "$here/replicas_job.py" "$1" 9600 240 >"$log" 2>&1 9>&-
}

attempt 1000 &
run=$!
until [ -d "$saved/step-00000030" ]; do
    kill -0 "$run" 2>/dev/null || fail "the job ended before its first checkpoint"
    sleep 0.1
done
for pid in $(ip netns pids hpcps-8); do
    ! grep -qs replicas_job "/proc/$pid/cmdline" || kill -KILL "$pid" || true
done
! wait "$run" || fail "the job that was killed must fail"
grep -a "32 ranks on 8 hosts" "$log" | cut -c1-100 || fail "the ranks were not spread over the nodes"

attempt 2 || fail "the restart failed"
grep -a "resuming from .*, after 30 global batches" "$log" || fail "it did not resume after 30 batches"
[ "$(grep -ao "the model equals that of plain PyTorch" "$log" | wc -l)" = 30 ] || fail "not all workers have the model"
echo "30 workers have the model of plain PyTorch"
