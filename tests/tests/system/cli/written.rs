//! Masters store jobs as written, including workflows, parameters and launchers.

use std::path::Path;

use berth_tests::client::new_key;

use super::{assert_fails, job_file, submit};
use crate::harness::{NOT_FOUND, run_cli, run_json, run_ok, small_cluster};

fn read(dir: &Path, file: &str) -> String {
    std::fs::read_to_string(dir.join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workflow_submission_is_atomic_and_idempotent() {
    let cluster = small_cluster().await;
    let client = cluster.client().unwrap();
    let text = "cpus = 0.1\nenv.DATA = 'full'\n[jobs.1]\ncommand = 'sleep 0.3; echo 1 >> order'\n\
        [jobs.2]\ncommand = 'echo 2 $DATA $LR >> order'\nenv.LR = 0.1\nafter = [1]\n";
    let file = job_file(cluster.dir(), "flow.toml", text);
    // An error in the second job must reject the first too.
    for (invalid, expected) in [
        ("jobs.2.gpus=99", "jobs.2."),
        ("jobs.2.after=nobody", "`nobody`"),
    ] {
        let refused = run_cli(&cluster, &["submit", &file, "--set", invalid]).await;
        assert!(
            refused.stderr.contains("none of its jobs runs") && refused.stderr.contains(expected),
            "{refused:?}"
        );
    }
    assert_eq!(client.jobs(true).await.unwrap(), []);

    // Create a finished job with id 1, which `after = [1]` must not be confused with.
    run_ok(&cluster, &["run", "true"]).await;
    let key = new_key();
    run_ok(&cluster, &["submit", &file, "--key", &key, "--wait"]).await;
    assert_eq!(read(cluster.dir(), "order"), "1\n2 full 0.1\n");
    let retry = run_json(&cluster, &["submit", &file, "--key", &key]).await;
    assert_eq!(retry["duplicate"], true);
    // The retry returns the same workflow, whose jobs have the ids 2 and 3.
    assert_eq!(retry["jobs"][1]["id"], "3");
    assert_eq!(client.jobs(true).await.unwrap().len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dependency_name_resolves_to_same_users_job() {
    let cluster = small_cluster().await;
    let held_job =
        |user: &str| format!("name = 'prepare'\nuser = '{user}'\ncommand = 'true'\nhold = true\n");
    let adas_job = submit(&cluster, "own.toml", &held_job("ada")).await;
    submit(&cluster, "other.toml", &held_job("bob")).await;
    let text = format!("{}after = 'prepare'", held_job("ada"));
    let file = job_file(cluster.dir(), "next.toml", &text);
    let key = new_key();
    let next = run_json(&cluster, &["submit", &file, "--key", &key]).await;
    let job = run_json(&cluster, &["job", next["id"].as_str().unwrap()]).await;
    assert_eq!(job["spec"]["after"][0], format!("{adas_job}:ok"));

    // The name is now ambiguous, which affects new submissions but not retries.
    let retry = run_json(&cluster, &["submit", &file, "--key", &key]).await;
    assert_eq!(retry["id"], next["id"]);
    assert_fails(&cluster, &["submit", &file], NOT_FOUND, &["several jobs"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sweep_elements_receive_and_show_their_parameters() {
    let cluster = small_cluster().await;
    // The launcher prints each argument in brackets, which shows how the parameters were quoted.
    let launcher = "about = 'a'\ncommand = \"printf '[%s]' {min_workers} {command}\"";
    job_file(cluster.dir(), "print.toml", launcher);
    let text = r#"
name = "try-{LR}"
launcher = "./print.toml"
command = "{NOTE} ${LR} '$LR'"
cpus = 0.1
output = "lr-{LR}.txt"
parameters = [{ LR = 0.10, NOTE = "it's $(id)" }, { LR = 2, NOTE = "" }]
"#;
    let file = job_file(cluster.dir(), "sweep.toml", text);
    run_ok(&cluster, &["submit", &file, "--wait"]).await;
    assert_eq!(
        read(cluster.dir(), "lr-0.10.txt"),
        "[1][it's $(id)][0.10][$LR]"
    );
    assert_eq!(read(cluster.dir(), "lr-2.txt"), "[1][][2][$LR]");

    let element = run_json(&cluster, &["job", "1_0"]).await;
    assert_eq!(element["name"], "try-0.10");
    assert_eq!(element["parameters"]["LR"], "0.10");
    let output = run_ok(&cluster, &["job", "1_1"]).await;
    assert!(
        output.contains("LR=2 NOTE=''") && output.contains(": {NOTE} ${LR} '$LR'\n"),
        "{output}"
    );
    let listed = run_ok(&cluster, &["jobs", "--array", "1", "--all"]).await;
    assert!(
        listed.contains("PARAMETERS") && listed.contains("LR=0.10"),
        "{listed}"
    );
}
