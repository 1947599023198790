"""What no real Slurm is there to compare with: images, terminals, certificates, keys, and masters that die."""

import os
import sys
import tempfile
from pathlib import Path

from clusters import HERE
from test_clients import Case

sys.path.append(str(HERE.parent / "people"))
from images import root_file_system


class Scripts(Case):
    def test_berth_submits_a_script_and_its_keys_count(self):
        script = r"#!/bin/sh\n#SBATCH -J twice -o out --open-mode=append\n#BERTH restart = { max_restarts = 1, backoff = \"0s\" }\necho $KEPT; exit 1\n"
        told = f"printf '{script}' > job; KEPT=private berth submit --wait job > /dev/null 2>&1; grep -c private out"
        self.says(f"{told}; {{ berth job 1 -o json; scontrol show job 1; }} | grep -c private", "2", "0")
        refusal = "sbatch: error: #BERTH takes no `gpus`: a script says that with #SBATCH"
        self.says(r"printf '#!/bin/sh\n#BERTH gpus = 1\n' | sbatch", refusal)
        self.says(r"""printf '#!/bin/sh\n#BERTH checkpoint.watch = "out/*"\n' | sbatch -H 2>&1 | grep -c 'has no effect'""", "1")

    def test_berth_sbatch_wraps_a_command_and_its_priority_reads_as_set(self) -> None:
        self.says("berth sbatch --parsable -b now+1hour --wrap true; scontrol update JobId=1 Priority=7; squeue -h -o %Q", "1", "7")

    def test_outlines_of_jobs_give_each_field_as_whole_jobs_do(self):
        script = """
            printf '#!/bin/sh\\nsleep 600\\n' > job
            all='-Q -A vision -q high --wckey=key -w n1 -x n2 -e err -t 9 -c2 --mem=1G --gres=gpu:a100:1 -C a100 --nice=3 --no-requeue'
            sbatch $all --comment=b job; sbatch $all --comment=a -d afterok:1 job; sbatch $all --comment=c -H -a 1-4%2 job; is 1 RUNNING
            same() { [ "$(squeue -h -O "$1:@")" = "$(squeue -h -O "$1:@,Comment:" | sed 's/.$//')" ]; }
            # Clocks go on between two calls.
            differ=$(for field in $(squeue --helpFormat); do same $field || same $field || same $field || echo $field; done)
            echo differ: $differ; squeue -h -S k -o %F | xargs"""
        self.says(script, "differ:", "2 1 3")

    def test_a_queue_of_several_pages_has_each_job_once(self):
        jobs = r"""printf '[jobs.j%s]\ncommand = "true"\nhold = true\n' $(seq 2100) > all.toml; berth submit all.toml > /dev/null"""
        self.says(f"{jobs}; scancel 7; squeue -h | wc -l; squeue -h -t all -S i -o %i | cmp - <(seq 2100) && echo all", "2099", "all")

    def test_other_systems_lines_are_not_passed_over(self):
        refusal = "sbatch: error: Berth cannot translate `#PBS -l place=scatter`: write it as #SBATCH, or give --ignore-pbs"
        self.says(r"printf '#!/bin/sh\n#PBS -l place=scatter\n' > job; sbatch job; sbatch --ignore-pbs --parsable job", refusal, "1")

    def test_an_option_without_its_effect_gives_a_warning(self) -> None:
        script = "{ sbatch -QH --gpu-freq=low -N2 -G1 --wrap true; salloc -Q srun --begin=now+60 true; } 2>&1 | cut -d: -f3"
        warnings = [" --gpu-freq is ignored", " the job holds 2 GPUs instead of 1", " --begin is ignored"]
        self.says(f"{script}; sbatch -H --parsable --no-kill --wrap true 2>&1 | cat", *warnings, "3")

    def test_steps_see_the_gpus_that_each_node_holds(self) -> None:
        steps = "srun printenv SLURM_GPUS_ON_NODE | sort; srun -N1 -w n2 printenv SLURM_GPUS_ON_NODE; berth run -n2 true"
        script = f"sbatch -QW -N2 -G5 -o out --wrap '{steps}'; xargs < out; sacct -nP -j 1 -o alloctres | grep -o 'gpu=.' | xargs"
        self.says(script, "2 3 2", "gpu=5 gpu=3 gpu=5 gpu=2 gpu=4")
        self.says("srun -Q --exclusive --gpus-per-socket=1 --sockets-per-node=1 printenv SLURM_GPUS_ON_NODE", "4")

    def test_a_task_epilog_is_killed_only_on_request(self) -> None:
        script = r"""printf '#!/bin/sh\nsleep $NAP; echo done > file\n' > slow; chmod +x slow
            NAP=5.5 srun -Q --task-epilog=./slow true &
            BERTH_TASK_EPILOG_TIMEOUT=5 srun --task-epilog=./slow true 2>&1 | cut -d: -f3
            BERTH_TASK_EPILOG_TIMEOUT=1s srun -Q --export=NAP=600 --task-epilog=./slow true; echo $?; wait; cat file"""
        self.says(script, " BERTH_TASK_EPILOG_TIMEOUT", "srun: error: TaskEpilog failed status=9, killed after 1 s", "0", "done")

    def test_a_requeue_tells_which_elements_it_skips(self) -> None:
        array = "sbatch -QH -a 0-1 --wrap true; scontrol release 1_0; is 1_0 COMPLETED"
        requeues = "{ scontrol requeue incomplete 1 && scontrol requeue 1; } 2>&1 | cut -d';' -f1 | xargs"
        self.says(f"{array}; {requeues}", "scontrol: warning: the ended elements of job 1 (1) are not requeued")

    def test_a_job_starts_in_the_first_of_its_partitions_that_has_room(self) -> None:
        queues = "berth queue set batch --nodes n1; berth queue set gpu --nodes n2; sbatch --exclusive --wrap 'sleep 600'; is 1 RUNNING"
        self.says(f"{queues}; srun -Q -p batch,gpu printenv SLURM_JOB_PARTITION BERTH_NODE_NAME", "gpu", "n2")

    def test_a_released_element_of_a_held_array_has_its_own_line(self) -> None:
        script = "sbatch -H -a 0-2 -b now+1hour --wrap true; scontrol release 1_2; squeue -h -S r -o '%i %r'"
        self.says(script, "1_2 BeginTime", "1_[0-1] JobHeldUser")

    def test_the_first_host_of_a_job_can_be_reached(self) -> None:
        self.says("sbatch -QW -N2 -o out --wrap 'getent ahosts $(scontrol show hostnames | head -1)'; echo $?", "0")

    def test_a_step_has_the_limits_that_were_raised_for_it(self):
        self.says("ulimit -Ss 32768 -Sn 100; srun bash -c 'ulimit -Ss; [ $(ulimit -Sn) -gt 100 ] && echo more'", "32768", "more")

    def test_a_step_has_a_terminal_and_leaves_nothing_behind(self):
        left = "srun sh -c 'sleep 600 & echo $! > left'; await '! ps -o stat= -p $(cat left) | grep -v Z'"
        self.says(f"salloc -Q bash -c \"$(cat <<'X'\n{left}; srun --pty sh -c 'test -t 0 && echo terminal' | tr -d '\\r'\nX\n)\"", "terminal")

    def test_the_job_of_a_killed_srun_ends(self):
        self.says("srun -N2 sh -c 'touch runs; exec sleep 600' & await [ -e runs ]; kill -9 $!; await '! squeue -h | grep .' 2> /dev/null; squeue -h | wc -l", "0")

    def test_a_step_outlives_its_master(self):
        step = "srun -N2 sh -c 'touch runs; until [ -e go ]; do sleep 0.1; done; echo on' > out & await [ -e runs ]"
        # Its port is free only once all of its threads have ended.
        again = 'kill -9 $SCHEDULER_PID; touch go; await "! ps -L -o stat= -p $SCHEDULER_PID | grep -v Z"'
        again += '; step=$!; berth-scheduler --config "$SCHEDULER_CONFIG" 2> log & wait $step'
        self.says(f"{step}; {again}; cat out; is 1 COMPLETED; sacct -nP -j 1.0 -o state; kill $!", "on", "on", "COMPLETED")


