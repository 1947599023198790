//! The command line on a live cluster, as a user and as a script see it.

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
use berth_tests::binaries::Programs;
use berth_tests::cluster::Output;
use berth_tests::{Client, Cluster, Plan, spec, wait};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(60);

async fn small() -> Cluster {
    let plan = Plan {
        masters: 1,
        agents: 2,
        ..Plan::default()
    };
    Cluster::start(plan).await.unwrap()
}

async fn losing_nodes() -> Cluster {
    let plan = Plan {
        masters: 1,
        agents: 2,
        short_detectors: true,
        ..Plan::default()
    };
    Cluster::start(plan).await.unwrap()
}

async fn ok(cluster: &Cluster, args: &[&str]) -> String {
    cluster.berth(args).await.unwrap().ok().unwrap()
}

async fn json(cluster: &Cluster, args: &[&str]) -> Value {
    let mut all = args.to_vec();
    all.extend(["-o", "json"]);
    let text = ok(cluster, &all).await;
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{args:?}: {error}\n{text}"))
}

/// A run that fails: its code, and what it says.
async fn fails(cluster: &Cluster, args: &[&str], code: i32, says: &[&str]) {
    let Output {
        code: got,
        out,
        err,
    } = cluster.berth(args).await.unwrap();
    assert_eq!(got, Some(code), "{args:?}: {out}{err}");
    assert!(err.starts_with("error: "), "{args:?}: {err}");
    assert_eq!(out, "", "{args:?}: an error belongs to standard error");
    for part in says {
        assert!(err.contains(part), "{args:?}: no `{part}` in\n{err}");
    }
}

