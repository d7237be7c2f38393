#!/usr/bin/env bash
# Runs one command on the first node of a fresh lab (netns.sh), where `hpcps launch` reaches the others as over ssh.
# As root.
#
#   tests/net/inside.sh openmpi|mpich N COMMAND ARGS...
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
export HPCPS_NET_DIR=${HPCPS_NET_DIR:-/run/hpcps-net}
mpi=${MPI_DIR:-$here/../../.mpi}/$1
library=libmpi.so.40
[ "$1" != mpich ] || library=libmpi.so.12
export PATH=$mpi/bin:$PATH MPI4PY_LIBMPI=$mpi/lib/$library
export HPCPS_TEST_SSH=$here/agent.sh

exec 9>"$HPCPS_NET_DIR.lock"
flock --wait 900 9 || { echo "inside.sh: cannot make a lab: another one is in use; see $HPCPS_NET_DIR.lock" >&2; exit 2; }
trap '"$here/netns.sh" down' EXIT
trap 'exit 130' INT TERM HUP
"$here/netns.sh" up "$2"
"$here/netns.sh" exec "${HPCPS_NET_NAME:-hpcps}-1" "${@:3}" 9>&- &
wait $!
