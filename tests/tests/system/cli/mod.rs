//! End-to-end tests of the CLI's human-readable and machine-readable output.

mod compound_jobs;
mod deadlines;
mod habits;
mod reruns;
mod smoke;
mod written;

use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_proto::v1::JobState;
use berth_tests::cluster::CliOutput;
use berth_tests::scenario::TIMEOUT;
use berth_tests::{ClusterOptions, TestClient, TestCluster, spec};
use serde_json::Value;

use crate::harness::{
    FAILED, NOT_FOUND, run_cli, run_json, run_ok, single_master, small_cluster, wait_state,
};

async fn cluster_with_production_timeouts() -> TestCluster {
    let options = ClusterOptions {
        production_timeouts: true,
        ..single_master(2)
    };
    TestCluster::start(options).await.unwrap()
}

/// Asserts that `berth` exits with `code`, and prints an error that contains each of `expected`.
async fn assert_fails(cluster: &TestCluster, args: &[&str], code: i32, expected: &[&str]) {
    let CliOutput {
        code: actual,
        stdout,
        stderr,
    } = run_cli(cluster, args).await;
    assert_eq!(actual, Some(code), "{args:?}: {stdout}{stderr}");
    assert!(stderr.starts_with("error: "), "{args:?}: {stderr}");
    assert_eq!(stdout, "", "{args:?}: errors must go to standard error");
    for part in expected {
        assert!(stderr.contains(part), "{args:?}: no `{part}` in\n{stderr}");
    }
}

