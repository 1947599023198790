# The steps of outputs.rs. They run in the cluster's directory.

# submit NAME KEY...
submit() {
    printf '%s\n' 'gpus = 1' 'upload = "code"' 'download = ["*.bin"]' "${@:2}" > "$1.toml"
    berth submit --parsable "$1.toml" > "$1.id" 2> notes || { cat notes >&2; false; }
    grep 'scales down' notes >> warnings || true
}

# Eight tasks: a plain job, a gang, an array with its own output files, two failed attempts and a cancelled job.
run_jobs() {
    berth run --gpus 1 -- true
    mkdir code
    echo 'seq 100000; echo "rank $RANK" >&2; echo weights > model-$RANK.bin' > code/train.sh
    cat > code/fail.py <<'END'
import hashlib, json, os, pathlib, socket, sys

attempt = int(os.environ["BERTH_ATTEMPT"])
if resume := os.environ.get("BERTH_RESUME_FROM"):
    sys.exit("Error: resumed " + pathlib.Path(resume, "state").read_text())
path = pathlib.Path(os.environ["BERTH_CHECKPOINT_DIR"], "step-5")
path.mkdir()
(path / "state").write_text("five")
files = [{"path": "state", "bytes": 4, "sha256": hashlib.sha256(b"five").hexdigest()}]
agent = socket.socket(socket.AF_UNIX)
agent.connect(os.environ["BERTH_SOCKET"])
for message in (
    {"type": "hello", "version": 1, "rank": 0, "epoch": attempt, "pid": os.getpid()},
    {"type": "checkpoint", "step": 5, "path": str(path), "files": files, "seconds": 0.1},
):
    agent.sendall(json.dumps(message).encode() + b"\n")
next(line for line in agent.makefile() if json.loads(line)["type"] == "ack")
sys.exit("Error: started afresh")
END
    submit gang 'command = "sh train.sh"' 'workers = 2'
    berth wait "$(<gang.id)"
    submit array 'command = "sh train.sh"' 'array = "0-1"' 'output = "log-%a.txt"'
    berth wait "$(<array.id)"
    submit failed 'command = "python3 fail.py"' 'restart.max_restarts = 1'
    submit cancelled 'command = ["sh", "-c", "echo begun; sleep 600"]'
    eventually says begun berth logs "$(<cancelled.id)"
    berth cancel "$(<cancelled.id)"
    berth wait "$(<failed.id)" "$(<cancelled.id)" || true
}

has_saved() {
    test "$(find . -name '*.saved' | wc -l)" = "$1"
}

has_expired() {
    test -z "$(find store -path '*/epoch-*' -type f)"
}

is_pool_down() {
    ! compgen -G 'pool/burst-*/pid' && ! berth nodes | grep burst- | grep -vi terminated
}

# The example provider leaves the disks.
lose_pool() {
    eventually is_pool_down
    chmod -R u+w pool
    rm -r pool/burst-*
}

check_jobs() {
    gang=$(<gang.id) array=$(<array.id) failed=$(<failed.id)
    berth logs "$gang" --stdout | cmp - <(seq 100000)
    test "$(berth logs "$gang" --stdout --tail 1)" = 100000
    says 'rank 1' berth logs "$gang" --all --stderr
    says 'rank 0' berth logs "${array}_1" --tail 1
    says 'started afresh' berth logs "$failed" --attempt 1
    says 'resumed five' berth logs "$failed"
    says begun berth logs --follow "$(<cancelled.id)"

    rm -rf results
    berth fetch "$gang" --rank 1 --to results
    berth fetch "$array" --to results
    says weights cat results/model-1.bin
    says weights cat "results/${array}_1/model-0.bin"
}

# Each attempt writes a file of its own, on a new machine with the same name.
run_on_two_instances() {
    mkdir code
    submit parts 'command = "touch part-$BERTH_ATTEMPT.bin; echo begun $BERTH_ATTEMPT; test $BERTH_ATTEMPT = 2 || sleep 600"'
    parts=$(<parts.id)
    eventually says 'begun 1' berth logs "$parts"
    berth pause "$parts"
    lose_pool
    berth resume "$parts"
    berth wait "$parts"
}

results_of() {
    berth job "$1" -o json | python3 -c 'import json, sys; print(*(at["state"] for at in json.load(sys.stdin)["results"]))'
}

# More attempts than a job's record keeps, each with a file.
run_many_attempts() {
    mkdir code
    submit many 'command = "touch part-$BERTH_ATTEMPT.bin; echo begun $BERTH_ATTEMPT; sleep 600"' 'grace = "1s"'
    many=$(<many.id)
    for attempt in $(seq 18); do
        eventually says "begun $attempt" berth logs "$many"
        berth pause "$many"
        eventually says '"current_attempt": null' berth job "$many" -o json
        test "$attempt" = 18 || berth resume "$many"
    done
}

check_requeue() {
    berth requeue "$(<failed.id)"
    eventually says 'resumed five' berth logs $(($(<cancelled.id) + 1)) --attempt 1
}

check_loss() {
    for command in logs fetch requeue; do
        says 'was terminated by its pool' berth $command "$(<failed.id)"
    done
}

# A batch script with a step and two output files, and a service.
run_script_and_service() {
    berth run --gpus 1 -- true
    berth slurm install slurm
    mkdir work
    (cd work && PATH=$OLDPWD/slurm:$PATH sbatch --parsable --gres=gpu:1 --error=errors.txt \
        --wrap 'echo script; srun echo step; echo trouble >&2') > script.id
    berth wait "$(<script.id)"

    printf '%s\n' 'kind = "service"' 'gpus = 1' 'ready = { command = "true" }' \
        'command = ["sh", "-c", "echo listening; exec sleep 600"]' > service.toml
    berth submit --parsable service.toml > service.id
    eventually says listening berth logs "$(<service.id)"
    berth cancel "$(<service.id)"
    berth wait "$(<service.id)" || true
}

check_script_and_service() {
    # On a real node, the script's files would be gone with the disk.
    rm -r work
    test "$(berth logs "$(<script.id)" --stdout)" = $'script\nstep'
    says trouble berth logs "$(<script.id)" --stderr
    says listening berth logs "$(<service.id)"
}
