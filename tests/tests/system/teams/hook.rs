//! The submit hook.

use berth_tests::wait::{self, DEADLINE};
use berth_tests::{client, procfs};

use super::Site;

const FLOW: &str = "command = 'true'\nhold = true\n[jobs.a]\n[jobs.b]\ngpus = 2";
const AT_MOST_ONE_GPU: &str =
    r#"case $job in *'"gpus":2.0'*) echo '{"refuse": "one GPU each"}';; esac"#;

#[tokio::test]
async fn every_kind_of_work_can_be_refused_and_no_variable_is_shown() {
    let site = Site::start(true, Some("5s")).await;
    site.hook(AT_MOST_ONE_GPU);
    site.write("flow.toml", FLOW);
    for command in [
        "submit job.toml --set gpus=2 --set env.TOKEN=hunter2",
        "submit job.toml --set gpus=2 --set array=1-3",
        "submit job.toml --set gpus=2 --set hold=false --set kind=service",
        "submit flow.toml",
        "run -g 2 --set allocation=true true",
        "sbatch --gres=gpu:2 --export=ALL,TOKEN=hunter2 --wrap true",
    ] {
        site.fails(&format!("ada {command}"), "one GPU each").await;
    }
    assert_eq!(site.ok("berth jobs --all -o name").await, "");
    let seen = site.ok("cat seen").await;
    assert!(
        !seen.contains("hunter2") && seen.contains(r#""admin":false"#),
        "{seen}"
    );
    site.ok("ada submit job.toml --set gpus=1").await;
    site.fails("ada scale 1 2", "one GPU each").await;
    site.ok("berth scale 1 2").await;
    site.fails("ada update 1 --name other", "one GPU each")
        .await;
}

#[tokio::test]
async fn amendments_are_checked_and_an_update_cannot_undo_them() {
    let site = Site::start(true, Some("5s")).await;
    site.ok("berth queue set short --time-limit 2h; berth queue set long --weight 1")
        .await;
    site.hook(r#"echo '{"queue": "short", "time_limit": "1h", "hold": true}'"#);
    site.ok("ada submit job.toml --set hold=false; ada update 1 --queue long --name other; ada time-limit 1 2h").await;
    let job = site.json("ada job 1").await;
    assert_eq!(
        [&job["queue"], &job["name"], &job["state"]],
        ["short", "other", "pending"]
    );
    assert_eq!(job["spec"]["time_limit_seconds"], 3600.0);
    site.hook(r#"echo '{"node_labels": {"pool": "a"}}'"#);
    site.fails("ada update 1 --name third", "submit a new job")
        .await;
    for (script, says) in [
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
        site.hook(script);
        site.fails("ada submit job.toml", says).await;
    }
}

#[tokio::test]
async fn a_hook_that_hangs_is_killed_with_its_children() {
    let site = Site::start(false, Some("2s")).await;
    site.hook("sleep 600 & echo $! > child; wait");
    site.fails("berth submit job.toml", "longer than 2s").await;
    let child = site.ok("cat child").await.parse().unwrap();
    let ended = async || {
        (!procfs::alive(child))
            .then_some(())
            .ok_or("it runs".to_owned())
    };
    wait::until("the child ends", DEADLINE, ended)
        .await
        .unwrap();
}

#[tokio::test]
async fn a_retry_gets_the_first_job_whatever_the_hook_says_then() {
    let site = Site::start(false, Some("5s")).await;
    site.write("flow.toml", FLOW);
    for file in ["job.toml", "flow.toml"] {
        let submit = format!("berth submit {file} --parsable --key {}", client::key());
        site.hook(r#"sleep 600 & echo "{\"comment\": \"$$\"}""#);
        let first = site.ok(&submit).await;
        assert_eq!(site.ok(&submit).await, first);
        site.fails(&format!("{submit} --set env.A=b"), "new key")
            .await;
        site.hook(r#"echo '{"refuse": "no more"}'"#);
        assert_eq!(site.ok(&submit).await, first);
    }
    assert_eq!(site.ok("berth jobs -o name").await.lines().count(), 3);
}

#[tokio::test]
async fn a_burst_wastes_no_run_of_a_slow_hook() {
    let site = Site::start(false, Some("5s")).await;
    // Two runs in a row take longer than a client waits for one answer.
    site.hook("sleep 3.1");
    site.ok("seq 17 | xargs -P17 -I@ berth submit job.toml --timeout 100s")
        .await;
    assert_eq!(site.ok("wc -l < seen").await, "17");
}
