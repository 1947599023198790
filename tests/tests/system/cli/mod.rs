//! End-to-end tests of the CLI's human-readable and machine-readable output.

mod habits;
mod order;
mod smoke;
mod written;

use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_proto::v1::{JobState, NodeState};
use berth_tests::binaries::TestBinaries;
use berth_tests::cluster::CliOutput;
use berth_tests::{ClusterOptions, TestClient, TestCluster, spec, wait};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn small_cluster() -> TestCluster {
    let options = ClusterOptions {
        masters: 1,
        agents: 2,
        ..ClusterOptions::default()
    };
    TestCluster::start(options).await.unwrap()
}

async fn cluster_with_short_detectors() -> TestCluster {
    let options = ClusterOptions {
        masters: 1,
        agents: 2,
        short_detectors: true,
        ..ClusterOptions::default()
    };
    TestCluster::start(options).await.unwrap()
}

async fn run_ok(cluster: &TestCluster, args: &[&str]) -> String {
    cluster.berth(args).await.unwrap().ok().unwrap()
}

async fn run_json(cluster: &TestCluster, args: &[&str]) -> Value {
    let mut json_args = args.to_vec();
    json_args.extend(["-o", "json"]);
    let text = run_ok(cluster, &json_args).await;
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{args:?}: {error}\n{text}"))
}

/// Asserts that `berth` exits with `code`, and prints an error that contains each of `expected`.
async fn assert_fails(cluster: &TestCluster, args: &[&str], code: i32, expected: &[&str]) {
    let CliOutput {
        code: actual,
        stdout,
        stderr,
    } = cluster.berth(args).await.unwrap();
    assert_eq!(actual, Some(code), "{args:?}: {stdout}{stderr}");
    assert!(stderr.starts_with("error: "), "{args:?}: {stderr}");
    assert_eq!(stdout, "", "{args:?}: an error belongs to standard error");
    for part in expected {
        assert!(stderr.contains(part), "{args:?}: no `{part}` in\n{stderr}");
    }
}

