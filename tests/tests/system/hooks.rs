//! Failing health checks and prologs, as an operator sees them through the CLI.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use berth_proto::v1::JobState;
use berth_tests::wait::{self, DEADLINE};
use berth_tests::{TestCluster, configure, spec};
use serde_json::Value;

use crate::harness::{run_json, run_ok, single_master};

fn write_script(dir: &Path, name: &str, text: &str) -> String {
    let path = dir.join(name);
    // Rename into place, so that the agent never runs a partly written script.
    let temp_file = dir.join(format!("{name}.new"));
    std::fs::write(&temp_file, format!("#!/bin/sh\n{text}\n")).unwrap();
    std::fs::set_permissions(&temp_file, PermissionsExt::from_mode(0o755)).unwrap();
    std::fs::rename(&temp_file, &path).unwrap();
    path.display().to_string()
}

async fn cluster_with_hooks() -> TestCluster {
    let mut cluster = TestCluster::prepare(single_master(1)).await.unwrap();
    let prolog = write_script(cluster.dir(), "prolog", "exit 0");
    let health = write_script(cluster.dir(), "health", "exit 0");
    let keys = format!(
        "isolation.cgroup = 'off'\n[hooks]\nprolog = {prolog:?}\nhealth_check = {health:?}\nhealth_check_interval = '100ms'"
    );
    configure(&cluster.agents[0].config, &keys).unwrap();
    cluster.start_all().await.unwrap();
    cluster
}

/// Waits until the node's entry in `berth nodes` satisfies `condition`.
async fn wait_for_node(
    cluster: &TestCluster,
    label: &str,
    condition: impl Fn(&Value) -> bool,
) -> Value {
    let check = async || {
        let node = run_json(cluster, &["nodes"]).await["nodes"][0].clone();
        if condition(&node) {
            Ok(node)
        } else {
            Err(node.to_string())
        }
    };
    let (node, _) = wait::until(label, DEADLINE, check).await.unwrap();
    node
}

mod smoke {
    use super::*;

    #[tokio::test]
    async fn failed_check_drains_temporarily_and_failed_prolog_until_undrained() {
        let cluster = cluster_with_hooks().await;
        let client = cluster.client().unwrap();
        let is_draining = |node: &Value| node["state"] == "draining";
        let is_ready = |node: &Value| node["state"] == "ready" && node["connected"] == true;
        let node = wait_for_node(&cluster, "the node is ready", is_ready).await;
        assert_eq!(node["isolation"]["kind"], "process-group");

        // A failing health check drains the node only until it passes again.
        write_script(cluster.dir(), "health", "echo ib0 is down; exit 1");
        let node = wait_for_node(&cluster, "the node drains", is_draining).await;
        let reason = node["reason"].as_str().unwrap();
        assert!(
            reason.starts_with("health check: ") && reason.ends_with("ib0 is down"),
            "{reason}"
        );
        write_script(cluster.dir(), "health", "exit 0");
        wait_for_node(&cluster, "the node is back", is_ready).await;

        // A failing prolog drains the node, and its job returns to the queue.
        write_script(cluster.dir(), "prolog", "echo scratch is full >&2; exit 1");
        let job = client.submit(&spec::shell("short", "true")).await.unwrap();
        let node = wait_for_node(&cluster, "the node drains", is_draining).await;
        let reason = node["reason"].as_str().unwrap();
        assert!(
            reason.contains("prolog") && reason.ends_with("scratch is full"),
            "{reason}"
        );

        write_script(cluster.dir(), "prolog", "exit 0");
        // Passing health checks do not lift a drain caused by the prolog.
        run_ok(&cluster, &["undrain", "n1"]).await;
        wait_for_node(&cluster, "the node is back", is_ready).await;
        let completed = client.wait_state(job, JobState::Completed, DEADLINE).await;
        let (status, _) = completed.unwrap();
        assert_eq!(status.restarts, 0, "the fault was charged to the job");
    }
}
