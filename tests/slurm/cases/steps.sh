# Streams and exit codes of srun.
lines "srun -w n1 -n3 -l sh -c 'exit \$SLURM_PROCID'"
say "srun -w n1 sh -c 'kill -9 \$\$' 2>&1 | grep error"
say "srun -w n1 nosuch 2> /dev/null"
say "srun -w n1 -n2 -K sh -c '[ \$SLURM_PROCID = 0 ] && exit 3; exec sleep 60' 2>&1 | grep -v CANCELLED | grep error"
say "srun -w n1 -n2 -W1 sh -c '[ \$SLURM_PROCID = 0 ] && exit 0; exec sleep 60' 2> /dev/null"
say "srun -w n1 -n2 sh -c '[ \$SLURM_PROCID = 0 ] && exit 3; sleep 1; echo goes on' 2> /dev/null"
lines "echo typed | srun -N2 -l cat"
lines "echo typed | srun -N2 -l -i 1 cat"
lines "srun -w n1 -n11 -l printf x"
say "seq 300000 | srun -n1 cat | md5sum"
say "srun"
say "srun -w n1 -n2 -o 'x%t.%s.%j' -l echo hi; head x?.*"
say "srun -N2 -o all -e errors sh -c 'echo out; echo error >&2'; srun --open-mode=append -e errors ls /none 2> /dev/null; cat errors"
say "srun -D /usr pwd"
say "umask 027; srun sh -c umask; umask 022"
say "A=1 B=2 srun --export=A,C=3 /bin/sh -c 'echo \$A-\$B-\$C'"
printf '#!/bin/sh\necho export SET=prolog\necho print said\n' > prolog; chmod +x prolog
say "srun --task-prolog=$PWD/prolog printenv SET" | sed "s|$PWD|.|"
say "salloc sh -c 'exit 4' 2>&1 | grep -E 'Granted|Relinq'; salloc -Q sh -c 'exit 4'"
say "sbatch -Q -W --wrap 'exit 3'"
say "sbatch -Q -W --wrap 'kill -9 \$\$'"
say "sbatch -Q -W -a 1-3 --wrap 'exit \$SLURM_ARRAY_TASK_ID'"
say "salloc -w n1 true 2>&1 | grep ready"
say "salloc -Q -N2 --ntasks-per-node=4 srun -Q -n1 printenv SLURMD_NODENAME : -n2 printenv SLURMD_NODENAME | sort | uniq -c | awk '{print \$1}' | sort"
await "! squeue -h | grep ."
job=$(sbatch --parsable -a 1-2 -w n1 --wrap 'sleep 300'); is ${job}_1 RUNNING; is ${job}_2 RUNNING
say 'for id in $job ${job}_1; do srun --jobid $id --overlap echo inside; done'
say 'sinfo -h -p batch -t allocated -o %N'
say 'scontrol hold ${job}_1; scontrol release ${job}_1; scontrol release ${job}_1'; scancel $job
salloc -Q --no-shell -J kept; job=$(squeue -h -n kept -o %i)
(srun --jobid $job sh -c 'touch runs; exec sleep 300' & await "[ -e runs ]"; kill -STOP $!; scancel $job.0; kill -9 $!; wait) 2> /dev/null
await "sacct -nP -j $job.0 -o state | grep CANCELLED"; scancel $job
