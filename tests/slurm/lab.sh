#!/usr/bin/env bash
# A Slurm of eight nodes on one machine, as root, for as long as a command runs. Nodes are those of tests/net/netns.sh,
# each with an address, a host name and a /dev/shm of its own; slurm-1 is the login node, where the command runs.
#
#   tests/slurm/lab.sh COMMAND ARGS...
#
#   partition   nodes        preempted by urgent, whose jobs take any node
#   cpu         slurm-2, 3   no GPU
#   gpu         slurm-4..7   a GPU each (the null device): gpu:fast on 4 and 5, gpu:slow on 6 and 7
#   mixed       slurm-8, 9   four gpu:fast on 8, two gpu:slow on 9
#
# Environment: HPCPS_SLURM_LOGS  folder that keeps Slurm's logs (default: they are gone with the lab)
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
export HPCPS_NET_NAME=slurm HPCPS_NET_DIR=/run/hpcps-slurm
netns=$here/../net/netns.sh
dir=$HPCPS_NET_DIR/tmp/slurm
export SLURM_CONF=$dir/slurm.conf

die() {
    echo "lab.sh: $*" >&2
    exit 2
}

for tool in slurmctld slurmd sbatch munged; do
    command -v "$tool" >/dev/null || die "cannot find '$tool'; apt-get install munge slurmctld slurmd slurm-client libpmix2"
done
# The package libpmix2 lacks the name by which Slurm's plugin opens it; libpmix-dev has it and brings six more packages.
pmix=$(ls -d /usr/lib/*/pmix2/lib 2>/dev/null | head -n 1)
[ -n "$pmix" ] || die "cannot find libpmix, which srun needs for Open MPI; apt-get install libpmix2"
[ -e "$pmix/libpmix.so" ] || ln -s libpmix.so.2 "$pmix/libpmix.so"

write_configuration() {
    mkdir -p "$dir"/{state,log,munge}
    for gpu in 0 1 2 3; do mknod "$dir/gpu$gpu" c 1 3; done
    cat >"$SLURM_CONF" <<END
ClusterName=hpcps
SlurmctldHost=slurm-1
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
CredType=cred/munge
# a job that was put back into the queue starts once its credential has ended: 120 s by default
AuthInfo=socket=$dir/munge/socket,cred_expire=5
StateSaveLocation=$dir/state
SlurmctldPidFile=$dir/slurmctld.pid
SlurmctldLogFile=$dir/log/slurmctld.log
SlurmdPidFile=$dir/%n.pid
SlurmdLogFile=$dir/log/%n.log
SlurmdSpoolDir=$dir/%n/spool
# the plugin for PMIx makes a folder there, of the same name on each node
TmpFS=$dir/%n/tmp
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
TaskPlugin=task/affinity
SwitchType=switch/none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
# heterogeneous jobs are started by the backfill thread alone, every 30 s by default
SchedulerParameters=bf_interval=1,sched_interval=2,sched_min_interval=0,batch_sched_delay=0
MinJobAge=3600
ReturnToService=2
SlurmdParameters=config_overrides
GresTypes=gpu
KillWait=5
BatchStartTimeout=10
CompleteWait=0
SlurmdTimeout=10
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=DEFAULT CPUs=${HPCPS_SLURM_CPUS:-4} RealMemory=2000 State=UNKNOWN
NodeName=slurm-[2-3] Feature=cpu
NodeName=slurm-[4-5] Gres=gpu:fast:1 Feature=fast
NodeName=slurm-[6-7] Gres=gpu:slow:1 Feature=slow
NodeName=slurm-8 Gres=gpu:fast:4 Feature=fast CPUs=16
NodeName=slurm-9 Gres=gpu:slow:2 Feature=slow CPUs=8
PartitionName=DEFAULT MaxTime=60 State=UP PriorityTier=1
PartitionName=cpu Nodes=slurm-[2-3] Default=YES
PartitionName=gpu Nodes=slurm-[4-7] GraceTime=15
PartitionName=mixed Nodes=slurm-[8-9]
PartitionName=urgent Nodes=slurm-[2-7] PriorityTier=10 PreemptMode=OFF
END
    printf 'NodeName=slurm-[%s] Name=gpu Type=%s File=%s\n' 4-5 fast "$dir/gpu0" 6-7 slow "$dir/gpu0" \
        8 fast "$dir/gpu[0-3]" 9 slow "$dir/gpu[0-1]" >"$dir/gres.conf"
    echo CgroupAutomount=no >"$dir/cgroup.conf"
}

start_daemons() {
    local i
    (umask 077 && head -c 1024 /dev/urandom >"$dir/munge/key")
    "$netns" exec slurm-1 munged --key-file="$dir/munge/key" --socket="$dir/munge/socket" --pid-file="$dir/munge/pid" \
        --log-file="$dir/log/munged.log" --seed-file="$dir/munge/seed"
    "$netns" exec slurm-1 slurmctld
    for i in 2 3 4 5 6 7 8 9; do
        mkdir -p "$dir/slurm-$i"/{spool,tmp,cgroup}
        # a node has a /sys of its own without cgroups; slurmd starts only where it sees some, and uses none here
        "$netns" exec "slurm-$i" bash -c "
            umount /sys && mount --rbind /sys/fs/cgroup '$dir/slurm-$i/cgroup'
            mount -t sysfs sysfs /sys && mount --rbind '$dir/slurm-$i/cgroup' /sys/fs/cgroup"
        "$netns" exec "slurm-$i" slurmd -N "slurm-$i"
    done
    for i in $(seq 200); do
        [ "$("$netns" exec slurm-1 sinfo -h -N -o '%N %T' 2>/dev/null | sort -u | grep -c ' idle$')" != 8 ] || return 0
        sleep 0.1
    done
    grep -h -E 'error|fatal' "$dir"/log/*.log | tail -n 20 >&2
    die "cannot start Slurm: its eight nodes were not idle after 20 s; its errors stand above"
}

finish() {
    [ -z "${HPCPS_SLURM_LOGS:-}" ] || { mkdir -p "$HPCPS_SLURM_LOGS" && cp "$dir"/log/* "$HPCPS_SLURM_LOGS"; }
    "$netns" down
}

exec 9>"$HPCPS_NET_DIR.lock"
flock --wait 900 9 || die "cannot make a lab: another one is in use; see $HPCPS_NET_DIR.lock"
trap finish EXIT
trap 'exit 130' INT TERM HUP
"$netns" up 9
write_configuration
start_daemons 9>&-
"$netns" exec slurm-1 "$@" 9>&- &
wait $!
