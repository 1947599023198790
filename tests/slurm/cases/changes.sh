# Jobs that wait: conditions, what can be changed of them, and holds of arrays and their elements.
sbatch -Q -H --wrap true; sbatch -Q -H --wrap false
say "sbatch -d 'afterok:1?afterok:2' --wrap true; sbatch -d after:2+10 --wrap true; squeue -h -j 3,4 -S i -o %E"
say scontrol release 2; is 2 FAILED; say "squeue -h -j 3,4 -o %T"
say scontrol release 1; is 3 COMPLETED; await "! squeue -h -t R,CG | grep ."; say "squeue -h -o %i"; scancel 4
sbatch -Q -H -J first --wrap true; sbatch -Q -t 9 -d afternotok:5 --wrap 'echo $SLURM_JOB_PARTITION $SLURMD_NODENAME'
say "scontrol update jobid=6 dependency=afterany:5 partition=gpu excnodelist=n1; squeue -h -j 6 -o '%E %P %x %l'"
for change in dependency=afterany:6 partition=none; do say "scontrol update jobid=5 $change 2> /dev/null"; done
say "scontrol update jobid=6 starttime=2035-01-01T12:00 dependency="; await "squeue -h -j 6 -o %r | grep Begin"; say "squeue -h -j 6 -o '%S %E'"
say "scontrol update jobid=6 starttime=now"; is 6 COMPLETED; cat slurm-6.out
say "scontrol release name=first"; is 5 COMPLETED
printf '#!/bin/bash\nuntil [ -e go ]; do sleep 0.1; done\n' > waits
array=$(sbatch --parsable -a 1-4 -w n1 --exclusive waits); is ${array}_1 RUNNING
say "scontrol update jobid=${array}_1 partition=gpu 2>&1 | grep -o 'Job is no longer pending execution'"
say "scontrol hold $array"; touch go; is ${array}_1 COMPLETED
say "scontrol release ${array}_3"; is ${array}_3 COMPLETED; await "! squeue -h -t R,CG | grep ."; say "squeue -hr -S i -o '%K %T'"
scontrol release $array 2> /dev/null; is ${array}_4 COMPLETED; is ${array}_2 COMPLETED
say 'sacct -nXP -j $array -o jobidraw | grep -cx $array'
array=$(sbatch --parsable -H -a 1-400 -o 'element%a' --wrap 'echo $SLURM_ARRAY_TASK_ID')
scontrol release ${array}_300; await "[ -s element300 ]"; await "! squeue -h -t R,CG | grep ."; say "cat element*; squeue -hr | wc -l"
scancel $array
