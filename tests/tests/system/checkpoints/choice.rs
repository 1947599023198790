//! Which checkpoint a job goes on from: one that its owner has chosen, and none that is wrongly blamed.

use crate::bucket::assert_fails;
use crate::harness::{run_as, small_cluster};

/// Writes `job.toml`, whose program saves each of its `LAST` steps, and notes in `starts` where it has begun. It finds the
/// newest checkpoint by itself, and waits for each to be registered. With `HOLDS`, it does not end.
const PRELUDE: &str = r#"set -e
cat > train.sh <<'END'
mkdir -p out
newest=$(ls out | sort | tail -n 1)
step=$(cat "out/${newest:-none}" 2>/dev/null || echo 0)
echo "$step" >> starts
while [ "$step" -lt "$LAST" ]; do
    step=$((step + 1))
    echo "$step" > "out/step-$step"
    until ls "$BERTH_CHECKPOINT_DIR"/watched-$step/berth-manifest.json >/dev/null 2>&1; do sleep 0.1; done
done
[ -z "$HOLDS" ] || sleep 600
END
printf '%s\n' 'command = "sh train.sh"' 'env.LAST = "3"' 'checkpoint = { watch = "out/step-*", grace = "0s" }' > job.toml
saved() { until berth events --job "$1" | grep -q "checkpoint at step $2"; do sleep 0.1; done; }
started() { until [ "$(wc -l < starts)" -ge "$1" ]; do sleep 0.1; done; }
"#;

#[tokio::test]
async fn job_goes_back_to_a_step_whether_paused_running_or_cancelled() {
    let cluster = small_cluster().await;
    let script = format!(
        "{PRELUDE}{{
        berth submit job.toml --set env.HOLDS=1; saved 1 3
        berth pause 1; berth resume 1 --step 2; started 2
        until berth job 1 | grep -Eq '^ +2 +3 '; do sleep 0.1; done
        berth requeue 1 --step 2; started 3
        until berth job 1 | grep -Eq '^ +3 +3 '; do sleep 0.1; done
        berth cancel 1; berth wait 1 || true
        berth requeue 1 --step 2 --set env.LAST=2 --set env.HOLDS=; berth wait 2
        }} >&2
        echo $(cat starts) $(ls out)"
    );
    let output = run_as(&cluster, "ada", &script).await.ok().unwrap();
    assert_eq!(output, "0 2 2 2 step-1 step-2");
    let absent = run_as(&cluster, "ada", "berth requeue 1 --step 7").await;
    assert_fails(&absent, "no checkpoint of step 7");
}

#[tokio::test]
async fn array_goes_back_to_a_step_of_the_run_that_is_named() {
    let cluster = small_cluster().await;
    let script = format!(
        "{PRELUDE}{{
        mkdir 0 1
        berth submit job.toml --wait --set array=0-1 --set 'command=cd $BERTH_ARRAY_INDEX; sh ../train.sh' \\
            --set 'checkpoint.watch=$BERTH_ARRAY_INDEX/out/step-*'
        berth requeue 1 --step 1 --set env.LAST=2; berth wait 4
        berth requeue 1 --step 3; berth wait 7
        }} >&2
        echo $(cat 0/starts 1/starts)"
    );
    let output = run_as(&cluster, "ada", &script).await.ok().unwrap();
    assert_eq!(output, "0 1 3 0 1 3");
}

#[tokio::test]
async fn completed_job_continues_only_if_asked_and_is_not_overwritten_silently() {
    let cluster = small_cluster().await;
    let script = format!(
        "{PRELUDE}{{
        berth submit job.toml --set env.LAST=1 --wait; rm -r out
        berth requeue 1 --continue --set env.LAST=2; berth wait 2
        }} >&2
        echo $(cat starts)
        berth requeue 2 --hold --set env.LAST=1 2>&1 | grep -o 'may overwrite out/step-..'"
    );
    let output = run_as(&cluster, "ada", &script).await.ok().unwrap();
    assert_eq!(output, "0 1\nmay overwrite out/step-*.");
    assert_fails(
        &run_as(&cluster, "ada", "berth requeue 1").await,
        "--continue",
    );
}

#[tokio::test]
async fn checkpoint_is_blamed_only_for_starts_that_have_opened_it() {
    let cluster = small_cluster().await;
    let package = concat!(env!("CARGO_MANIFEST_DIR"), "/../sdk/python");
    let script = format!(
        r#"{PRELUDE}
cat > reports.py <<'END'
import os, pathlib, sys, berth
attempt, resume = int(os.environ["BERTH_ATTEMPT"]), os.environ["BERTH_RESUME_FROM"]
for step in (1, 2) if attempt == 1 else ():
    assert berth.init().save_checkpoint(step, lambda into: (into / "step").write_text(str(step)))
if attempt > 3:
    print(pathlib.Path(resume, "step").read_text(), file=open("read", "a"))
sys.exit(attempt < 6)
END
cat > watched.sh <<'END'
[ $BERTH_ATTEMPT != 1 ] || LAST=2 sh train.sh
[ $BERTH_ATTEMPT -le 3 ] || cat "$BERTH_RESUME_PATH" >> read
[ $BERTH_ATTEMPT = 6 ]
END
retries="--set restart.max_restarts=5 --set restart.backoff=0s"
berth submit job.toml --set 'command=sh watched.sh' $retries --wait >&2
echo 'command = "python3 -B reports.py"' | berth submit - --set env.PYTHONPATH={package:?} $retries --wait >&2
echo $(cat read)"#
    );
    let output = run_as(&cluster, "ada", &script).await.ok().unwrap();
    assert_eq!(output, "2 2 1 2 2 1");
}