/// Writes a file into `dir`, and returns its path.
fn job_file(dir: &Path, name: &str, text: &str) -> String {
    let path = dir.join(name);
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

/// Writes and submits a job file, and returns the job's id.
async fn submit(cluster: &TestCluster, name: &str, text: &str) -> String {
    let file = job_file(cluster.dir(), name, text);
    run_ok(cluster, &["submit", &file, "--parsable"])
        .await
        .trim()
        .to_owned()
}

async fn wait_running(client: &TestClient, id: &str) {
    wait_state(client, id.parse().unwrap(), JobState::Running).await;
}

/// Asserts that the simulator replays the single job in the backup `saved` on the backup's nodes.
fn assert_backup_replays(cluster: &TestCluster) {
    let replay = Command::new(cluster.binaries().berth.with_file_name("berth-sim"))
        .args(["replay", "saved", "--policy", "srtf", "--json", "-"])
        .current_dir(cluster.dir())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&replay.stderr);
    let metrics: Value = serde_json::from_slice(&replay.stdout).expect(&stderr);
    assert_eq!(metrics["jobs"], 1);
    assert_eq!(metrics["completed"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_commands_report_masters_status_and_events() {
    let options = ClusterOptions {
        agents: 1,
        ..ClusterOptions::default()
    };
    let cluster = TestCluster::start(options).await.unwrap();
    let client = cluster.client().unwrap();
    let job = client.submit(&spec::shell("one", "true")).await.unwrap();
    wait_state(&client, job, JobState::Completed).await;

    let masters = run_json(&cluster, &["masters"]).await;
    let masters = masters["masters"].as_array().unwrap();
    assert_eq!(masters.len(), 3);
    let leaders = masters.iter().filter(|master| master["leader"] == true);
    assert_eq!(leaders.count(), 1);
    let status = run_json(&cluster, &["status"]).await;
    assert_eq!(status["nodes"]["ready"], 1);
    assert_eq!(status["alarm"], "");

    let events = run_ok(&cluster, &["events", "-o", "json"]).await;
    let events: Vec<Value> = events
        .lines()
        .map(|l| serde_json::from_str(l).unwrap())
        .collect();
    let kinds: Vec<&str> = events.iter().map(|e| e["kind"].as_str().unwrap()).collect();
    for kind in [
        "node.registered",
        "job.submitted",
        "job.started",
        "job.finished",
    ] {
        assert!(kinds.contains(&kind), "no {kind} in {kinds:?}");
    }
    let job_events = run_ok(&cluster, &["events", "--job", &job.to_string()]).await;
    assert!(
        job_events.contains("job.finished") && !job_events.contains("node."),
        "{job_events}"
    );

    run_ok(&cluster, &["backup", "saved"]).await;
    assert_backup_replays(&cluster);
    assert_fails(
        &cluster,
        &["masters", "remove", "9"],
        NOT_FOUND,
        &["9", "hint: "],
    )
    .await;
    // Followers serve commands too.
    for follower in masters.iter().filter(|master| master["leader"] == false) {
        let address = follower["address"].as_str().unwrap();
        let args = ["job", &job.to_string()];
        let output = cluster.berth_at(address, &args).await.unwrap();
        assert_eq!(output.code, Some(0), "follower {address}: {output:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exact_id_wins_and_ambiguous_name_cancels_nothing() {
    let cluster = small_cluster().await;
    let client = cluster.client().unwrap();
    let mut ids = Vec::new();
    for index in 0..11 {
        let job = spec::shell(&format!("name-{index}"), "sleep 600");
        ids.push(client.submit(&job).await.unwrap());
    }
    assert_eq!(ids[9], 10, "ids count from 1");
    // An exact id takes precedence over a prefix of `10` and `11`.
    assert_eq!(run_json(&cluster, &["job", "1"]).await["id"], "1");
    client.cancel(1).await.unwrap();
    // `name-1` is one job's name, and also a prefix of `name-10`.
    let cancelled = run_cli(&cluster, &["cancel", "name-1"]).await;
    assert_ne!(cancelled.code, Some(0), "{cancelled:?}");
    let job = client.job(ids[10]).await.unwrap();
    assert_ne!(
        job.state(),
        JobState::Cancelled,
        "an ambiguous name cancelled a job"
    );
}

/// Returns one field of a job's entry in the output of `berth what-if`.
fn job_field(response: &Value, key: &str, id: &str) -> Value {
    let jobs = response["jobs"].as_array().unwrap();
    let id: u64 = id.parse().unwrap();
    let job = jobs.iter().find(|job| job["job"] == id);
    job.unwrap_or_else(|| panic!("no job {id} in {response}"))[key].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_if_answers_from_a_live_cluster_and_changes_nothing() {
    let cluster = small_cluster().await;
    let client = cluster.client().unwrap();
    let text = |name: &str| {
        format!(
            "name = \"{name}\"\ncommand = \"exec sleep 600\"\ngpus = 2\ncpus = 0.1\nexpected = \"1h\"\n"
        )
    };
    // Two one-hour jobs fill both nodes, and a third waits.
    let first = submit(&cluster, "first.toml", &text("first")).await;
    let second = submit(&cluster, "second.toml", &text("second")).await;
    wait_running(&client, &first).await;
    wait_running(&client, &second).await;
    let pending = submit(&cluster, "waits.toml", &text("waits")).await;

    // With a third node, the pending job would start at once.
    let grown = run_json(&cluster, &["what-if", "--add-nodes", "a100x2=1"]).await;
    let wait_s = job_field(&grown, "wait_s", &pending).as_f64().unwrap();
    assert!(
        (3_000.0..=3_600.0).contains(&wait_s),
        "the job must start when a running one ends: {grown}"
    );
    let changed_wait = job_field(&grown, "wait_changed_s", &pending);
    assert_eq!(changed_wait, 0.0, "{grown}");
    assert_eq!(grown["now"]["gpus"], 4.0);
    assert_eq!(grown["changed"]["gpus"], 6.0);

    // With both nodes drained, it would never start.
    let drained = run_json(&cluster, &["what-if", "--drain", "n[1-2]"]).await;
    let changed_wait = job_field(&drained, "wait_changed_s", &pending);
    assert!(changed_wait.is_null(), "{drained}");
    assert_eq!(drained["changed"]["never"], 1, "{drained}");
    let end_s = job_field(&drained, "end_changed_s", &first)
        .as_f64()
        .unwrap();
    assert!(end_s > 3_000.0, "running jobs must finish: {drained}");

    // A hypothetical job has no id.
    let file = job_file(cluster.dir(), "new.toml", &text("new"));
    let args = ["what-if", "--submit", &file, "--policy", "srtf"];
    let new = run_json(&cluster, &args).await;
    assert_eq!(new["changed"]["policy"], "srtf");
    assert_eq!(new["jobs"][0]["name"], "new");
    assert_eq!(new["jobs"][0]["job"], Value::Null);
    let table = run_ok(&cluster, &["what-if", "--submit", &file]).await;
    assert!(
        table.contains("(new)") && table.contains("STARTS IN"),
        "{table}"
    );

    // The error for an unknown node type or policy suggests a valid one.
    let nodes = ["what-if", "--add-nodes", "h100x8=1"];
    assert_fails(&cluster, &nodes, FAILED, &["h100x8", "a100x2"]).await;
    let policy = ["what-if", "--policy", "strf"];
    assert_fails(&cluster, &policy, FAILED, &["srtf"]).await;
    // None of the questions has changed the cluster.
    assert_eq!(client.nodes().await.unwrap().len(), 2);
    assert_eq!(client.jobs(true).await.unwrap().len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_table_lists_running_jobs_first() {
    let cluster = small_cluster().await;
    let client = cluster.client().unwrap();
    let text = "command = \"sleep 600\"\ngpus = 2\n";
    let running = submit(&cluster, "runs.toml", text).await;
    wait_running(&client, &running).await;
    // This job needs more GPUs than are free. Submit it four times, as jobs 2 to 5; no form may print a warning.
    let too_large = "command = \"true\"\nworkers = 2\ngpus = 2\n";
    let file = job_file(cluster.dir(), "waits.toml", too_large);
    for args in [
        &["submit", &file][..],
        &["submit", &file, "-o", "json"],
        &["submit", &file, "--parsable"],
        &["submit", &file, "--set", "work_dir=/tmp"],
    ] {
        let output = run_cli(&cluster, args).await;
        assert_eq!(output.code, Some(0), "{args:?}");
        assert_eq!(output.stderr, "", "{args:?}");
    }

    let table = run_ok(&cluster, &["jobs", "--limit", "1", "--no-heading"]).await;
    assert!(table.trim_start().starts_with(&running), "{table}");
    // JSON lists the newest job first.
    let listed = run_json(&cluster, &["jobs", "--limit", "1"]).await;
    assert_ne!(listed["jobs"][0]["id"], running.as_str());
    let all = run_ok(&cluster, &["jobs", "--no-heading"]).await;
    let ids = all
        .lines()
        .filter_map(|line| line.split_whitespace().next());
    let ids: Vec<u64> = ids.map(|id| id.parse().unwrap()).collect();
    assert_eq!(ids, [1, 2, 3, 4, 5]);
}

/// Runs `command` with `input` piped to it, asserts that it succeeds, and returns its standard output.
async fn run_piped(mut command: Command, input: &'static [u8]) -> String {
    let run = tokio::task::spawn_blocking(move || {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut pipe = child.stdin.take().unwrap();
        // Write in two parts. Ignore errors, since a job that stops reading closes the pipe.
        let _ = pipe.write_all(&input[..input.len() / 2]);
        std::thread::sleep(Duration::from_millis(300));
        let _ = pipe.write_all(&input[input.len() / 2..]);
        drop(pipe);
        child.wait_with_output().unwrap()
    });
    let output = tokio::time::timeout(TIMEOUT, run).await.unwrap().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn run_inherits_stdin_directory_and_virtualenv() {
    let cluster = small_cluster().await;
    let masters = cluster.addresses().join(",");
    let work_dir = cluster.dir().join("here");
    std::fs::create_dir_all(work_dir.join("venv/bin")).unwrap();
    let tool = work_dir.join("venv/bin/tool");
    std::fs::write(&tool, "#!/bin/sh\necho the tool of $VIRTUAL_ENV\n").unwrap();
    std::fs::set_permissions(&tool, Permissions::from_mode(0o755)).unwrap();
    let run = |args: &[&str]| {
        let mut command = cluster.berth_command(&masters, &[&["run"], args].concat());
        command.current_dir(&work_dir);
        command
    };

    // Only rank 0 receives the input.
    let stdout = run_piped(run(&["-n2", "-c0.1", "cat"]), b"first\nsecond\n").await;
    assert_eq!(stdout, "0: first\n0: second\n");

    // Large input from a file rather than a pipe.
    let large = work_dir.join("large");
    std::fs::write(&large, vec![b'x'; 3 << 20]).unwrap();
    let mut command = run(&["sh", "-c", "wc -c > count"]);
    command.stdin(std::fs::File::open(&large).unwrap());
    let output = tokio::task::spawn_blocking(move || command.output());
    let output = output.await.unwrap().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let count = std::fs::read_to_string(work_dir.join("count")).unwrap();
    assert_eq!(count.trim(), (3 << 20).to_string(), "{stderr}");

    // Programs are looked up in the caller's virtualenv.
    let mut command = run(&["tool"]);
    let venv = work_dir.join("venv");
    command.env("VIRTUAL_ENV", &venv);
    let stdout = run_piped(command, b"").await;
    assert_eq!(stdout, format!("the tool of {}\n", venv.display()));

    // A restarted attempt receives the input again.
    let script = "if [ -e seen ]; then cat; else cat > seen; exit 1; fi";
    let restart = ["--set", "restart.max_restarts=1", "sh", "-c", script];
    let stdout = run_piped(run(&restart), b"once more\n").await;
    assert_eq!(stdout, "once more\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_commands_support_names_tails_filters_and_completion() {
    let cluster = small_cluster().await;
    let client = cluster.client().unwrap();
    let text = "command = \"seq 1 1000; seq 1 30 >&2\"\nname = \"2024\"\n";
    let id = submit(&cluster, "year.toml", text).await;
    wait_state(&client, id.parse().unwrap(), JobState::Completed).await;
    // Look the job up by its name, which resembles an id.
    let job = run_json(&cluster, &["job", "2024"]).await;
    assert_eq!(job["id"], id.as_str());
    let tail = run_cli(&cluster, &["logs", "2024", "--tail", "2"]).await;
    assert_eq!(tail.stdout, "999\n1000\n");
    assert_eq!(tail.stderr, "29\n30\n");
    let tail = run_ok(&cluster, &["logs", &id, "--stdout", "--tail-bytes", "3"]).await;
    assert_eq!(tail, "00\n");

    // Events can be filtered by age.
    let recent = run_ok(&cluster, &["events", "--since", "5m"]).await;
    assert!(recent.contains("job.finished"), "{recent}");
    assert_eq!(recent, run_ok(&cluster, &["events"]).await);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(run_ok(&cluster, &["events", "--since", "1ms"]).await, "");

    // A job that never started has no logs, and the error says why.
    let typo = submit(&cluster, "typo.toml", "command = [\"trian\"]\n").await;
    wait_state(&client, typo.parse().unwrap(), JobState::Failed).await;
    let expected = ["never started", "command not found: `trian`"];
    assert_fails(&cluster, &["logs", &typo], NOT_FOUND, &expected).await;

    // Listings stop at 100 jobs, except with `-o name`.
    for _ in 0..120 {
        let job = spec::shell("many", "sleep 600");
        client.submit(&job).await.unwrap();
    }
    let names = run_ok(&cluster, &["jobs", "--name", "many", "-o", "name"]).await;
    assert_eq!(names.lines().count(), 120);
    let listed = run_json(&cluster, &["jobs"]).await;
    assert_eq!(listed["jobs"].as_array().unwrap().len(), 100);
    let notice = run_cli(&cluster, &["jobs"]).await.stderr;
    assert!(notice.contains("20 jobs are left out"), "{notice}");

    // Ask for the completions of `berth drain n`, as bash would.
    let mut shell = cluster.berth_command("", &["--", "berth", "drain", "n"]);
    shell
        .env("BERTH_ADDR", cluster.addresses().join(","))
        .env("BERTH_COMPLETE", "bash")
        .env("_CLAP_COMPLETE_INDEX", "2")
        .env("_CLAP_IFS", "\n");
    let completions = shell.output().unwrap();
    assert_eq!(String::from_utf8_lossy(&completions.stdout), "n1\nn2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tail_skips_a_discarded_stream() {
    let cluster = small_cluster().await;
    let client = cluster.client().unwrap();
    let text = "command = \"seq 1 5\"\nerror = \"/dev/null\"\n";
    let id = submit(&cluster, "quiet.toml", text).await;
    wait_state(&client, id.parse().unwrap(), JobState::Completed).await;
    let tail = run_ok(&cluster, &["logs", &id, "--tail", "2"]).await;
    assert_eq!(tail, "4\n5\n");
}

/// The first attempt's output is lost with its node. `berth run` shows the next attempt's output and exits with its
/// code.
#[tokio::test]
async fn run_continues_after_node_loss() {
    let mut cluster = cluster_with_production_timeouts().await;
    let client = cluster.client().unwrap();
    let script = "echo attempt $BERTH_ATTEMPT; [ $BERTH_ATTEMPT != 1 ] || sleep 600; exit 5";
    let addresses = cluster.addresses().join(",");
    let run = cluster
        .berth_command(&addresses, &["run", "--", "sh", "-c", script])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    wait_running(&client, "1").await;
    let node = cluster.tasks_of(1)[0].agent;
    cluster.kill_node(node);
    let ended = tokio::task::spawn_blocking(|| run.wait_with_output());
    let output = tokio::time::timeout(TIMEOUT, ended).await.unwrap();
    let output = output.unwrap().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(5), "{stdout}");
    assert!(stdout.ends_with("attempt 2\n"), "{stdout}");
}
