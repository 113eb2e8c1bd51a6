#!/bin/bash
# Four nodes of one run as a Slurm job array. In an environment that has GradientMail and PyTorch,
# and with both folders on a shared file system:
#
#     sbatch examples/spot.sbatch runs/spot --checkpoints checkpoints
#
#SBATCH --job-name=gradientmail
#SBATCH --array=0-3
#SBATCH --time=04:00:00
#SBATCH --signal=TERM@120
#SBATCH --requeue
#SBATCH --open-mode=append

# A preemption signals this shell too. It must live until the node has left.
trap 'ended_by_slurm=1' TERM

srun python examples/spot.py --node "$SLURM_ARRAY_TASK_ID" "$@"
status=$?

# Slurm requeues a preempted job by itself, but not one that has stopped before its time limit.
if [[ $status == 143 && -z $ended_by_slurm ]]; then
    scontrol requeue "${SLURM_ARRAY_JOB_ID}_${SLURM_ARRAY_TASK_ID}"
fi
exit $status
