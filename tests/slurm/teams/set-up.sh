# Gives the real Slurm its users, accounts and rules, and dumps them for the import. The mount ends with the namespace.
set -e
site=$(dirname "$0") uid=2000
cp /etc/passwd /run/passwd
for user in ada bob cyd dan; do echo "$user:x:$((uid++)):100::/:/bin/sh" >> /run/passwd; done
mount --bind /run/passwd /etc/passwd
chmod 777 .
while read -r line; do sacctmgr -Qi $line > /dev/null; done <<'X'
modify qos normal set Flags=DenyOnLimit MaxTRESPerUser=gres/gpu=3
add qos high Flags=DenyOnLimit Priority=100 MaxWall=60 MaxTRESPerJob=gres/gpu=1 MaxJobsPerUser=1 MaxSubmitJobsPerUser=2
add account research Fairshare=3 GrpTRES=gres/gpu=5
add account vision Parent=research Fairshare=3 QOS=normal,high DefaultQOS=normal GrpTRES=gres/gpu=4
add account speech Parent=research GrpTRESMins=gres/gpu=600 MaxWall=12:00:00
add account teaching MaxJobs=1 MaxSubmitJobs=3 MaxTRESPerJob=cpu=4
add user ada Account=vision
add user bob Account=speech,vision DefaultAccount=speech
modify user bob where Account=vision set QOS=normal MaxWall=120
add user cyd Account=teaching
add user cyd Account=speech Partition=gpu
X
cat "$site/rules.conf" >> /etc/slurm/slurm.conf
scontrol reconfigure
await "sinfo -h -p owned -o '%t %D' | grep -x 'idle 2'"
sacctmgr -Q dump berth File=/run/dump > /dev/null 2>&1
grep -v '^#' /run/dump > "$site/accounts.cfg"
sacctmgr -P show qos > "$site/qos.txt"
