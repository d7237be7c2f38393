#!/usr/bin/env bash
# The checks that need a network: on each MPI stack a one-sided probe, tests/mpi, the digits example, the loss of a
# host, a restart after it and planted faults, with every rank in a network namespace of its own. As root; the stacks
# come from `make .mpi/openmpi .mpi/mpich`.
#
#   tests/net/suite.sh [STACK...]      default: openmpi mpich
#
# Environment: TIER  any but full (the default) makes a short pass: the probe on each stack, one restart and one
#                    planted fault on the first, and the quick tier of tests/mpi on the last
#              PASSED_DIR  set by `make test-full`: checks that pass are recorded there, and do not run again
#
# A check that is missing fails. The last line is `net: N passed, N failed`, counted in checks.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit 2
python=${VENV:-.venv}/bin/python
[ $# -gt 0 ] || set -- openmpi mpich
passed=0 failed=0
if [ "${TIER:-full}" = full ]; then
    tier=full
    mpi_cases=(--sizes 2 4)
    mpi_limit_s=900 # all cases take seven minutes on two idle cores; a test that hangs ends sooner, at its own limit
else
    tier=ci
    mpi_cases=(--sizes 4 -- --tier=quick)
    mpi_limit_s=420
fi

check() { # check NAME COMMAND...
    local name=$1 started=$SECONDS rc=0
    shift
    if [ -n "${PASSED_DIR:-}" ] && grep -qsxF "$name" "$PASSED_DIR/checks"; then
        passed=$((passed + 1))
        echo "=== $name: passed earlier"
        return
    fi
    echo "=== $name"
    "$@" || rc=$?
    if [ "$rc" = 0 ]; then
        passed=$((passed + 1))
        [ -z "${PASSED_DIR:-}" ] || { mkdir -p "$PASSED_DIR" && echo "$name" >>"$PASSED_DIR/checks"; }
        echo "=== $name: passed in $((SECONDS - started)) s"
    else
        failed=$((failed + 1))
        echo "=== $name: FAILED with $rc after $((SECONDS - started)) s"
    fi
}

export OMP_NUM_THREADS=1
for stack; do
    reports=build/reports/$stack-net
    TIMEOUT_S=120 check "$stack: one-sided ring of 16 MiB" \
        tests/net/run.sh "$stack" 3 --min-bytes 16777216 -- python tests/net/put_probe.py
    if [ "$tier" = full ] || [ "$stack" = "${*: -1}" ]; then
        TIMEOUT_S=$mpi_limit_s check "$stack: tests/mpi" \
            "$python" tests/support/mpi_suite.py run --net --stack "$stack" "${mpi_cases[@]}"
    fi
    if [ "$tier" = full ] || [ "$stack" = "$1" ]; then
        check "$stack: endpoints, and restarts on the surviving hosts" tests/net/inside.sh "$stack" 5 \
            "$python" -m pytest -q --tier="$tier" tests/net/test_{endpoints,host_loss}.py --junitxml="$reports/host-loss.xml"
    fi
    if [ "$tier" = full ]; then
        TIMEOUT_S=180 check "$stack: examples/digits.py" \
            tests/net/run.sh "$stack" 4 --min-bytes 100000 -- python -m hpcps run --server-num 1 \
            --log-dir "$reports/digits" examples/digits.py
        check "$stack: a host that is lost" tests/net/lost_host.sh "$stack"
        check "$stack: a restart from replicas" tests/net/replicas.sh "$stack"
    fi
done
if [ "$tier" = full ]; then
    check "32 ranks on 8 nodes" tests/net/many_ranks.sh "$1"
    check "what the doctor finds" tests/net/doctor.sh "$1"
    check "a firewall between two nodes" tests/net/firewall.sh "$1"
else
    check "what the doctor finds" tests/net/doctor.sh "$1" clock
fi
echo "net: $passed passed, $failed failed"
[ "$failed" = 0 ]
