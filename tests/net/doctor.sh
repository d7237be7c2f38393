#!/usr/bin/env bash
# Injects one fault at a time on the third of four nodes; hpcps doctor must report it there, and nothing else.
# Needs root.
#
#   tests/net/doctor.sh STACK [FAULT...]      default: all of those below; none: a healthy lab
#
# Environment: that of tests/mpirun.sh and of netns.sh.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
faulty=hpcps-3
declare -A finds=( # fault: the row of the report that must show it; none for locks, which no job needs
    [none]="" [numpy]=software [core]=cores [threads]=cores [shm]=/dev/shm [clock]=clock [link]=network
    [interface]=network [readonly]=--log-dir [private]=--log-dir [locks]="" [kernels]=kernels
)

# What a rank runs: the doctor, with the fault on the faulty node. Mounts are private to each node.
rank() { # rank FAULT FOLDER
    local fault=$1 folder=$2 first="import runpy, sys, time, fcntl"
    case $fault-$(hostname) in
        numpy-$faulty)
            mkdir -p "$folder.old/numpy-1.0.dist-info"
            printf 'Metadata-Version: 2.1\nName: numpy\nVersion: 1.0\n' >"$folder.old/numpy-1.0.dist-info/METADATA"
            export PYTHONPATH=$folder.old:$PYTHONPATH ;;
        core-$faulty) taskset -cp "$(taskset -cp $$ | sed 's/.*: //; s/[,-].*//')" $$ >/dev/null ;;
        threads-$faulty) export OMP_NUM_THREADS=999 ;;
        shm-$faulty) mount -o remount,size=16m /dev/shm ;;
        clock-$faulty) first+="; now = time.time; time.time = lambda: now() - 12" ;;
        interface-$faulty | interface-hpcps-2) # a single host could not use it
            cp -a /sys/class/net "$folder.$(hostname)"
            mkdir -p "$folder.$(hostname)/ib0/device"
            echo up >"$folder.$(hostname)/ib0/operstate"
            echo 400000 >"$folder.$(hostname)/ib0/speed"
            mount --bind "$folder.$(hostname)" /sys/class/net ;;
        readonly-$faulty) mount --bind "$folder" "$folder" && mount -o remount,ro,bind "$folder" ;;
        private-$faulty) mount -t tmpfs tmpfs "$folder" ;;
        locks-$faulty) first+="; fcntl.flock = lambda *_: open('/no/locks')" ;;
        kernels-$faulty) export HPCPS_NATIVE=off ;;
    esac
    exec python -c "$first
sys.argv = ['hpcps', 'doctor', '--json', '--log-dir', '$folder/log']
runpy.run_module('hpcps', run_name='__main__')"
}

if [ "$1" = rank ]; then rank "${@:2}"; fi
stack=$1
shift
[ $# -gt 0 ] || set -- "${!finds[@]}"
export HPCPS_NET_DIR=${HPCPS_NET_DIR:-/run/hpcps-net} OMP_NUM_THREADS=1 PYTHONPATH=$here/../..
exec 9>"$HPCPS_NET_DIR.lock"
flock --wait 900 9 || { echo "doctor.sh: cannot make a lab: another one is in use; see $HPCPS_NET_DIR.lock" >&2; exit 2; }
trap '"$here/netns.sh" down' EXIT
trap 'exit 130' INT TERM HUP
failed=0
for fault; do
    "$here/netns.sh" up 4 # a new lab for each fault
    folder=$HPCPS_NET_DIR/tmp/run
    mkdir "$folder"
    "$here/netns.sh" rate all 1gbit # without a limit ranks that wait for a CPU would look like slow links
    [ "$fault" != link ] || "$here/netns.sh" rate $faulty 100mbit
    TIMEOUT_S=60 "$here/netns.sh" exec hpcps-1 "$here/../mpirun.sh" "$stack" 4 --net -- \
        bash "$here/doctor.sh" rank "$fault" "$folder" >"$folder.json" 2>"$folder.err" 9>&- || true
    wanted=${finds[$fault]:+$faulty ${finds[$fault]}}
    [ "$fault" != interface ] || wanted="hpcps-2 network, $wanted"
    found=$(python3 -c "import json, sys
print(', '.join(f\"{each['host']} {each['line']}\" for each in json.load(sys.stdin)['findings']))" <"$folder.json") ||
        found="no report: $(tail -n 5 "$folder.err")"
    if [ "$found" = "$wanted" ]; then
        echo "doctor: $fault: found ${wanted:-nothing}"
    else
        echo "doctor: $fault: FAILED, found '$found', planted '$wanted' ($stack)"
        failed=1
    fi
done
exit $failed
