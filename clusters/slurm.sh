#!/usr/bin/env bash
# One Ray cluster per Slurm job. Submit it from the project folder with its environment active; both
# must be on a disk that all nodes share:
#   sbatch clusters/slurm.sh sweeps/dfrost_eps.py --scale paper --workers 4
# After a timeout, submit the same command to resume. Save a custom sweep as a script first:
#   fedscale sweep METHODS KEY=V1,V2 … --save mine.py
# On nodes without GPUs remove the line with `gpus`.
#SBATCH --job-name=fedscale
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=8
#SBATCH --gpus-per-task=1
#SBATCH --time=12:00:00
set -euo pipefail
export RAY_AUTH_MODE=token
# Ray reports even that usage statistics are disabled, unless the report URL is empty.
export RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=
export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK  # srun does not inherit it since Slurm 22.05
ray get-auth-token --generate > /dev/null
touch ~/ray_bootstrap_config.yaml  # without this file Ray's head queries cloud metadata services

mapfile -t nodes < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
on() { srun --nodes=1 --ntasks=1 --nodelist="$1" "${@:2}"; }
head=$(on "${nodes[0]}" hostname -I | awk '{print $1}')
address=$head:$((20000 + SLURM_JOB_ID % 20000))
count_nodes() { ray status --address "$address" 2> /dev/null | grep -c ' node_' || true; }

on "${nodes[0]}" ray start --head --node-ip-address="$head" --port="${address##*:}" \
    --dashboard-host=127.0.0.1 --num-cpus="$SLURM_CPUS_PER_TASK" \
    --temp-dir="/tmp/ray-$SLURM_JOB_ID" --block &  # /tmp/ray may be another user's
for started in $(seq "${#nodes[@]}"); do
    for _ in $(seq 60); do [[ $(count_nodes) -lt $started ]] || break; sleep 2; done
    [[ $(count_nodes) -ge $started ]] || { echo "node $started did not start" >&2; exit 1; }
    [[ $started -eq ${#nodes[@]} ]] || on "${nodes[$started]}" ray start --address="$address" \
        --num-cpus="$SLURM_CPUS_PER_TASK" --block &
done
# Slurm stops Ray when this script exits.
python "$@" --address "$address" --shared-path
