//! Tests of task isolation, hooks and node health, with real processes.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use berth_agent::cgroup::hierarchy::CgroupMount;
use berth_agent_protocol::TaskEvent;
use berth_types::{HostReport, IsolationKind, NodeHook, TaskInventory};

use crate::harness::{FakeMaster, TestNode, is_alive, key, shell, until};

/// Waits for a host report that satisfies `predicate`.
async fn wait_for_report(
    master: &FakeMaster,
    description: &str,
    predicate: impl Fn(&HostReport) -> bool,
) -> HostReport {
    let matching = |event: &TaskEvent| match event {
        TaskEvent::Host(report) if predicate(report) => Some(report.clone()),
        _ => None,
    };
    master.wait_for_event(description, matching).await
}

fn latest_report(master: &FakeMaster) -> Option<HostReport> {
    let events = master.events();
    events.iter().rev().find_map(|event| match event {
        TaskEvent::Host(report) => Some(report.clone()),
        _ => None,
    })
}

fn write_script(dir: &Path, name: &str, text: &str) -> PathBuf {
    let path = dir.join(name);
    // Replace the script atomically, so that the agent never runs half of it.
    let temp_file = dir.join(format!("{name}.new"));
    std::fs::write(&temp_file, format!("#!/bin/sh\n{text}\n")).unwrap();
    std::fs::set_permissions(&temp_file, PermissionsExt::from_mode(0o755)).unwrap();
    std::fs::rename(&temp_file, &path).unwrap();
    path
}

/// A cgroup for one agent, removed on drop.
struct TestCgroup {
    dir: PathBuf,
}

impl TestCgroup {
    fn create() -> Self {
        let mount = CgroupMount::detect().expect("this test needs cgroup v2");
        let dir = mount
            .point
            .join(format!("berth-test-agent-{}", std::process::id()));
        std::fs::create_dir(&dir).expect("this test needs permission to create a cgroup");
        Self { dir }
    }
}

impl Drop for TestCgroup {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.dir);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_cgroups_falls_back_to_process_groups() {
    let master = FakeMaster::start().await;
    let node = TestNode::start_with(&[&master.address], "[isolation]\ncgroup = \"off\"\n");
    let report = wait_for_report(&master, "how tasks are isolated", |_| true).await;
    assert_eq!(report.isolation.kind, IsolationKind::ProcessGroup);
    assert!(report.isolation.enforced.is_empty());
    assert!(report.isolation.note.contains("switched off"), "{report:?}");

    let task = key(1, 1, 0);
    let other = key(2, 1, 0);
    // The second child prints its pid only after `setsid`, so it has left the process group before its task ends.
    let script =
        "sleep 600 & echo $!; echo $(setsid sh -c 'echo $$; exec sleep 600 > /dev/null' &)";
    master
        .launch([
            shell(task, &format!("{script}; exit 0")),
            shell(other, &format!("{script}; wait")),
        ])
        .await;
    let pids = |task| node.pids_in_stdout(task);
    assert_eq!(master.wait_ended(task).await.code, 0);
    for task in [task, other] {
        until("the task's children", || pids(task).len() == 2).await;
    }
    until("the children end with their task", || {
        !pids(task).into_iter().any(is_alive)
    })
    .await;
    // The running task keeps its children.
    assert!(pids(other).into_iter().all(is_alive));
}

