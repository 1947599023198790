# Who gets a signal, what a job has time for when it is cancelled, and how it comes back.
cat > task <<'X'
#!/bin/bash
trap 'echo task $SLURM_PROCID: USR1 >> heard' USR1
trap 'sleep 1; echo task $SLURM_PROCID: saved >> heard; exit' TERM
touch ready$SLURM_PROCID
while true; do sleep 0.1; done
X
cat > script <<'X'
#!/bin/bash
trap 'echo script: USR1 >> heard' USR1
srun bash task &
while true; do wait; done
X
heard() { await "[ \$(wc -l < heard) = $1 ]"; sleep 0.5; sort heard; : > heard; }
sbatch -Q -N2 script; await "[ -e ready0 -a -e ready1 ]"
say scancel -s USR1 1; heard 2
say scancel -b -s USR1 1; heard 1
say scancel -s USR1 1.0; heard 2
say scancel 1; heard 2
cat > again <<'X'
#!/bin/bash
#SBATCH --open-mode=append -o again.out
echo "start ${SLURM_RESTART_COUNT:-0} of job $SLURM_JOB_ID"
[ -n "$SLURM_RESTART_COUNT" ] || { scontrol requeue $SLURM_JOB_ID && echo returned; sleep 60; }
X
say sbatch again; is 2 COMPLETED; grep -v ^berth again.out | sed 's/^slurmstepd.*JOB 2 ON n./JOB/'
say "sacct -DXP -j 2 -o jobid,state"
sbatch -Q -H --wrap true
say "scontrol update jobid=3 timelimit=90 jobname=other comment=changed; squeue -h -j 3 -o '%l %j %k'"
say "scontrol release 3"; is 3 COMPLETED
told() { await "grep 'JOB.*CANCELLED' $1"; [ -z "$2" ] || await "grep 'STEP.*CANCELLED' $1"; grep -o '\*\*\*.*' $1 | sort; }
rm ready*; sbatch -Q -w n1 -o out -e errors --wrap 'srun sh -c "touch ready0; exec sleep 300"'; await "[ -e ready0 ]"
say scancel 4; told errors step
sbatch -Q -w n2 -o out --wrap 'touch ready1; sleep 300'; await "[ -e ready1 ]"
say scontrol requeuehold 5; told out
