//! A node that is not fit for work, as its operator sees it: real daemons, real hooks, the command line.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use berth_proto::v1::JobState;
use berth_tests::wait::{self, DEADLINE};
use berth_tests::{Cluster, Plan, configure, spec};
use serde_json::Value;

fn script(dir: &Path, name: &str, text: &str) -> String {
    let path = dir.join(name);
    // Renamed into place, so that no run ever sees half of it.
    let fresh = dir.join(format!("{name}.new"));
    std::fs::write(&fresh, format!("#!/bin/sh\n{text}\n")).unwrap();
    std::fs::set_permissions(&fresh, PermissionsExt::from_mode(0o755)).unwrap();
    std::fs::rename(&fresh, &path).unwrap();
    path.display().to_string()
}

async fn with_hooks() -> Cluster {
    let plan = Plan {
        masters: 1,
        agents: 1,
        ..Plan::default()
    };
    let mut cluster = Cluster::lay_out(plan).await.unwrap();
    let [prolog, health] = ["prolog", "health"].map(|name| script(cluster.dir(), name, "exit 0"));
    let keys = format!(
        "isolation.cgroup = 'off'\n[hooks]\nprolog = {prolog:?}\nhealth_check = {health:?}\nhealth_check_interval = '100ms'"
    );
    configure(&cluster.agents[0].config, &keys).unwrap();
    cluster.start_all().await.unwrap();
    cluster
}

/// Waits until `berth nodes` shows the node like that.
async fn shown(cluster: &Cluster, what: &str, test: impl Fn(&Value) -> bool) -> Value {
    let look = async || {
        let text = cluster.berth(&["nodes", "-o", "json"]).await.unwrap().out;
        let nodes: Value = serde_json::from_str(&text).unwrap();
        Some(nodes["nodes"][0].clone()).filter(&test).ok_or(text)
    };
    wait::until(what, DEADLINE, look).await.unwrap().0
}

mod smoke {
    use super::*;

    #[tokio::test]
    async fn a_failing_check_drains_the_node_and_a_failing_prolog_does_so_for_good() {
        let cluster = with_hooks().await;
        let client = cluster.client().unwrap();
        let drains = |node: &Value| node["state"] == "draining";
        let ready = |node: &Value| node["state"] == "ready" && node["connected"] == true;
        let node = shown(&cluster, "the node is ready", ready).await;
        assert_eq!(node["isolation"]["kind"], "process-group");
        script(cluster.dir(), "health", "echo ib0 is down; exit 1");
        let node = shown(&cluster, "the node drains", drains).await;
        let reason = node["reason"].as_str().unwrap();
        assert!(
            reason.starts_with("health check: ") && reason.ends_with("ib0 is down"),
            "{reason}"
        );
        script(cluster.dir(), "health", "exit 0");
        shown(&cluster, "the node is back", ready).await;
        script(cluster.dir(), "prolog", "echo scratch is full >&2; exit 1");
        let job = client.submit(&spec::shell("short", "true")).await.unwrap();
        let node = shown(&cluster, "the node drains", drains).await;
        let reason = node["reason"].as_str().unwrap();
        assert!(
            reason.contains("prolog") && reason.ends_with("scratch is full"),
            "{reason}"
        );
        script(cluster.dir(), "prolog", "exit 0");
        // The check goes on passing, and that is not enough.
        let undrained = cluster.berth(&["undrain", "n1"]).await;
        undrained.unwrap().ok().unwrap();
        shown(&cluster, "the node is back", ready).await;
        let done = client.wait_state(job, JobState::Completed, DEADLINE).await;
        assert_eq!(
            done.unwrap().0.restarts,
            0,
            "the node's fault is not the job's"
        );
    }
}
