# `as USER COMMAND...` comes from teams.py. dan has no account.
# `try USER OPTIONS...` submits a job, and tells its fate. Slurm's own message is the last line of a refusal.
try() {
    echo -n "$*: "
    job=$(as "$1" sbatch --parsable -o /dev/null "${@:2}" --wrap 'exec sleep 600' 2> refusal) || { echo "refused: $(tail -1 refusal | sed 's/.*: //')"; return; }
    await "squeue -h -j $job -o '%T %r' | grep -E '^RUNNING|Assoc|QOS|Partition|Held|Begin'"
    squeue -h -j "$job" -o '%T %r account=%a qos=%q partition=%P'
}
clear() { echo "# $*"; squeue -h -o %F | xargs -r scancel; await '! squeue -h | grep .'; }
# `may USER COMMAND...` tells whether it succeeds. JOB is the latest job.
may() { local words=("${@//JOB/$job}"); as "${words[@]}" > /dev/null 2>&1 && echo "$*: done" || echo "$*: refused"; }

clear Membership
try ada; try bob; try bob -A vision; try cyd; try dan; try dan -A vision; try ada -A speech; try ada -A research; try ada -A nothing
try cyd -A speech; try cyd -A speech -p gpu; try ada -A VISION

clear QOS
try bob -q high; try bob -A vision -q high; try ada -q nothing; try ada -q high -t 61; try ada -q high --gres=gpu:2
try ada -q high; squeue -h -j "$job" -o %l; try ada -q high; try ada -q high

clear Partitions
try ada -p owned --gres=gpu:2; squeue -h -j "$job" -o '%C %l'
try cyd -p owned; try bob -p owned -N2; try bob -p owned -t 9:00:00; try ada -p urgent; try ada -p urgent -q high; try ada -p staff
try ada -p paused; try ada -p leaving; try ada -p gone; try ada -p nothing

clear The QOS of a partition
try bob -p small; try ada -p small -q high; try ada -p small --gres=gpu:2; try ada -p small -t 61; try ada -p small -t 9; try ada -p small -t 9

clear Limits of members
try cyd -c5; try cyd -a 1-4; try cyd -c4; try cyd; try cyd; try cyd; try bob -A vision -t 121; try bob -t 121; try bob -t 13:00:00

clear Limits along the tree
try ada --gres=gpu:4; try ada --gres=gpu:3; try ada --gres=gpu:1; try bob -A vision --gres=gpu:2; try bob --gres=gpu:2 -t 10
try cyd -A speech -p gpu --gres=gpu:1 -t 10; try cyd --gres=gpu:1

clear The budget
try bob --gres=gpu:2 -t 400; try bob --gres=gpu:1 -t 400; try bob --gres=gpu:1 -t 300; try bob --gres=gpu:1 -t 100; try bob -t 700

clear Privilege
try ada --nice=-1000; try ada --nice=10; try ada -t 30 -b now+1day
for change in TimeLimit=40 TimeLimit=20 Nice=-5 Nice=5 Priority=1000000 Account=speech Partition=staff Partition=gone QOS=high; do
    may ada scontrol update JobId=JOB $change
done
may bob scontrol hold JOB; may bob scontrol update JobId=JOB Comment=mine; may bob scancel JOB
for hold in uhold hold; do scontrol $hold "$job"; squeue -h -j "$job" -o %r; may ada scontrol release JOB; done
as ada scontrol uhold "$job" 2> /dev/null; may ada scontrol release JOB
may ada scontrol update PartitionName=gone State=UP; may ada scontrol create PartitionName=mine; may ada scontrol delete PartitionName=gone
may ada scontrol update NodeName=n1 State=DRAIN Reason=mine; may ada scontrol create reservation StartTime=now Duration=9 Nodes=n1 Users=ada

clear Views
say "sacctmgr -P show assoc format=account,parentname,user,partition,share,grptres,grptresmins,maxjobs,maxsubmit,maxtres,maxwall,qos"
say "sacctmgr show qos format=name,priority,maxwall,maxtres,maxtrespu,maxjobspu,maxsubmitpu"
say "sacctmgr -P show user format=user,defaultaccount"; say "sacctmgr -nP show account format=account"
for user in bob dan; do lines "as $user sacctmgr -n -s list user $user format=account%30"; done
say "as bob sshare -U -o account,user"; say "sshare -P -A research,speech,vision -u ada -o account,user,rawshares"
say "sinfo -a -S R -o '%R %a %g %s %p %M'"; say "scontrol show partition owned"; say "scontrol show partition small"
for report in 'cluster AccountUtilizationByUser' '-t hours -T gres/gpu cluster UserUtilizationByAccount' '-P user top'; do
    say "sreport $report start=2020-01-01 end=2020-02-01"
done

clear Changes of partitions
say scontrol update PartitionName=gon State=UP
say scontrol update PartitionName=gone State=UP DenyAccounts=teaching; try ada -p gone; try cyd -p gone
say scontrol update PartitionName=batch Default=NO; try ada
clear The end
