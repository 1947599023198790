# What is refused. Berth says why before Slurm's own last line.
last() { say "$* 2>&1 | tail -1; (exit \${PIPESTATUS[0]})" | sed 's/ 2>&1 | tail.*//'; }
sbatch -Q -W --wrap true
for options in '-p none' -N3 --gres=gpu:9 --mem=1T -c99 '-C none' '-w n9' '-x n1,n2' '-N2 -x n2' --reservation=none '-d afterok:999' --foo '-t x' --mem=1x; do
    last "sbatch $options --wrap true"
done
echo true > plain
say sbatch none; say sbatch plain; say sbatch
say "printf '#!/bin/sh\r\necho\r\n' | sbatch"
say "printf '#!/bin/sh\n#SBATCH -J a b\n' | sbatch"
say "sbatch -n2 -N4 -H --parsable --wrap true > /dev/null; scancel -t PD"
for line in 'squeue -j 999' 'squeue -j 998,999' 'squeue -j 1' 'squeue --only-job-state -j 999 -o %T' 'sacct -j 999' 'scancel 999' 'scancel 1' \
    'scancel -s USR1 999' scancel 'scancel x' 'scontrol show job 999' 'scontrol requeue 999' 'scontrol show node x' 'scontrol show partition x' \
    'scontrol foo' 'scontrol show foo' 'sacct -o foo' 'scontrol show hostnames' 'scontrol show res' 'sbatch -V | cut -d\  -f2' \
    'scontrol create reservation reservationname=r start=2035-01-01T12:00 duration=60 users=$USER nodes=n1 flags=maint' 'scontrol show res' 'sinfo -T' \
    'scontrol delete reservationname=r' 'scontrol update nodename=n2 state=drain reason=fix' sinfo 'sinfo -R -o "%E %N"' \
    'scontrol update nodename=n2 state=resume' "scontrol show config | grep -cE '^(MinJobAge|MaxArraySize) '"; do
    say "$line"
done
say "sbatch -M all -H --parsable --wrap true | cut -d';' -f2; squeue -M all -o %T; scancel -t PD"
say "printf 'show licenses\nshow hostnames n[1-2]\n' | scontrol | grep -v '^scontrol: *$' | sed 's/^scontrol: .*//' | grep ."
say "scontrol -Q show job 999"
for options in '--mail-type=FAIL' '--mail-type=END --mail-user=%u@example.org' '-n2 --ntasks-per-socket=2' --licenses= '-d afterany:999' "-J $(printf '%0256d' 0)"; do
    echo "${options::40}: $(sbatch -H $options --wrap true 2>&1 | tr -d 0-9)"
done
job=$(sbatch -H --parsable --wrap true); scancel -t PD
say 'scontrol show job $job | grep -o "StartTime=[^ ]*"'
