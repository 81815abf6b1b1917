#!/usr/bin/env bash
# Runs a fedscale command or a sweep script on a Ray cluster of the job's nodes. Submit it from the
# project folder with its environment active; both must be on a disk that all nodes share:
#   sbatch --nodes=2 --time=4:00:00 --gpus-per-node=1 slurm.sh fedscale sweep fedavg,scaffold --max-silence 3600
#   sbatch --nodes=1 --gpus=1 slurm.sh my_sweep.py --scale paper
# Options of sbatch override the lines below. Before the time limit, the job stops the sweep and
# requeues itself if the sweep has made progress. In a job array, %a stands for the task's index.
#SBATCH --job-name=fedscale
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=8
#SBATCH --time=12:00:00
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append
set -o pipefail

fail() { echo "error: $2" >&2; exit "$1"; }
is_running() { kill -0 "$1" 2> /dev/null; }
pause() { { sleep "${1:-0.2}"; } 2> /dev/null; }

# Create a folder for Ray's files. The paths of its sockets are limited to 107 bytes.
make_folder() {
    local root=${RAY_TMPDIR:-${TMPDIR:-/tmp}}
    [[ ${#root} -le 25 && -d $root && -w $root ]] || root=/tmp
    mktemp -d "$root/fedscale-XXXXXX"
}

# Start Ray in the background with this node's share of the job, because Ray would claim the whole
# node. The arguments are the MiB to leave to other processes, and further options of `ray start`.
start_ray() {
    local cpus=${SLURM_CPUS_ON_NODE:-${SLURM_CPUS_PER_TASK:-1}} ids sizes=() shield=()
    IFS=, read -ra ids <<< "${SLURM_STEP_GPUS:-$SLURM_JOB_GPUS}"
    local gpus=${SLURM_GPUS_ON_NODE:-${#ids[@]}}
    local mib=${SLURM_MEM_PER_NODE:-$((SLURM_MEM_PER_CPU * cpus + SLURM_MEM_PER_GPU * gpus))}
    resources="$cpus CPUs, $gpus GPUs"
    if ((mib)); then  # Otherwise the job may use all memory.
        local usable=$((mib - ($1 < mib / 4 ? $1 : mib / 4)))
        local store=$((usable * 3 / 10)) shared
        shared=$(df -Pm /dev/shm 2> /dev/null | awk 'NR == 2 {print int($4 * 0.9)}')
        ((shared && shared < store)) && store=$shared
        ((store < 80)) && store=80  # Ray's minimum
        sizes=(--memory=$(((usable - store) << 20)) --object-store-memory=$((store << 20)))
        resources+=", $mib MiB"
    fi
    # Slurm sends SIGTERM to all processes at once, but Ray must outlive the sweep.
    env --block-signal=TERM true 2> /dev/null && shield=(env --block-signal=TERM)
    # The system chooses the ports, because other jobs may run Ray on this node.
    "${shield[@]}" ray start "${@:2}" --num-cpus="$cpus" --num-gpus="$gpus" "${sizes[@]}" \
        --min-worker-port=0 --max-worker-port=0 --dashboard-agent-listen-port=0 \
        --temp-dir="$folder" --block &
    ray=$!
}

# Kill a process and its descendants. Each is stopped first, so that it cannot start another child.
kill_tree() {
    local child
    kill -STOP "$1" || return
    for child in $(pgrep -P "$1"); do kill_tree "$child"; done
    kill -KILL "$1"
}

# Ray's agents would outlive `ray start` by a minute. A killed process may write for another moment.
stop_ray() {
    [[ $ray ]] && kill_tree "$ray" && wait "$ray"
    for _ in 1 2 3 4 5; do pause; rm -rf "$folder" && break; done
    ray='' folder=''
} 2> /dev/null

# Join the cluster at address $1 until its head, the node $2, sends SIGUSR1.
run_worker_node() {
    [[ $SLURMD_NODENAME == "$2" ]] && return
    trap stop_ray EXIT
    trap 'exit 0' USR1 TERM
    if folder=$(make_folder); then
        for _ in 1 2 3; do
            start_ray 500 --address="$1"
            wait "$ray" && return
        done
    fi
    echo "giving up on node $SLURMD_NODENAME"
    return 1
}

# Run one task on every node. Only such a step can inherit the total of --gpus.
on_all_nodes() {
    # Without a number of CPUs per task, a step gets all that the job has on its node.
    exec env -u SLURM_CPUS_PER_TASK -u SRUN_CPUS_PER_TASK -u SLURM_TRES_PER_TASK \
        srun --nodes="${#nodes[@]}" --ntasks="${#nodes[@]}" --ntasks-per-node=1 \
        --cpu-bind=none --export=ALL "$@"
}

# A step inherits the GPUs that the job requested, but not those that come with --exclusive.
# Print the option that requests as many of the latter as every node has.
unrequested_gpus() {
    local gpus request=' Tres[A-Za-z]+=[^ ]*gpu'
    [[ $(scontrol show job "$job") =~ $request ]] && return
    for ((gpus = SLURM_GPUS_ON_NODE; gpus > 0; gpus--)); do
        if (on_all_nodes --immediate=30 --gres="gpu:$gpus" true) &> /dev/null; then
            echo "--gres=gpu:$gpus"
            return
        fi
    done
}

start_worker_nodes() {
    local gpus functions
    gpus=$(unrequested_gpus)
    functions=$(declare -f pause make_folder start_ray kill_tree stop_ray run_worker_node)
    # The head's task ends at once. Neither that nor a later failure may end the other tasks.
    on_all_nodes ${gpus:+"$gpus"} --wait=0 --kill-on-bad-exit=0 bash -c "$functions"'
        run_worker_node "$@"' ray "$address" "${SLURMD_NODENAME:-${nodes[0]}}" \
        &>> "$folder/start.log" &
    step=$!
}

# Print a free port for the head, and the option that gives Ray's client server another one. Ray
# starts that server only if it can import grpc. It refuses the option otherwise, and always port 0.
choose_ports() {
    python -c '
import contextlib, socket
with socket.create_server(("", 0)) as head, socket.create_server(("", 0)) as client:
    print(head.getsockname()[1], end=" ")
    with contextlib.suppress(ImportError):
        import grpc
        print(f"--ray-client-server-port={client.getsockname()[1]}", end="")
print()'
}

# Each node gets three tries, because Ray gives up after 30 seconds, which a busy disk can exceed.
start_cluster() {
    local head=127.0.0.1 try port client_server
    if ((${#nodes[@]} > 1)); then
        head=$(hostname -I | awk '{print $1}')
    else
        export RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0  # Ray then listens on localhost only.
    fi
    for try in 1 2 3; do
        read -r port client_server < <(choose_ports 2>> "$folder/start.log") || return 1
        address=$head:$port
        start_ray 2000 --head --node-ip-address="$head" --port="$port" $client_server \
            --include-dashboard=false &>> "$folder/start.log"
        wait_for_nodes 1 && break
        [[ $terminated ]] || ((try == 3)) || is_running "$ray" && return 1
    done
    ((${#nodes[@]} > 1)) || return 0
    start_worker_nodes
    wait_for_nodes "${#nodes[@]}"
}

# Wait until the cluster has $1 nodes. Return 1 if a node fails or Slurm ends the job first.
wait_for_nodes() {
    local deadline=$((SECONDS + 300)) pid
    until (($(ray status --address "$address" 2> /dev/null | grep -c ' node_') >= $1)); do
        [[ $terminated ]] || ((SECONDS > deadline)) && return 1
        grep -q '^giving up on node' "$folder/start.log" && return 1
        for pid in "$ray" $step; do
            is_running "$pid" || wait "$pid" || return 1
        done
        pause 1
    done
}

stop_cluster() {
    local deadline=$((SECONDS + 10))
    if [[ $step ]]; then
        kill -USR1 "$step" 2> /dev/null
        while is_running "$step" && ((SECONDS < deadline)); do pause; done
    fi
    step=''
    [[ -z $folder ]] || stop_ray
}

# Print "running", "timeout", or "ended" after a cancellation or preemption.
job_state() {
    case $(scontrol show job "$job" 2> /dev/null) in
        *JobState=RUNNING*) echo running ;;
        *JobState=TIMEOUT* | *Reason=TimeLimit*) echo timeout ;;
        *JobState=*) echo ended ;;
        *) [[ $terminated ]] && echo ended || echo running ;;
    esac
}

# Slurm's warning comes early in a job of a few minutes, which then trains for three quarters of its
# time. Print the seconds until then.
seconds_to_continue() {
    local times pattern='^([0-2]):([0-9]+) ([0-9]+):([0-9]+)$'
    times=$(squeue --noheader --jobs="$job" --format='%L %l' 2> /dev/null)
    [[ $times =~ $pattern ]] || { echo 0; return; }
    set -- "${BASH_REMATCH[@]:1}"
    echo $(($1 * 60 + 10#$2 - $3 * 15))
}

# Run the command until it ends or the job has to; return its exit status.
run_command() {
    "$@" &
    local pid=$! deadline
    while is_running $pid && [[ -z $warned$terminated ]]; do pause 0.5; done
    if is_running $pid; then
        deadline=$((SECONDS + $(seconds_to_continue)))
        while is_running $pid && [[ -z $terminated ]] && ((SECONDS < deadline)); do pause; done
        # When Slurm ends a job, it signals the sweep itself.
        if [[ -z $terminated || $(job_state) == running ]]; then kill $pid 2> /dev/null; fi
        deadline=$((SECONDS + 90))
        while is_running $pid && ((SECONDS < deadline)); do
            # By default, Slurm kills the job 30 seconds after SIGTERM.
            [[ $terminated ]] && ((deadline > SECONDS + 15)) && deadline=$((SECONDS + 15))
            pause
        done
        kill -KILL $pid 2> /dev/null
    fi
    wait $pid 2> /dev/null
}

# A sweep creates the progress file when it starts, and writes to it after a new checkpoint. A job
# that was stopped before that file existed gets one more attempt.
has_progress() {
    [[ -s $FEDSCALE_PROGRESS_FILE ]] && return
    [[ ! -e $FEDSCALE_PROGRESS_FILE ]] && ((status > 128 && !SLURM_RESTART_COUNT))
}

usage="sbatch slurm.sh fedscale sweep METHODS ..., or sbatch slurm.sh SCRIPT.py ..."
(($#)) || fail 2 "there is no command to run; use $usage"
[[ $SLURM_JOB_ID ]] || fail 2 "this script runs only as a Slurm job; use $usage"
command -v ray > /dev/null ||
    fail 2 "the command ray was not found; activate fedscale's environment before calling sbatch"
job=$SLURM_JOB_ID command=("$@") is_sweep=1
if [[ $SLURM_ARRAY_TASK_ID ]]; then
    job=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID  # One task's job ID is that of the whole array.
    command=("${@//%a/$SLURM_ARRAY_TASK_ID}")
fi
case ${1##*/} in
    fedscale) [[ $2 == sweep || $2 == reproduce ]] || is_sweep= ;;
    python | python3 | python3.[0-9]*) ;;
    *) command=(python "${command[@]}") ;;
esac

warned='' terminated='' ray='' folder='' step=''
trap 'warned=1' USR1
trap 'terminated=1' TERM
trap stop_cluster EXIT
export RAY_AUTH_MODE=token
# Ray reports even that usage statistics are disabled, unless the report URL is empty.
export RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=
# Trials cannot use the idle process per CPU that Ray would start.
export RAY_enable_worker_prestart=0 RAY_prestart_worker_first_driver=0
# Without this file Ray's head queries cloud metadata services.
[[ -e ~/ray_bootstrap_config.yaml ]] || touch ~/ray_bootstrap_config.yaml || exit
# The other nodes inherit this variable, so they need no shared home folder.
token=$(ray get-auth-token --generate 2> /dev/null) ||
    fail 1 "Ray's token could not be created; run ray get-auth-token --generate to see why"
export RAY_AUTH_TOKEN=$token
mapfile -t nodes < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
folder=$(make_folder) || exit
export FEDSCALE_PROGRESS_FILE=$folder/progress

status=143
if start_cluster; then
    attempt=$((SLURM_RESTART_COUNT + 1))
    echo "job $job, attempt $attempt: ${#nodes[@]} node(s), the first with $resources"
    export RAY_ADDRESS=$address
    # The sweep's temporary files are then removed even if it has to be killed.
    [[ ${folder%/*} == "${TMPDIR:-/tmp}" ]] && export TMPDIR=$folder
    [[ $is_sweep ]] && command+=(--address "$address" --shared-path)
    run_command "${command[@]}"
    status=$?
elif [[ -z $terminated ]]; then
    tail -n 30 "$folder/start.log" >&2
    fail 1 "Ray did not start on all nodes; its output is above"
fi
[[ $warned$terminated && $is_sweep ]] && ((status)) || exit "$status"
has_progress && progress=1 || progress=
trap '' TERM  # Slurm's SIGTERM, which the requeue itself causes, must not end scontrol.
stop_cluster
[[ $(job_state) != ended ]] || exit "$status"  # Slurm requeues a preempted job itself.
[[ $progress ]] || fail "$status" "the job is not requeued, because it saved no checkpoint that \
brings the sweep closer to its end; submit it with a longer --time or a smaller eval_every"
echo "job $job is out of time and returns to the queue; the sweep resumes from its checkpoints"
scontrol requeue "$job" ||
    fail "$status" "Slurm refused to requeue the job; submit it again without --fresh to resume"
