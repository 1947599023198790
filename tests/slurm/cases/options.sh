# Each option has its effect, in a job and in a step.
run() { say sbatch -Q -W -o out "$*"; cat out; }
shown() { job=$(sbatch -H --parsable $1 --wrap true 2> /dev/null); echo "$1:" $(scontrol show job $job | grep -Eo "\<($2)=[^ ]*"); scancel $job; }
idle() { await '! squeue -h | grep .'; }

echo read > in-wrap
run "--input=in-%x --wrap cat"
run "--wrap 'echo \$((SLURM_TASK_PID - \$\$)); srun sh -c \"echo \\\$((SLURM_TASK_PID - \\\$\\\$))\"'"
(ulimit -Sn 123; run "--propagate=NOFILE --wrap 'ulimit -Sn'"; say "srun --propagate=NOFILE sh -c 'ulimit -Sn'")
printf '#!/bin/sh\n#PBS -N pbs -l nodes=2:ppn=3\necho $SLURM_JOB_NAME $SLURM_NNODES $SLURM_NTASKS\n' > pbs; run pbs
printf '#!/bin/sh\n#BSUB -J lsf -n 3\necho $SLURM_JOB_NAME $SLURM_NTASKS\n' > lsf; run lsf
shown '--deadline=2035-01-01T12:00 -t 30 --time-min=20' 'Deadline|TimeMin|TimeLimit'
shown '-G1 --gpu-bind=closest --oversubscribe --input=/etc/hosts' 'TresBind|OverSubscribe|StdIn'
for options in '-t 11' --time-min=11 '-b now+700'; do say "sbatch --deadline=now+600 $options --wrap true 2> /dev/null"; done
run "--deadline=now+630 -t 30 --time-min=5 --wrap 'squeue -h -j \$SLURM_JOB_ID -o %l | cut -d: -f1'"
for options in --hold --begin=now+1hour; do say "srun --immediate $options true 2>&1 | grep -o 'Unable to allocate resources'"; done

say "srun -Q -l -o both -w n1 echo one : -w n2 echo two; sort both"
lines "salloc -Q -w n1 : -w n2 srun -l --het-group=1 echo second : --het-group=0 echo first"
say "srun -m '*:*' printenv SLURM_DISTRIBUTION"
say "srun -N2 --gpus=5 printenv CUDA_VISIBLE_DEVICES 2> /dev/null | tr , '\n' | wc -l"
say "salloc -N2 --gpus=5 srun printenv CUDA_VISIBLE_DEVICES 2> /dev/null | tr , '\n' | wc -l"
say "srun -N1-2 --use-min-nodes printenv SLURM_NNODES"
printf 'n2*2\nn1\n' > hosts
lines "SLURM_HOSTFILE=hosts srun -l printenv SLURMD_NODENAME"
lines "salloc -Q -N2 --exclusive srun -l -N2 -n4 -m block,pack printenv SLURM_NODEID"
say "salloc -Q -N2 srun -N1 -C none true 2> /dev/null"
say "salloc -Q -N2 srun -N1 -w n1 -x n1 true 2> /dev/null"
say "salloc -Q --mem=100 srun --mem=200 true 2>&1 | grep -o 'Memory.*'"
echo 'for n in 1 2; do srun -Q -n1 --exact --mem=80 sh -c "echo begins; sleep 1; echo ends" & done; wait' > turns
say "salloc -Q -N1 -n2 --mem=100 sh turns"
say "salloc -Q srun -t 7 squeue -hs -o %l"
say "SRUN_OUTPUT=named srun echo routed > /dev/null; cat named"
say "srun --task-prolog=/bin/false echo runs 2> /dev/null"
say "srun -v -w n1 -n2 -t 5 true 2>&1 | grep -E ': (ntasks|time|jobid|launching)' | sed -E 's/(jobid |StepId=)[0-9]+/\1/'"
say "srun -w n1 -n3 -W1 sh -c '[ \$SLURM_PROCID = 1 ] || exec sleep 60' 2>&1 | grep -Eo 'tasks? [0-9,]*: (running|exited)'"

# Each name in a job's variables is one that the commands know.
run "-w n2 --wrap 'for node in \$SLURMD_NODENAME \$(scontrol show hostnames); do sinfo -h -p batch -n \$node -o %N;" \
    "squeue -h -t R -w \$node -o %j; sbatch -Q -W -w \$node -o inner --wrap \"printenv SLURMD_NODENAME\"; cat inner; done'"
say "squeue -h -w n9"
for what in lic res step; do say "scontrol show $what --json | head -c 1; echo"; done

idle; blocker=$(sbatch --parsable -N2 --exclusive --wrap 'srun sleep 300; sleep 300'); await "squeue -hs -o %i | grep -F $blocker.0"
say "sacct -nXP -j 1 -s R -S now-1hour -E now -o state; sacct -S now -E now-1hour 2> /dev/null"
late=$(sbatch --parsable --deadline=now+63 -t 1 --wrap true); is $late DEADLINE
say 'squeue -h -t all -j $late -o "%T %r"'
say 'echo n | scancel -i $blocker | tr -d 0-9; squeue -h -o %T'
say 'echo y | scancel -i $blocker.0 | tr -d 0-9; await "! squeue -hs -o %i | grep -F $blocker.0"; squeue -h -o %T'
say 'echo y | scancel -i -n wrap | tr -d 0-9; idle; echo'
