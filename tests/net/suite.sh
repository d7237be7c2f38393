#!/usr/bin/env bash
# The checks that need a network, with every rank in a network namespace of its own: on Open MPI a one-sided probe,
# tests/mpi, the digits example, the loss of a host, restarts after it and planted faults; on MPICH the probe, the lost
# host and the tests of tests/mpi that are not slow. As root; the stacks come from
# `make .mpi/openmpi .mpi/mpich`.
#
#   tests/net/suite.sh [--short]      --short: of Open MPI's checks only the probe, the lost host and one planted fault
#
# With SOAK=yes, MPICH gets the checks of Open MPI, and tests/mpi also runs on two ranks.
#
# A check that is missing fails. The last line is `net: N passed, N failed`, counted in checks.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit 2
python=${VENV:-.venv}/bin/python
passed=0 failed=0

check() { # check NAME COMMAND...
    local name=$1 started=$SECONDS rc=0
    shift
    echo "=== $name"
    "$@" || rc=$?
    if [ "$rc" = 0 ]; then
        passed=$((passed + 1))
        echo "=== $name: passed in $((SECONDS - started)) s"
    else
        failed=$((failed + 1))
        echo "=== $name: FAILED with $rc after $((SECONDS - started)) s"
    fi
}

probe() { # probe STACK
    TIMEOUT_S=120 check "$1: one-sided ring of 16 MiB" \
        tests/net/run.sh "$1" 3 --min-bytes 16777216 -- python tests/net/put_probe.py
}

# The limit is generous: a test that hangs ends sooner, at its own limit.
mpi_tests() { # mpi_tests STACK ARGUMENTS...
    TIMEOUT_S=900 check "$1: tests/mpi" "$python" tests/support/mpi_suite.py run --net --stack "$@"
}

jobs_on() { # jobs_on STACK
    local reports=build/reports/$1-net
    [ "${SOAK:-}" != yes ] || mpi_tests "$1" --sizes 2
    mpi_tests "$1" --sizes 4
    check "$1: endpoints, and restarts on the surviving hosts" tests/net/inside.sh "$1" 5 \
        "$python" -m pytest -q tests/net/test_{endpoints,host_loss}.py --junitxml="$reports/host-loss.xml"
    TIMEOUT_S=180 check "$1: examples/digits.py" \
        tests/net/run.sh "$1" 4 --min-bytes 100000 -- python -m hpcps run --server-num 1 \
        --log-dir "$reports/digits" examples/digits.py
    check "$1: a restart from replicas" tests/net/replicas.sh "$1"
}

export OMP_NUM_THREADS=1
probe openmpi
check "openmpi: a host that is lost" tests/net/lost_host.sh openmpi
if [ "${1:-}" = --short ]; then
    check "what the doctor finds" tests/net/doctor.sh openmpi clock
else
    jobs_on openmpi
    check "32 ranks on 8 nodes" tests/net/many_ranks.sh openmpi
    check "what the doctor finds" tests/net/doctor.sh openmpi
    check "a firewall between two nodes" tests/net/firewall.sh openmpi
fi
probe mpich
check "mpich: a host that is lost" tests/net/lost_host.sh mpich
if [ "${SOAK:-}" = yes ]; then
    jobs_on mpich
else
    mpi_tests mpich --sizes 4 -- -m 'not slow'
fi
echo "net: $passed passed, $failed failed"
[ "$failed" = 0 ]
