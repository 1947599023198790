//! Pausing jobs, printing them, and running them again with changes.

use crate::bucket::assert_fails;
use crate::harness::{run_as, run_json, small_cluster};

#[tokio::test]
async fn completed_job_runs_again_with_changes_and_its_upload() {
    let cluster = small_cluster().await;
    let script = "set -e
        mkdir code; echo 'echo old $LR' > code/run.sh
        berth run --upload code --set env.LR=1 -- sh run.sh
        echo 'echo new $LR' > code/run.sh
        { berth requeue 1 --set env.LR=2; berth wait 2; } >&2
        berth logs 2
        berth job 2 --file > again.toml
        berth submit again.toml --logs";
    let output = run_as(&cluster, "ada", script).await.ok().unwrap();
    assert_eq!(output, "old 1\nold 2\nnew 2");
    assert_fails(&run_as(&cluster, "ada", "berth requeue 1").await, "--fresh");
    assert_fails(
        &run_as(&cluster, "ada", "berth suspend 1").await,
        "berth pause 1",
    );
    assert_ne!(run_as(&cluster, "ada", "berth pause 1").await.code, Some(0));
}

#[tokio::test]
async fn paused_job_and_service_are_resumed() {
    let cluster = small_cluster().await;
    let package = concat!(env!("CARGO_MANIFEST_DIR"), "/../sdk/python");
    let script = format!(
        r#"set -e
        export PYTHONPATH={package:?}
        echo 'command = "test -e ran || (touch ran; sleep 60)"' > job.toml
        berth submit job.toml --set checkpoint.grace=0s >&2
        until test -e ran; do sleep 0.1; done
        python3 -B -c 'import berth; job = berth.Client().get("1"); job.pause(); job.resume()'
        berth wait 1 >&2
        berth submit job.toml --set kind=service --set replicas=1-2 --set 'command=sleep 60' >&2
        for verb in pause pause resume; do berth $verb 2 >&2; berth job 2 --file | grep replicas; done
        berth cancel 2 >&2"#
    );
    let output = run_as(&cluster, "ada", &script).await.ok().unwrap();
    let expected = ["0-0", "0-0", "1-2"].map(|range| format!("replicas = {range:?}"));
    assert_eq!(output, expected.join("\n"));
}

#[tokio::test]
async fn paused_job_points_to_resume() {
    let cluster = small_cluster().await;
    let script = r#"set -e
        echo 'command = "touch ran; sleep 60"' > job.toml
        berth submit job.toml --set checkpoint.grace=0s
        until test -e ran; do sleep 0.1; done
        berth pause 1
        until berth why 1 | grep -q JobHeld; do sleep 0.1; done
        berth why 1; berth resume 1; berth cancel 1"#;
    let output = run_as(&cluster, "ada", script).await.ok().unwrap();
    assert_eq!(output.matches("`berth resume 1`").count(), 2, "{output}");
    assert!(!output.contains("release"), "{output}");
}

#[tokio::test]
async fn pending_script_changes_its_nodes_and_prints_as_a_job_file() {
    let cluster = small_cluster().await;
    let script = "set -e
        berth slurm install bin
        bin/sbatch --hold -N1 --wrap true
        bin/scontrol update JobId=1 NumNodes=2
        berth job 1 --file > script.toml
        berth validate script.toml";
    run_as(&cluster, "ada", script).await.ok().unwrap();
    let too_many = run_as(&cluster, "ada", "bin/scontrol update JobId=1 NumNodes=9").await;
    assert_ne!(too_many.code, Some(0));
    let job = run_json(&cluster, &["job", "1"]).await;
    assert_eq!(job["spec"]["groups"][0]["min_workers"], 2);
}
