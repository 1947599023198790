# Which tasks run where, with how many CPUs and which GPUs.
cat > steps <<'X'
told='echo $SLURMD_NODENAME/$SLURM_PROCID/$SLURM_LOCALID/c$SLURM_CPUS_ON_NODE/g$CUDA_VISIBLE_DEVICES'
for options; do echo "-- $options: $(srun $options sh -c "$told" 2>&1 | grep -v honor | sort | paste -sd' ')"; done
X
say "salloc -Q -N2 --ntasks-per-node=3 -c2 --gres=gpu:4 bash steps '' -n2 -n4 '-N1 -w n1' '-N1 -n2 -w n1' '-n1 -w n2' '-w n2' --ntasks-per-node=1" \
    "'-n2 --ntasks-per-node=1' -n7 '-n7 -O' '-n4 -m cyclic' '-n2 --gpus-per-task=1' '-N1 -n1 -w n1 --gres=gpu:1' '-N1 -n1 -w n2 -G1'" \
    "'-N1 -n1 -w n1 --gres=none' '-N1 -n1 --gres=gpu:5' -N3 '-r1 -N1 -n1' '-x n1 -N1 -n1' -c1 '-n4 --gpu-bind=closest'" \
    "'-n4 --gpu-bind=single:1' '-n4 --gpu-bind=map_gpu:1,0' '-w n9'"
say "salloc -Q -N2 bash steps '' -n4 --ntasks-per-node=2"
say "salloc -Q -N2 --exclusive --gres=gpu:4 bash steps '' -n3 --ntasks-per-node=2 -c4 '-n1 -N1 -w n2 --exact'"
say "salloc -Q -N2 -c4 bash steps '' -c1 '-n4 -c1' -n4"
say "salloc -Q -w n1 --gpus-per-node=4 --ntasks-per-gpu=1 bash steps ''"
say "salloc -Q -w n1 -n4 --gpus-per-task=1 bash steps '' -n1 -n2"
printf '0 echo first %%t\n* echo other %%t %%o\n' > programs
lines "srun -w n1 -n3 -l --multi-prog programs"
cat > side <<'X'
#!/bin/bash
for n in 1 2; do srun -n1 --exact --mem=100 --gres=gpu:2 bash -c "touch began$n; await [ -e began1 -a -e began2 ]; echo \$CUDA_VISIBLE_DEVICES" & done
wait
X
lines "salloc -Q -w n1 -n2 --mem=1G --gres=gpu:4 bash side"
lines "salloc -Q -w n1 -n2 : -w n2 --gres=gpu:1 srun -l --het-group=0,1 printenv SLURMD_NODENAME"
lines "srun -Q -l -w n1 -n2 echo one : -w n2 echo other"
