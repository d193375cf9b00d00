#!/usr/bin/env bash
# Run a sweep on Ray under Slurm. Submit it from an environment that all nodes can read:
#
#     sbatch sweep_on_slurm.sh scenario.toml --set "seeds=[0,1,2]" --grid "privacy.epsilon=[1,3,8]"
#
# Submit it again to resume. Slurm stops Ray when the job ends. --exclusive keeps Ray's ports free.
#SBATCH --nodes=4 --ntasks-per-node=1 --gpus-per-node=4 --exclusive --mem=0 --time=4:00:00
set -eu

# Anyone with this token can run code as you. srun passes it on in the environment.
export RAY_AUTH_MODE=token RAY_USAGE_STATS_ENABLED=0
export RAY_AUTH_TOKEN=$(python -c "import secrets; print(secrets.token_hex())")
head=$SLURMD_NODENAME:6379
others=$((SLURM_JOB_NUM_NODES - 1))

ray start --head --port=6379 --num-cpus="$SLURM_CPUS_ON_NODE"
if ((others)); then # They take tasks as soon as they have joined.
    srun --nodes=$others --ntasks=$others --exclude="$SLURMD_NODENAME" --cpu-bind=none \
        ray start --address="$head" --block &
fi
fedkd sweep "$@" --set run.backend=ray --set run.resources.address="$head"