fn job_file(dir: &Path, name: &str, text: &str) -> String {
    let path = dir.join(name);
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

async fn submit(cluster: &TestCluster, name: &str, text: &str) -> String {
    let file = job_file(cluster.dir(), name, text);
    run_ok(cluster, &["submit", &file, "--parsable"])
        .await
        .trim()
        .to_owned()
}

async fn wait_running(client: &TestClient, id: &str) {
    let id = id.parse().unwrap();
    client
        .wait_state(id, JobState::Running, TIMEOUT)
        .await
        .unwrap();
}

/// Asserts that the simulator replays the single job in the backup `saved` on the backup's nodes.
fn assert_backup_replays(cluster: &TestCluster) {
    let berth_sim = TestBinaries::find()
        .unwrap()
        .berth
        .with_file_name("berth-sim");
    let replay = std::process::Command::new(berth_sim)
        .args(["replay", "saved", "--policy", "srtf", "--json", "-"])
        .current_dir(cluster.dir())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&replay.stderr);
    let metrics: Value = serde_json::from_slice(&replay.stdout).expect(&stderr);
    assert_eq!(
        (&metrics["jobs"], &metrics["completed"]),
        (&1.into(), &1.into())
    );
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
    client
        .wait_state(job, JobState::Completed, TIMEOUT)
        .await
        .unwrap();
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
    assert_fails(&cluster, &["masters", "remove", "9"], 3, &["9", "hint: "]).await;
    let followers: Vec<&str> = masters
        .iter()
        .filter(|master| master["leader"] == false)
        .map(|master| master["address"].as_str().unwrap())
        .collect();
    for follower in followers {
        let out = cluster
            .berth_at(follower, &["job", &job.to_string()])
            .await
            .unwrap();
        assert_eq!(
            out.code,
            Some(0),
            "through the follower {follower}: {out:?}"
        );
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
    let tenth = ids[9].to_string();
    assert_eq!(tenth, "10", "ids count from 1");
    // An exact id takes precedence over a prefix of `10` and `11`.
    assert_eq!(run_json(&cluster, &["job", "1"]).await["id"], "1");
    client.cancel(1).await.unwrap();
    let cancelled = cluster.berth(&["cancel", "name-1"]).await.unwrap();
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
    let first = submit(&cluster, "first.toml", &text("first")).await;
    let second = submit(&cluster, "second.toml", &text("second")).await;
    wait_running(&client, &first).await;
    wait_running(&client, &second).await;
    let pending = submit(&cluster, "waits.toml", &text("waits")).await;

    let grown = run_json(&cluster, &["what-if", "--add-nodes", "a100x2=1"]).await;
    let wait_s = job_field(&grown, "wait_s", &pending).as_f64().unwrap();
    assert!(
        (3_000.0..=3_600.0).contains(&wait_s),
        "it starts when one of both is over: {grown}"
    );
    assert_eq!(
        job_field(&grown, "wait_changed_s", &pending),
        0.0,
        "{grown}"
    );
    assert_eq!(grown["now"]["gpus"], 4.0);
    assert_eq!(grown["changed"]["gpus"], 6.0);

    let drained = run_json(&cluster, &["what-if", "--drain", "n[1-2]"]).await;
    assert_eq!(
        job_field(&drained, "wait_changed_s", &pending),
        Value::Null,
        "{drained}"
    );
    assert_eq!(drained["changed"]["never"], 1, "{drained}");
    let end_s = job_field(&drained, "end_changed_s", &first)
        .as_f64()
        .unwrap();
    assert!(end_s > 3_000.0, "what runs there finishes: {drained}");

    let file = job_file(cluster.dir(), "new.toml", &text("new"));
    let new = run_json(
        &cluster,
        &["what-if", "--submit", &file, "--policy", "srtf"],
    )
    .await;
    assert_eq!(new["changed"]["policy"], "srtf");
    let added = &new["jobs"].as_array().unwrap()[0];
    assert_eq!(
        (&added["name"], &added["job"]),
        (&"new".into(), &Value::Null)
    );
    let table = run_ok(&cluster, &["what-if", "--submit", &file]).await;
    assert!(
        table.contains("(new)") && table.contains("STARTS IN"),
        "{table}"
    );

    let nodes = ["what-if", "--add-nodes", "h100x8=1"];
    assert_fails(&cluster, &nodes, 1, &["h100x8", "a100x2"]).await;
    let policy = ["what-if", "--policy", "strf"];
    assert_fails(&cluster, &policy, 1, &["srtf"]).await;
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
    // Needs more GPUs than are free.
    let file = job_file(
        cluster.dir(),
        "waits.toml",
        "command = \"true\"\nworkers = 2\ngpus = 2\n",
    );
    for args in [
        &["submit", &file][..],
        &["submit", &file, "-o", "json"],
        &["submit", &file, "--parsable"],
        &["submit", &file, "--set", "work_dir=/tmp"],
    ] {
        let output = cluster.berth(args).await.unwrap();
        assert_eq!(
            (output.code, output.stderr.as_str()),
            (Some(0), ""),
            "{args:?}"
        );
    }
    let table = run_ok(&cluster, &["jobs", "--limit", "1", "--no-heading"]).await;
    assert!(table.trim_start().starts_with(&running), "{table}");
    let listed = run_json(&cluster, &["jobs", "--limit", "1"]).await;
    assert_ne!(listed["jobs"][0]["id"], running.as_str(), "the newest");
    let all = run_ok(&cluster, &["jobs", "--no-heading"]).await;
    let ids = all
        .lines()
        .filter_map(|line| line.split_whitespace().next());
    let ids: Vec<u64> = ids.map(|id| id.parse().unwrap()).collect();
    assert_eq!(ids, [1, 2, 3, 4, 5]);
}

/// Runs `command` with `input` piped to it, and returns its exit code, standard output and standard error.
async fn run_piped(mut command: Command, input: &'static [u8]) -> (Option<i32>, String, String) {
    let run = tokio::task::spawn_blocking(move || {
        let child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut child = child.unwrap();
        let mut pipe = child.stdin.take().unwrap();
        // Write in two parts. Ignore errors, since a job that stops reading closes the pipe.
        let _ = pipe.write_all(&input[..input.len() / 2]);
        std::thread::sleep(Duration::from_millis(300));
        let _ = pipe.write_all(&input[input.len() / 2..]);
        drop(pipe);
        child.wait_with_output().unwrap()
    });
    let output = tokio::time::timeout(TIMEOUT, run).await.unwrap().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    (
        output.status.code(),
        text(output.stdout),
        text(output.stderr),
    )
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

    let text = "first\nsecond\n";
    let result = run_piped(run(&["-n2", "-c0.1", "cat"]), text.as_bytes()).await;
    assert_eq!(
        (result.0, result.1.as_str()),
        (Some(0), "0: first\n0: second\n"),
        "{}",
        result.2
    );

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

    let mut command = run(&["tool"]);
    command.env("VIRTUAL_ENV", work_dir.join("venv"));
    let (code, stdout, stderr) = run_piped(command, b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    assert_eq!(
        stdout,
        format!("the tool of {}\n", work_dir.join("venv").display())
    );

    // A restarted attempt receives the input again.
    let script = "if [ -e seen ]; then cat; else cat > seen; exit 1; fi";
    let restart = ["--set", "restart.max_restarts=1", "sh", "-c", script];
    let (code, stdout, stderr) = run_piped(run(&restart), b"once more\n").await;
    assert_eq!(
        (code, stdout.as_str()),
        (Some(0), "once more\n"),
        "{stderr}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_commands_support_names_tails_filters_and_completion() {
    let cluster = small_cluster().await;
    let client = cluster.client().unwrap();
    let text = "command = \"seq 1 1000; seq 1 30 >&2\"\nname = \"2024\"\n";
    let id = submit(&cluster, "year.toml", text).await;
    let job = id.parse().unwrap();
    client
        .wait_state(job, JobState::Completed, TIMEOUT)
        .await
        .unwrap();
    // Look the job up by its name, which resembles an id.
    assert_eq!(
        run_json(&cluster, &["job", "2024"]).await["id"],
        id.as_str()
    );
    let tail = cluster.berth(&["logs", "2024", "--tail", "2"]).await;
    let tail = tail.unwrap();
    assert_eq!((&*tail.stdout, &*tail.stderr), ("999\n1000\n", "29\n30\n"));
    let tail = run_ok(&cluster, &["logs", &id, "--stdout", "--tail-bytes", "3"]).await;
    assert_eq!(tail, "00\n");

    let recent = run_ok(&cluster, &["events", "--since", "5m"]).await;
    assert!(recent.contains("job.finished"), "{recent}");
    assert_eq!(recent, run_ok(&cluster, &["events"]).await);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(run_ok(&cluster, &["events", "--since", "1ms"]).await, "");

    let typo = submit(&cluster, "typo.toml", "command = [\"trian\"]\n").await;
    client
        .wait_state(typo.parse().unwrap(), JobState::Failed, TIMEOUT)
        .await
        .unwrap();
    let expected = ["never started", "command not found: `trian`"];
    assert_fails(&cluster, &["logs", &typo], 3, &expected).await;

    for _ in 0..120 {
        let job = spec::shell("many", "sleep 600");
        client.submit(&job).await.unwrap();
    }
    let names = run_ok(&cluster, &["jobs", "--name", "many", "-o", "name"]).await;
    assert_eq!(names.lines().count(), 120);
    let listed = run_json(&cluster, &["jobs"]).await;
    assert_eq!(listed["jobs"].as_array().unwrap().len(), 100);
    let table = cluster.berth(&["jobs"]).await.unwrap();
    assert!(
        table.stderr.contains("20 jobs are left out"),
        "{}",
        table.stderr
    );

    let mut shell = cluster.berth_command("", &["--", "berth", "drain", "n"]);
    shell
        .env("BERTH_ADDR", cluster.addresses().join(","))
        .env("BERTH_COMPLETE", "bash")
        .env("_CLAP_COMPLETE_INDEX", "2")
        .env("_CLAP_IFS", "\n");
    let completions = shell.output().unwrap();
    assert_eq!(String::from_utf8_lossy(&completions.stdout), "n1\nn2");
}

/// The first attempt's output is lost with its node. `berth run` shows the next attempt's output and exits with its
/// code.
#[tokio::test]
async fn run_continues_after_node_loss() {
    let mut cluster = cluster_with_short_detectors().await;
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