#[tokio::test(flavor = "multi_thread")]
async fn hooks_run_around_attempt_with_its_environment() {
    let master = FakeMaster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let log_file = dir.path().join("seen");
    let hook_body = format!(
        "echo $BERTH_HOOK $BERTH_JOB_ID $BERTH_ATTEMPT $BERTH_USER $BERTH_NODE_NAME ${{SECRET_OF_THE_AGENT-none}} >> {}",
        log_file.display()
    );
    let prolog = write_script(dir.path(), "prolog", &hook_body);
    let epilog = write_script(dir.path(), "epilog", &hook_body);
    let config = format!("[hooks]\nprolog = {prolog:?}\nepilog = {epilog:?}\n");
    let _node = TestNode::start_with(&[&master.address], &config);
    let tasks = [key(7, 2, 0), key(7, 2, 1)];
    let line = format!("echo task >> {}", log_file.display());
    master.launch(tasks.map(|task| shell(task, &line))).await;
    for task in tasks {
        master.wait_ended(task).await;
    }
    let recorded = std::fs::read_to_string(&log_file).unwrap();
    // Each hook runs once for both ranks, and does not see the agent's own environment.
    let expected = [
        "prolog 7 2 tester n1 none",
        "task",
        "task",
        "epilog 7 2 tester n1 none",
    ];
    assert_eq!(recorded.lines().collect::<Vec<_>>(), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_prolog_is_node_fault_reported_before_exit() {
    let master = FakeMaster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let prolog = write_script(dir.path(), "prolog", "echo scratch is full >&2; exit 9");
    let config = format!("[hooks]\nprolog = {prolog:?}\n");
    let node = TestNode::start_with(&[&master.address], &config);
    let task = key(3, 1, 0);
    master.launch_script(task, "echo started").await;
    let exit = master.wait_ended(task).await;
    assert!(exit.node_fault && exit.code == -1, "{exit:?}");
    assert!(
        exit.reason.contains("ended with 9: scratch is full"),
        "{exit:?}"
    );

    // The hook's failure is reported before the exit, and the task never ran.
    let events = master.events();
    let failed = events.iter().position(|event| match event {
        TaskEvent::HookFailed {
            hook: NodeHook::Prolog,
            reason,
            ..
        } => reason.contains("scratch is full"),
        _ => false,
    });
    let ended = events.iter().position(
        |event| matches!(event, TaskEvent::State(k, TaskInventory::Ended(_)) if *k == task),
    );
    assert!(failed.unwrap() < ended.unwrap(), "{events:?}");
    assert_eq!(node.stdout(task), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn health_check_failure_and_recovery_are_reported() {
    let master = FakeMaster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let check = write_script(dir.path(), "health", "exit 0");
    let config = format!("[hooks]\nhealth_check = {check:?}\nhealth_check_interval = \"50ms\"\n");
    let _node = TestNode::start_with(&[&master.address], &config);
    let is_healthy = |report: &HostReport| report.unhealthy_reason.is_none();
    wait_for_report(&master, "a healthy node", is_healthy).await;

    write_script(dir.path(), "health", "echo link of ib0 is down; exit 1");
    let is_unhealthy = |report: &HostReport| {
        let reason = report.unhealthy_reason.as_deref().unwrap_or_default();
        reason.ends_with("ended with 1: link of ib0 is down")
    };
    let unhealthy = wait_for_report(&master, "an unhealthy node", is_unhealthy).await;

    write_script(dir.path(), "health", "exit 0");
    let recovered = || {
        latest_report(&master)
            .is_some_and(|last| is_healthy(&last) && last.isolation == unhealthy.isolation)
    };
    until("the node recovers", recovered).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_makes_node_unhealthy_until_space_is_free() {
    let master = FakeMaster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let scratch = dir.path().join("scratch");
    let free_dir = dir.path().join("room");
    std::fs::create_dir(&free_dir).unwrap();
    // /proc reports no free space.
    std::os::unix::fs::symlink("/proc", &scratch).unwrap();
    let config = format!("[disk]\nreserve = 1\ndirs = [{scratch:?}]\n");
    let _node = TestNode::start_in(dir, &[&master.address], &config, &[]);
    let is_full = |report: &HostReport| {
        let reason = report.unhealthy_reason.as_deref().unwrap_or_default();
        reason.contains("scratch has 0 MiB left on its disk")
    };
    wait_for_report(&master, "a full disk", is_full).await;
    // A task that the leader assigned before it learned of the full disk still runs.
    master.launch_script(key(1, 1, 0), "exit 3").await;
    assert_eq!(master.wait_ended(key(1, 1, 0)).await.code, 3);
    std::fs::remove_file(&scratch).unwrap();
    std::os::unix::fs::symlink(&free_dir, &scratch).unwrap();
    let recovered = || latest_report(&master).is_some_and(|last| last.unhealthy_reason.is_none());
    until("the node recovers", recovered).await;
}

/// Tests that need permission to create cgroups.
mod cgroup_v2 {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn detached_process_is_killed_with_its_task() {
        let group = TestCgroup::create();
        let master = FakeMaster::start().await;
        let config = format!("[isolation]\ncgroup = {:?}\n", group.dir);
        let mut node = TestNode::start_with(&[&master.address], &config);
        let report = wait_for_report(&master, "how tasks are isolated", |_| true).await;
        assert_eq!(report.isolation.kind, IsolationKind::Cgroup, "{report:?}");
        let task = key(1, 1, 0);
        let other = key(2, 1, 0);
        master
            .launch([
                shell(task, "setsid sleep 600 & echo $!; exit 0"),
                shell(other, "setsid sleep 600 & echo $!; wait"),
            ])
            .await;
        assert_eq!(master.wait_ended(task).await.code, 0);
        let pid = node.printed_pid(task).await;
        until("the child ends with its task", || !is_alive(pid)).await;
        master.wait_running(other).await;

        // A restarted agent knows how its tasks are isolated, and still kills all their processes.
        node.kill_agent();
        node.start_agent();
        master.registration(1).await;
        let pid = node.printed_pid(other).await;
        let cgroup = group.dir.join("task-2.1.0");
        assert!(is_alive(pid) && cgroup.is_dir());
        master.tombstone(other).await;
        master.wait_ended(other).await;
        until("nothing is left", || !is_alive(pid) && !cgroup.exists()).await;
    }
}
