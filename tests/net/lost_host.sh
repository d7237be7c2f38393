#!/usr/bin/env bash
# While three ranks train, each on a node of its own, the link of one goes down: the job must end by itself, within 10 s
# where nothing else runs, with an exit code other than 0, and say who is gone. As root.
#
#   tests/net/lost_host.sh STACK
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
HPCPS_TEST_DIR=$(mktemp -d)
export HPCPS_TEST_DIR
trap 'rm -rf "$HPCPS_TEST_DIR"' EXIT
TIMEOUT_S=60 "$here/run.sh" "$1" 3 -- python -m hpcps run --server-num 1 --log-dir "$HPCPS_TEST_DIR/log" \
    "$here/../mpi_launch/failing.py" nowhere 0 >"$HPCPS_TEST_DIR/output" 2>&1 &
run=$!
until [ -e "$HPCPS_TEST_DIR/trains-2" ]; do
    kill -0 "$run" || { cat "$HPCPS_TEST_DIR/output" && exit 1; }
    sleep 0.1
done
ip -n hpcps-3 link set eth0 down
lost_s=$SECONDS rc=0
wait "$run" || rc=$?
took_s=$((SECONDS - lost_s))
echo "ended after $took_s s with exit code $rc"
grep -a "worker rank 2 on hpcps-3 was lost" "$HPCPS_TEST_DIR/output" && [ "$rc" != 0 ] && [ "$took_s" -le 20 ]
