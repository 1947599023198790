# What scripts and tasks are told. docs/reference/slurm.md has the variables that are left out here.
cat > told <<'X'
#!/bin/bash
/usr/bin/env | /usr/bin/grep -E '^(SLURM|RANK|MASTER_|WORLD_SIZE|LOCAL_RANK|OMP_|CUDA_VISIBLE_DEVICES=.)' | /usr/bin/sort | /usr/bin/grep -Ev \
    '^SLURM(_(CONF|.*_PID|.*_TIME|.*_PORT|SCRIPT_CONTEXT|UMASK|CLUSTER_NAME|SUBMIT_(HOST|DIR)|JOB_(UID|GID|GROUP)|TRES_.*|GET_USER_ENV|MEM_PER_CPU|GPUS_PER_(NODE|TASK)|DISTRIBUTION|OOM_KILL_STEP)|D_(DEBUG|TRES_.*))(_HET_GROUP_.)?='
X
chmod +x told
run() { say sbatch -Q -W -o out "$*"; cat out; }
run "-w n1 told"
printf '#!/bin/bash\n#SBATCH -N2 --tasks-per-node 2 # why\n#SBATCH -c2\n./told\nsrun -o task%%t ./told\necho; cat task3\n#SBATCH -N9\n' > script
run "--gres=gpu:4 --mem=1G -t 10 -A $USER -J named script"
say "srun -w n2 -n2 -o task%t ./told; cat task1"
say "salloc -Q -w n1 -n2 ./told"
(umask 027; run "--export=NONE --wrap 'umask; echo \$USER'")
greet() { echo "function of $1"; }; export -f greet
printf '#!/bin/bash\ngreet script; echo ${#LONG} "$@"; srun bash -c "greet task; echo \\${#LONG}"\n' > long
LONG=$(printf '%40000s' x) run "long 'two  words' -x"
A=1 run "--export=ALL,B=2 --wrap 'echo \$A-\$B'"
A=1 run "--export=B=2 --wrap 'echo \$A-\$B; srun /bin/sh -c \"echo \\\$B\"'"
A=1 run "--export=NONE --wrap 'echo \$A-; scontrol show hostnames a[1-2]'"
run "--wrap 'bash -lc \"scontrol show hostlist a1,a2\"'"
run "-o out%a -w n1 -a 1-3:2%1 --gpus-per-task=2 -n2 --mem-per-gpu=1G --cpus-per-gpu=2 --wrap './told | grep -v JOB.*ID='" > /dev/null; cat out3
cat > own <<'X'
#!/bin/bash
scontrol show job $SLURM_JOB_ID | grep Command=
scontrol write batch_script $SLURM_JOB_ID - | cmp - own && echo written
sbatch -Q -W -o inner --wrap 'echo $SLURM_LOG_DIR'; cat inner
X
SLURM_LOG_DIR=logs run own
cat > components <<'X'
#!/bin/bash
#SBATCH -n1 -c3 -w n1 -J head -p batch -t 5
#SBATCH hetjob
#SBATCH -n2 -w n2 -J trainer -p gpu -t 5 --gres=gpu:1
echo $SLURM_JOB_NAME_HET_GROUP_1 $SLURM_JOB_PARTITION_HET_GROUP_1; squeue -h -t R -n head,trainer -S i -o '%j %P'
told='test $SLURM_PROCID != 1 || echo $SLURM_NODELIST $SLURM_JOB_NODELIST $SLURM_JOB_NUM_NODES $SLURM_JOB_CPUS_PER_NODE $SLURM_CPUS_PER_TASK'
for groups in 1 0,1; do srun --het-group=$groups sh -c "$told"; done
scontrol show job $SLURM_JOB_ID+1 | grep -o 'HetJobOffset=.'
X
run components
