#!/bin/bash
# Workers for a pool: sbatch workers.sbatch HOST:PORT TOKEN_FILE [more options of the worker]
# Each job of the array is one worker, which starts and ends without the others. See docs/guides/slurm.md.
#SBATCH --job-name=plesio
#SBATCH --array=1-4
#SBATCH --ntasks=1
#SBATCH --cpus-per-task=2
#SBATCH --mem-per-cpu=2G
#SBATCH --time=04:00:00
#SBATCH --signal=B:TERM@60
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=plesio-%A-%a.log
set -euo pipefail

if [ $# -lt 2 ]; then
  echo "the pool's address or token is missing; run: sbatch workers.sbatch HOST:PORT TOKEN_FILE" >&2
  exit 2
fi

cpus=${SLURM_CPUS_PER_TASK:?start this file with sbatch}
gpus=${SLURM_GPUS_ON_NODE:-0}
slots=$((gpus > 0 ? gpus : cpus))
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-$((cpus > slots ? cpus / slots : 1))}

# With exec, the worker itself gets Slurm's SIGTERM, and finishes its tasks before the time limit.
exec plesio worker --join "$1" --token-file "$2" --slots "$slots" --tag "gpu=$gpus" \
  --name "slurm-$SLURM_JOB_ID-${SLURM_RESTART_COUNT:-0}" "${@:3}"