fn job_file(dir: &Path, name: &str, text: &str) -> String {
    let path = dir.join(name);
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

async fn submit(cluster: &Cluster, name: &str, text: &str) -> String {
    let file = job_file(cluster.dir(), name, text);
    ok(cluster, &["submit", &file, "--parsable"])
        .await
        .trim()
        .to_owned()
}

async fn runs(client: &Client, id: &str) {
    let id = id.parse().unwrap();
    client
        .wait_state(id, JobState::Running, SOON)
        .await
        .unwrap();
}

/// The one job in the backup `saved` can be replayed on the nodes that the file tells of.
fn replays_backup(cluster: &Cluster) {
    let berth_sim = Programs::find().unwrap().berth.with_file_name("berth-sim");
    let replay = std::process::Command::new(berth_sim)
        .args(["replay", "saved", "--policy", "srtf", "--json", "-"])
        .current_dir(cluster.dir())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&replay.stderr);
    let figures: Value = serde_json::from_slice(&replay.stdout).expect(&said);
    assert_eq!(
        (&figures["jobs"], &figures["completed"]),
        (&1.into(), &1.into())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_itself() {
    let plan = Plan {
        agents: 1,
        ..Plan::default()
    };
    let cluster = Cluster::start(plan).await.unwrap();
    let client = cluster.client().unwrap();
    let job = client.submit(&spec::shell("one", "true")).await.unwrap();
    client
        .wait_state(job, JobState::Completed, SOON)
        .await
        .unwrap();
    let masters = json(&cluster, &["masters"]).await;
    let masters = masters["masters"].as_array().unwrap();
    assert_eq!(masters.len(), 3);
    let leaders = masters.iter().filter(|master| master["leader"] == true);
    assert_eq!(leaders.count(), 1);
    let status = json(&cluster, &["status"]).await;
    assert_eq!(status["nodes"]["ready"], 1);
    assert_eq!(status["alarm"], "");
    let events = ok(&cluster, &["events", "-o", "json"]).await;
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
    let own = ok(&cluster, &["events", "--job", &job.to_string()]).await;
    assert!(
        own.contains("job.finished") && !own.contains("node."),
        "{own}"
    );

    ok(&cluster, &["backup", "saved"]).await;
    replays_backup(&cluster);
    fails(&cluster, &["masters", "remove", "9"], 3, &["9", "hint: "]).await;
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
async fn the_start_of_an_id_is_enough_to_look_and_not_to_change() {
    let cluster = small().await;
    let client = cluster.client().unwrap();
    let mut ids = Vec::new();
    for at in 0..11 {
        let job = spec::shell(&format!("name-{at}"), "sleep 600");
        ids.push(client.submit(&job).await.unwrap());
    }
    let tenth = ids[9].to_string();
    assert_eq!(tenth, "10", "ids count from 1");
    // `1` is a job of its own, and what it says counts.
    assert_eq!(json(&cluster, &["job", "1"]).await["id"], "1");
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

/// What `berth what-if` says of one job.
fn asked(answer: &Value, key: &str, id: &str) -> Value {
    let jobs = answer["jobs"].as_array().unwrap();
    let id: u64 = id.parse().unwrap();
    let job = jobs.iter().find(|job| job["job"] == id);
    job.unwrap_or_else(|| panic!("no job {id} in {answer}"))[key].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_if_answers_from_a_live_cluster_and_changes_nothing() {
    let cluster = small().await;
    let client = cluster.client().unwrap();
    let text = |name: &str| {
        format!(
            "name = \"{name}\"\ncommand = \"exec sleep 600\"\ngpus = 2\ncpus = 0.1\nexpected = \"1h\"\n"
        )
    };
    let first = submit(&cluster, "first.toml", &text("first")).await;
    let second = submit(&cluster, "second.toml", &text("second")).await;
    runs(&client, &first).await;
    runs(&client, &second).await;
    let waits = submit(&cluster, "waits.toml", &text("waits")).await;

    let more = json(&cluster, &["what-if", "--add-nodes", "a100x2=1"]).await;
    let wait_s = asked(&more, "wait_s", &waits).as_f64().unwrap();
    assert!(
        (3_000.0..=3_600.0).contains(&wait_s),
        "it starts when one of both is over: {more}"
    );
    assert_eq!(asked(&more, "wait_changed_s", &waits), 0.0, "{more}");
    assert_eq!(more["now"]["gpus"], 4.0);
    assert_eq!(more["changed"]["gpus"], 6.0);

    let less = json(&cluster, &["what-if", "--drain", "n[1-2]"]).await;
    assert_eq!(
        asked(&less, "wait_changed_s", &waits),
        Value::Null,
        "{less}"
    );
    assert_eq!(less["changed"]["never"], 1, "{less}");
    let end_s = asked(&less, "end_changed_s", &first).as_f64().unwrap();
    assert!(end_s > 3_000.0, "what runs there finishes: {less}");

    let file = job_file(cluster.dir(), "new.toml", &text("new"));
    let new = json(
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
    let table = ok(&cluster, &["what-if", "--submit", &file]).await;
    assert!(
        table.contains("(new)") && table.contains("STARTS IN"),
        "{table}"
    );

    let nodes = ["--add-nodes", "h100x8=1"];
    fails(
        &cluster,
        &[&["what-if"], &nodes[..]].concat(),
        1,
        &["h100x8", "a100x2"],
    )
    .await;
    let policy = ["what-if", "--policy", "strf"];
    fails(&cluster, &policy, 1, &["srtf"]).await;
    assert_eq!(client.nodes().await.unwrap().len(), 2);
    assert_eq!(client.jobs(true).await.unwrap().len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_runs_comes_first() {
    let cluster = small().await;
    let client = cluster.client().unwrap();
    let text = "command = \"sleep 600\"\ngpus = 2\n";
    let runs_id = submit(&cluster, "runs.toml", text).await;
    runs(&client, &runs_id).await;
    // More than the cluster has.
    let file = job_file(
        cluster.dir(),
        "waits.toml",
        "command = \"true\"\nworkers = 2\ngpus = 2\n",
    );
    for quiet in [
        &["submit", &file][..],
        &["submit", &file, "-o", "json"],
        &["submit", &file, "--parsable"],
        &["submit", &file, "--set", "work_dir=/tmp"],
    ] {
        let said = cluster.berth(quiet).await.unwrap();
        assert_eq!((said.code, said.err.as_str()), (Some(0), ""), "{quiet:?}");
    }
    let table = ok(&cluster, &["jobs", "--limit", "1", "--no-heading"]).await;
    assert!(table.trim_start().starts_with(&runs_id), "{table}");
    let scripts = json(&cluster, &["jobs", "--limit", "1"]).await;
    assert_ne!(scripts["jobs"][0]["id"], runs_id.as_str(), "the newest");
    let all = ok(&cluster, &["jobs", "--no-heading"]).await;
    let ids = all
        .lines()
        .filter_map(|line| line.split_whitespace().next());
    let ids: Vec<u64> = ids.map(|id| id.parse().unwrap()).collect();
    assert_eq!(ids, [1, 2, 3, 4, 5]);
}

/// `berth` with this text as its standard input, through a pipe.
async fn piped(mut command: Command, input: &'static [u8]) -> (Option<i32>, String, String) {
    let run = tokio::task::spawn_blocking(move || {
        let child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut child = child.unwrap();
        let mut pipe = child.stdin.take().unwrap();
        // In two parts, and a job that does not read all of it closes the pipe.
        let _ = pipe.write_all(&input[..input.len() / 2]);
        std::thread::sleep(Duration::from_millis(300));
        let _ = pipe.write_all(&input[input.len() / 2..]);
        drop(pipe);
        child.wait_with_output().unwrap()
    });
    let output = tokio::time::timeout(SOON, run).await.unwrap().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    (
        output.status.code(),
        text(output.stdout),
        text(output.stderr),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_is_where_it_was_called() {
    let cluster = small().await;
    let masters = cluster.addresses().join(",");
    let here = cluster.dir().join("here");
    std::fs::create_dir_all(here.join("venv/bin")).unwrap();
    let tool = here.join("venv/bin/tool");
    std::fs::write(&tool, "#!/bin/sh\necho the tool of $VIRTUAL_ENV\n").unwrap();
    std::fs::set_permissions(&tool, Permissions::from_mode(0o755)).unwrap();
    let run = |args: &[&str]| {
        let mut command = cluster.berth_command(&masters, &[&["run"], args].concat());
        command.current_dir(&here);
        command
    };

    let text = "first\nsecond\n";
    let counted = piped(run(&["-n2", "-c0.1", "cat"]), text.as_bytes()).await;
    assert_eq!(
        (counted.0, counted.1.as_str()),
        (Some(0), "0: first\n0: second\n"),
        "{}",
        counted.2
    );

    // Large, and from a file, which is not used up.
    let large = here.join("large");
    std::fs::write(&large, vec![b'x'; 3 << 20]).unwrap();
    let mut command = run(&["sh", "-c", "wc -c > count"]);
    command.stdin(std::fs::File::open(&large).unwrap());
    let output = tokio::task::spawn_blocking(move || command.output());
    let output = output.await.unwrap().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    let count = std::fs::read_to_string(here.join("count")).unwrap();
    assert_eq!(count.trim(), (3 << 20).to_string(), "{said}");

    let mut command = run(&["tool"]);
    command.env("VIRTUAL_ENV", here.join("venv"));
    let (code, out, err) = piped(command, b"").await;
    assert_eq!(code, Some(0), "{err}");
    assert_eq!(
        out,
        format!("the tool of {}\n", here.join("venv").display())
    );

    // An attempt that starts again reads it again.
    let again = "if [ -e seen ]; then cat; else cat > seen; exit 1; fi";
    let restart = ["--set", "restart.max_restarts=1", "sh", "-c", again];
    let (code, out, err) = piped(run(&restart), b"once more\n").await;
    assert_eq!((code, out.as_str()), (Some(0), "once more\n"), "{err}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn looking_takes_what_people_type() {
    let cluster = small().await;
    let client = cluster.client().unwrap();
    let text = "command = \"seq 1 1000; seq 1 30 >&2\"\nname = \"2024\"\n";
    let id = submit(&cluster, "year.toml", text).await;
    let job = id.parse().unwrap();
    client
        .wait_state(job, JobState::Completed, SOON)
        .await
        .unwrap();
    // By its name, which looks like an id.
    assert_eq!(json(&cluster, &["job", "2024"]).await["id"], id.as_str());
    let tail = cluster.berth(&["logs", "2024", "--tail", "2"]).await;
    let tail = tail.unwrap();
    assert_eq!((&*tail.out, &*tail.err), ("999\n1000\n", "29\n30\n"));
    let tail = ok(&cluster, &["logs", &id, "--stdout", "--tail-bytes", "3"]).await;
    assert_eq!(tail, "00\n");

    let recent = ok(&cluster, &["events", "--since", "5m"]).await;
    assert!(recent.contains("job.finished"), "{recent}");
    assert_eq!(recent, ok(&cluster, &["events"]).await);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(ok(&cluster, &["events", "--since", "1ms"]).await, "");

    let typo = submit(&cluster, "typo.toml", "command = [\"trian\"]\n").await;
    client
        .wait_state(typo.parse().unwrap(), JobState::Failed, SOON)
        .await
        .unwrap();
    let says = ["never started", "command not found: `trian`"];
    fails(&cluster, &["logs", &typo], 3, &says).await;

    for _ in 0..120 {
        let waits = spec::shell("many", "sleep 600");
        client.submit(&waits).await.unwrap();
    }
    let names = ok(&cluster, &["jobs", "--name", "many", "-o", "name"]).await;
    assert_eq!(names.lines().count(), 120);
    let listed = json(&cluster, &["jobs"]).await;
    assert_eq!(listed["jobs"].as_array().unwrap().len(), 100);
    let table = cluster.berth(&["jobs"]).await.unwrap();
    assert!(table.err.contains("20 jobs are left out"), "{}", table.err);

    let mut shell = cluster.berth_command("", &["--", "berth", "drain", "n"]);
    shell
        .env("BERTH_ADDR", cluster.addresses().join(","))
        .env("BERTH_COMPLETE", "bash")
        .env("_CLAP_COMPLETE_INDEX", "2")
        .env("_CLAP_IFS", "\n");
    let offered = shell.output().unwrap();
    assert_eq!(String::from_utf8_lossy(&offered.stdout), "n1\nn2");
}

/// The output of the first attempt is gone with its node; that of the next one is shown, and the command ends with its code.
#[tokio::test]
async fn a_run_goes_on_after_its_node_is_lost() {
    let mut cluster = losing_nodes().await;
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
    runs(&client, "1").await;
    let node = cluster.tasks_of(1)[0].agent;
    cluster.kill_node(node);
    let ended = tokio::task::spawn_blocking(|| run.wait_with_output());
    let output = tokio::time::timeout(SOON, ended).await.unwrap();
    let output = output.unwrap().unwrap();
    let told = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(5), "{told}");
    assert!(told.ends_with("attempt 2\n"), "{told}");
}
