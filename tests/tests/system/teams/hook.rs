//! Tests how the submit hook rejects and amends jobs.

use berth_tests::{client, procfs, wait};

use super::TestSite;
use crate::harness::TlsMode;

const WORKFLOW: &str = "command = 'true'\nhold = true\n[jobs.a]\n[jobs.b]\ngpus = 2";
const AT_MOST_ONE_GPU: &str =
    r#"case $job in *'"gpus":2.0'*) echo '{"refuse": "one GPU each"}';; esac"#;

#[tokio::test]
async fn hook_can_reject_every_job_kind_and_sees_no_variables() {
    let site = TestSite::start(TlsMode::On, Some("5s")).await;
    site.set_hook(AT_MOST_ONE_GPU);
    site.write("flow.toml", WORKFLOW);
    for command in [
        "submit job.toml --set gpus=2 --set env.TOKEN=hunter2",
        "submit job.toml --set gpus=2 --set array=1-3",
        "submit job.toml --set gpus=2 --set hold=false --set kind=service",
        "submit flow.toml",
        "run -g 2 --set allocation=true true",
        "sbatch --gres=gpu:2 --export=ALL,TOKEN=hunter2 --wrap true",
    ] {
        site.assert_fails(&format!("ada {command}"), "one GPU each")
            .await;
    }
    assert_eq!(site.run_ok("berth jobs --all -o name").await, "");
    let hook_input = site.run_ok("cat seen").await;
    assert!(
        !hook_input.contains("hunter2") && hook_input.contains(r#""admin":false"#),
        "{hook_input}"
    );

    // The hook also checks an owner's changes to a job, but not an admin's.
    site.run_ok("ada submit job.toml --set gpus=1").await;
    site.assert_fails("ada scale 1 2", "one GPU each").await;
    site.run_ok("berth scale 1 2").await;
    site.assert_fails("ada update 1 --name other", "one GPU each")
        .await;
}

#[tokio::test]
async fn amendments_are_checked_and_an_update_cannot_undo_them() {
    let site = TestSite::start(TlsMode::On, Some("5s")).await;
    site.run_ok("berth queue set short --time-limit 2h; berth queue set long --weight 1")
        .await;
    site.set_hook(r#"echo '{"queue": "short", "time_limit": "1h", "hold": true}'"#);
    site.run_ok("ada submit job.toml --set hold=false").await;
    site.run_ok("ada update 1 --queue long --name other").await;
    site.run_ok("ada time-limit 1 2h").await;
    let job = site.run_json("ada job 1").await;
    assert_eq!(job["queue"], "short");
    assert_eq!(job["name"], "other");
    assert_eq!(job["state"], "pending");
    assert_eq!(job["spec"]["time_limit_seconds"], 3600.0);

    // An amendment that cannot be applied to an existing job rejects the update.
    site.set_hook(r#"echo '{"node_labels": {"pool": "a"}}'"#);
    site.assert_fails("ada update 1 --name third", "submit a new job")
        .await;
    // Hooks that fail or answer wrongly, each with a part of the error.
    for (script, expected) in [
        (
            r#"echo '{"queue": "short", "time_limit": "3h"}'"#,
            "longer than queue",
        ),
        (
            r#"echo '{"partition": "short"}'"#,
            "unknown field `partition`",
        ),
        (r#"echo '{"time_limit": 60}'"#, "has no unit"),
        ("echo []", "not a JSON object"),
        ("yes", "printed more than"),
        ("exit 1", "exit status: 1"),
    ] {
        site.set_hook(script);
        site.assert_fails("ada submit job.toml", expected).await;
    }
}

#[tokio::test]
async fn hanging_hook_is_killed_with_its_children() {
    let site = TestSite::start(TlsMode::Off, Some("2s")).await;
    site.set_hook("sleep 600 & echo $! > child; wait");
    site.assert_fails("berth submit job.toml", "longer than 2s")
        .await;
    let child = site.run_ok("cat child").await.parse().unwrap();
    wait::until_true("the child ends", || !procfs::is_alive(child)).await;
}

#[tokio::test]
async fn retry_returns_original_job_regardless_of_hook() {
    let site = TestSite::start(TlsMode::Off, Some("5s")).await;
    site.write("flow.toml", WORKFLOW);
    for file in ["job.toml", "flow.toml"] {
        let submit = format!("berth submit {file} --parsable --key {}", client::new_key());
        // The comment is the hook's pid, so every run amends the job differently. Its child must not delay the answer.
        site.set_hook(r#"sleep 600 & echo "{\"comment\": \"$$\"}""#);
        let first = site.run_ok(&submit).await;
        assert_eq!(site.run_ok(&submit).await, first);
        site.assert_fails(&format!("{submit} --set env.A=b"), "new key")
            .await;
        site.set_hook(r#"echo '{"refuse": "no more"}'"#);
        assert_eq!(site.run_ok(&submit).await, first);
    }
    // The single job, and the workflow's two.
    assert_eq!(site.run_ok("berth jobs -o name").await.lines().count(), 3);
}

#[tokio::test]
async fn slow_hook_runs_once_per_submission_in_a_burst() {
    let site = TestSite::start(TlsMode::Off, Some("5s")).await;
    // At most 16 hooks run at once, so the 17th submission must wait for a turn. Two consecutive runs of the hook
    // exceed the client's request timeout.
    site.set_hook("sleep 3.1");
    site.run_ok("seq 17 | xargs -P17 -I@ berth submit job.toml --timeout 100s")
        .await;
    assert_eq!(site.run_ok("wc -l < seen").await, "17");
}
