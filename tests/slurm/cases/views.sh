# Lists, with their usual columns and each of their fields.
sbatch -Q -J first -t 9 -w n1 --wrap 'exit 3'; is 1 FAILED
sbatch -Q -J run -N2 -n4 --ntasks-per-node=2 --gres=gpu:a100:4 -t 1-2:30 --comment=hi --mem=2G --wrap 'srun true; srun -n1 -N1 -w n1 false; srun sleep 300'
sbatch -Q -H -J held -t 9 -c2 --wrap true
sbatch -Q -d afterok:2 -p gpu -t 5 --wrap true
sbatch -Q --begin=2035-01-01T12:00 --wrap true
await "sacct -nP -j 2.2 | grep RUNNING"; is 5 PENDING; await "squeue -h -j 5 -o %r | grep Begin"; await "squeue -h -j 4 -o %r | grep Depend"
for line in squeue 'squeue -l' 'squeue -s' 'squeue -t all -S i' 'squeue --me -h -o %i --states R --name run' 'squeue -h -w n2 -o %b' \
    'squeue -h --only-job-state -j 2 -o %T' 'squeue -O jobid:4,name:.6,state:3x,partition' 'squeue -o "%.5i|%5P|%.3j"' "squeue -h -O 'partition:#t#,name:###a###'" \
    sinfo 'sinfo -l' 'sinfo -N -S N,P' 'sinfo -Nl -p gpu' 'sinfo -s' 'sinfo -R' 'sinfo -h --Node -p batch -o "%N %t %G %c %m %P"' \
    'sacct -j 1,2' 'sacct -b -j 1,2' 'sacct -X -p -j 1,2,3 -o jobid,jobname%3,state' 'sacct -o JobID,State,NodeList --parsable2 -j 1 -j 2' 'sacct -n -o state%-12,jobname%4 -s F -S now-1hour -E now' \
    'scontrol show job 1' 'scontrol show job 2' 'scontrol -o show job 3' 'scontrol show step 2.2' 'scontrol show node n1' 'scontrol show partition' \
    'sacctmgr -nP show qos format=name'; do
    say "$line"
done
each() { echo "\$ $1 FIELD"; for field in $2; do echo "$field: $(${1/FIELD/$field} 2>&1 | paste -sd@)"; done; }
each 'squeue -j 2,3 -S i -o %FIELD' "$(echo {a..r} {t..z} {A..Z})"
each 'squeue -j 2,3 -S i -O FIELD:@' "$(< "$CASES/fields/squeue")"
each 'squeue -s 2.2 -O FIELD:@' "$(< "$CASES/fields/steps")"
each 'sinfo -p batch -o %FIELD' "$(echo {a..i} {l..p} {r..w} z {A..I} {L..P} {R..V} X Y Z)"
each 'sinfo -p batch -O FIELD:@' "$(< "$CASES/fields/sinfo")"
each 'sacct -P -j 1,2.1,3 -o FIELD' "$(< "$CASES/fields/sacct")"
# The keys of JSON, by their depth.
keys() { echo "\$ $* --json"; "$@" --json | sed '/^  "meta"/,/^  }/d' | grep -Eo '^ {6,14}"\w*":' | grep -Ev '"(set|infinite|number)"' \
    | sed 's/  /./g; s/^...//; s/[":]//g' | sort -u | xargs -n 10; }
keys squeue -j 2; keys sacct -j 1; keys scontrol show node n1; keys scontrol show partition batch; keys sinfo -p batch
scancel -u "$USER"; is 2 CANCELLED; is 3 CANCELLED; await "! squeue -h | grep ."; await "! sacct -nP -j 2 | grep RUNNING"
say "sacct -P -j 2,3 -o jobid,state,exitcode"
sbatch -Q -a 0-5%2 -w n1 --wrap 'sleep 300'; await "[ \$(squeue -h -t R | wc -l) = 2 ]"; is 6_1 RUNNING; await "squeue -h -o %r | grep JobArray"
say squeue; say squeue -r; say "sacct -XP -j 6 -o jobid,state"
scancel 6_1 '6_[2-3]'; is 6_4 RUNNING; await "! squeue -h -t CG | grep ."
# Slurm's order of these varies between runs.
lines squeue -r; scancel 6