class Steps(Case):
    def test_each_has_one_record_however_it_ends(self) -> None:
        script = """
            sbatch -QW -N2 -o out <<'X'
#!/bin/bash
srun true; berth run -n4 false; berth run -t 1s sleep 600
berth run -n1 sh -c 'touch one; exec sleep 600' & await [ -e one ]; scancel -s USR2 $SLURM_JOB_ID.3; wait
berth run -n1 sh -c 'touch two; exec sleep 600' & await [ -e two ]; kill -9 $!; await '! squeue -hs -o %i | grep -F .4'
X
            berth events --job 1 | grep -c 'step [0-9]'; berth job 1 | grep -c 'time limit'; sacct -nP -j 1 -o jobname,state,exitcode | tail -5"""
        self.says(script, "10", "1", "true|COMPLETED|0:0", "false|FAILED|1:0", "sleep|TIMEOUT|0:15", "sh|CANCELLED|0:12", "sh|CANCELLED|0:15")

    def test_a_step_in_a_step_stays_in_the_job_and_never_waits_for_its_caller(self) -> None:
        inner = "berth run -g1 -c1 printenv BERTH_JOB_ID BERTH_STEP_ID BERTH_STEP_HOLDS"
        script = f"berth run -g1 -c1 {inner}; for outer in 'berth run' srun; do \\$outer {inner} 2>&1 | grep -c 'step around it'; done"
        self.says(f'sbatch -QW -c2 --gres=gpu:2 -o out --wrap "{script}"; cat out', "1", "1", "0:2:2000", "1", "1")


class TimeLimit(Case):
    def test_it_ends_the_step_and_the_script_goes_on(self) -> None:
        script = "sbatch -QW -N2 -o out --wrap 'srun -t1 sleep 600; echo saved'; grep -c 'STEP 1.0 .* DUE TO TIME LIMIT' out; tail -1 out"
        self.says(f"{script}; sacct -nP -j 1 -o state", "1", "saved", "COMPLETED", "COMPLETED", "TIMEOUT")


class Images(Case):
    def test_steps_have_images_of_their_own(self):
        with tempfile.TemporaryDirectory() as name:
            os.environ["PATH"] = f"{Path(os.environ['APPTAINER']).parent}:{os.environ['PATH']}"
            root = root_file_system(Path(name))
            steps = [
                f"srun --container-image={root} --container-name=own --container-mounts=data:/data cat /etc/image /data/file",
                "srun -N1 -n1 --container-name=own sh -c 'cat /etc/image; echo $SENT $SLURM_STEP_ID'",
                "srun -N1 -n1 test ! -e /etc/image && echo outside",
                "srun --container-name=other true 2>&1 | grep -c 'give its --container-image'",
            ]
            script = "#!/bin/bash\n" + "\n".join(steps)
            told = f"mkdir data; echo mounted > data/file; SENT=sent sbatch -QW -N2 -o out <<'X'\n{script}\nX\ngrep -v ^WARNING out | sort"
            self.says(told, "1", "inside", "inside", "inside", "mounted", "mounted", "outside", "sent 1")
