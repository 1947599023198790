//! Cluster set-up, CLI calls and waits that panic on failure.

use berth_proto::v1::JobState;
use berth_tests::cluster::CliOutput;
use berth_tests::scenario::TIMEOUT;
use berth_tests::{ClusterOptions, TestClient, TestCluster, wait};
use serde_json::Value;

pub(crate) const STEP_FUNCTIONS: &str = include_str!("steps.sh");

// Exit codes of `berth`.
pub(crate) const FAILED: i32 = 1;
pub(crate) const USAGE: i32 = 2;
pub(crate) const NOT_FOUND: i32 = 3;
pub(crate) const UNAVAILABLE: i32 = 69;
pub(crate) const NOT_PERMITTED: i32 = 77;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TlsMode {
    Off,
    On,
}

/// Options for a cluster of one master and `agents` nodes.
pub(crate) fn single_master(agents: usize) -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        agents,
        ..ClusterOptions::default()
    }
}

/// Starts one master and two nodes.
pub(crate) async fn small_cluster() -> TestCluster {
    TestCluster::start(single_master(2)).await.unwrap()
}

/// Runs a `berth` command that may fail.
pub(crate) async fn run_cli(cluster: &TestCluster, args: &[&str]) -> CliOutput {
    cluster.berth(args).await.unwrap()
}

/// Runs a `berth` command that must succeed, and returns its standard output.
pub(crate) async fn run_ok(cluster: &TestCluster, args: &[&str]) -> String {
    run_cli(cluster, args).await.ok().unwrap()
}

/// Runs a bash script as `user`, and trims its standard output.
pub(crate) async fn run_as(cluster: &TestCluster, user: &str, script: &str) -> CliOutput {
    let mut bash = cluster.bash(script);
    let output = tokio::time::timeout(wait::DEADLINE, bash.env("USER", user).output()).await;
    let output = output.expect(script).unwrap();
    CliOutput {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Runs a bash script that may use [`STEP_FUNCTIONS`], and in which every command must succeed.
pub(crate) async fn run_steps(cluster: &TestCluster, script: &str) {
    let mut bash = cluster.bash(&format!("{STEP_FUNCTIONS}\n{script}"));
    let output = tokio::time::timeout(std::time::Duration::from_secs(150), bash.output())
        .await
        .expect(script)
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

pub(crate) async fn run_json(cluster: &TestCluster, args: &[&str]) -> Value {
    let text = run_ok(cluster, &[args, &["-o", "json"]].concat()).await;
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{args:?}: {error}\n{text}"))
}

pub(crate) async fn wait_state(client: &TestClient, job: u64, state: JobState) {
    client.wait_state(job, state, TIMEOUT).await.unwrap();
}

/// Repeats a `berth` command until its output satisfies `condition`.
pub(crate) async fn wait_for_output(
    cluster: &TestCluster,
    args: &[&str],
    condition: impl Fn(&CliOutput) -> bool,
) {
    let label = format!("{args:?} prints the expected output");
    let check = async || match cluster.berth(args).await {
        Ok(output) if condition(&output) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    wait::until(&label, TIMEOUT, check).await.unwrap();
}

/// Blocks the thread until `condition` holds.
pub(crate) fn block_until(label: &str, mut condition: impl FnMut() -> bool) {
    wait::until_blocking(label, || condition().then_some(())).unwrap();
}
