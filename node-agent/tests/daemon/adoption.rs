//! Tests of running tasks whose agent, keeper or leader goes away. A `fence` task must not outlive the node's lease;
//! other tasks run on.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use berth_fake_host::clock::SkewedClock;
use berth_types::{LostNodePolicy, TaskInventory};
use rustix::process::Signal;

use crate::harness::{
    EXIT_SIGKILL, FakeMaster, TestNode, is_alive, key, shell, signal, start_cluster, until,
    wait_for_gate,
};

#[tokio::test(flavor = "multi_thread")]
async fn restarted_agent_adopts_surviving_tasks() {
    let (master, mut node) = start_cluster().await;
    let ends_during = key(1, 1, 0);
    let ends_after = key(2, 1, 0);
    let during_gate = node.dir.path().join("first");
    let after_gate = node.dir.path().join("second");
    master
        .launch([
            shell(
                ends_during,
                &format!("{}; exit 3", wait_for_gate(&during_gate)),
            ),
            shell(
                ends_after,
                &format!("{}; exit 4", wait_for_gate(&after_gate)),
            ),
        ])
        .await;
    master.wait_running(ends_during).await;
    master.wait_running(ends_after).await;
    let keeper = node.keeper_pid();
    let incarnation = master.registration(0).await.incarnation;

    node.kill_agent();
    std::fs::write(during_gate, "").unwrap();
    // The keeper records the exit, but only an agent can report it.
    node.start_agent();
    assert_eq!(master.wait_ended(ends_during).await.code, 3);
    let inventory = BTreeMap::from_iter(master.inventory(1).await);
    let adopted = &inventory[&ends_after];
    assert!(matches!(adopted, TaskInventory::Running { .. }));
    assert_eq!(master.registration(1).await.incarnation, incarnation);
    assert_eq!(node.keeper_pid(), keeper);
    std::fs::write(after_gate, "").unwrap();
    assert_eq!(master.wait_ended(ends_after).await.code, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn adopted_task_can_be_stopped() {
    let (master, mut node) = start_cluster().await;
    let task = key(1, 1, 0);
    let mut launch = shell(task, "trap '' TERM; while :; do sleep 0.05; done");
    launch.grace_ms = 200;
    master.launch([launch]).await;
    master.wait_running(task).await;
    node.stop_agent();
    node.start_agent();
    master.registration(1).await;
    master.tombstone(task).await;
    assert_eq!(master.wait_ended(task).await.code, EXIT_SIGKILL);
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_of_killed_keeper_are_reported_lost() {
    let (master, node) = start_cluster().await;
    let live = key(1, 1, 0);
    let ended = key(2, 1, 0);
    master
        .launch([shell(live, "echo $$; sleep 1000"), shell(ended, "exit 3")])
        .await;
    master.wait_running(live).await;
    master.wait_ended(ended).await;
    let pid = node.printed_pid(live).await;
    let incarnation = master.registration(0).await.incarnation;

    signal(node.keeper_pid(), Signal::KILL);
    let exit = master.wait_ended(live).await;
    assert_eq!(exit.code, -1, "a lost task has no exit code");
    assert_eq!(exit.reason, "lost with the keeper");
    assert!(!is_alive(pid), "a new keeper leaves no older task alive");
    assert_ne!(master.registration(1).await.incarnation, incarnation);
    let inventory = BTreeMap::from_iter(master.inventory(1).await);
    assert!(matches!(&inventory[&ended], TaskInventory::Ended(exit) if exit.code == 3));

    // The node still runs new tasks.
    master.launch_script(key(3, 1, 0), "exit 5").await;
    assert_eq!(master.wait_ended(key(3, 1, 0)).await.code, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn keeper_enforces_fence_lease_while_agent_is_down() {
    let master = FakeMaster::start().await;
    master.set_lease(1_500);
    let mut node = TestNode::start(&[&master.address]);
    let fenced = key(1, 1, 0);
    let unfenced = key(2, 1, 0);
    let mut launch = shell(fenced, "echo $$; sleep 1000");
    launch.lost_node = LostNodePolicy::Fence;
    master
        .launch([launch, shell(unfenced, "echo $$; sleep 1000")])
        .await;
    for task in [fenced, unfenced] {
        master.wait_running(task).await;
    }
    let fenced_pid = node.printed_pid(fenced).await;
    let unfenced_pid = node.printed_pid(unfenced).await;

    node.kill_agent();
    until("the fenced task is killed", || !is_alive(fenced_pid)).await;
    assert!(is_alive(unfenced_pid));
    node.start_agent();
    assert_eq!(master.wait_ended(fenced).await.code, EXIT_SIGKILL);
}

#[tokio::test(flavor = "multi_thread")]
async fn leaderless_agent_stops_only_fence_tasks() {
    let mut master = FakeMaster::start().await;
    master.set_lease(1_500);
    let node = TestNode::start(&[&master.address]);
    let fenced = key(1, 1, 0);
    let unfenced = key(2, 1, 0);
    let mut launch = shell(
        fenced,
        "trap 'echo asked; exit 0' TERM; while :; do sleep 0.02; done",
    );
    launch.lost_node = LostNodePolicy::Fence;
    launch.grace_ms = 500;
    master
        .launch([launch, shell(unfenced, "echo $$; sleep 1000")])
        .await;
    for task in [fenced, unfenced] {
        master.wait_running(task).await;
    }

    master.crash();
    until("SIGTERM arrives", || node.stdout(fenced) == "asked\n").await;
    assert!(is_alive(node.printed_pid(unfenced).await));
    let next_master = FakeMaster::start_at(&master.address, 2).await;
    let exit = next_master.wait_ended(fenced).await;
    assert_eq!(exit.code, 0);
    assert!(exit.reason.contains("no leader was heard"), "{exit:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn keeper_stop_ends_keeper_and_tasks() {
    let (master, mut node) = start_cluster().await;
    let tasks = [key(1, 1, 0), key(2, 1, 0)];
    // One child has a session of its own, as a daemon would.
    let script = "trap '' TERM; setsid sleep 600 & echo $$ $!; while :; do sleep 0.05; done";
    master.launch(tasks.map(|task| shell(task, script))).await;
    for task in tasks {
        until("the PIDs", || node.stdout(task).ends_with('\n')).await;
    }
    let keeper = node.keeper_pid();
    node.kill_agent();
    let output = node.keeper_stop("100ms");
    assert!(output.status.success(), "{output:?}");
    until("the keeper ends", || !is_alive(keeper)).await;
    for task in tasks {
        assert!(!node.pids_in_stdout(task).into_iter().any(is_alive));
    }
    let second_stop = node.keeper_stop("0s");
    let stderr = String::from_utf8_lossy(&second_stop.stderr);
    assert!(stderr.contains("no keeper runs"), "{second_stop:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_during_agent_freeze_succeeds_despite_clock_jump() {
    let master = FakeMaster::start().await;
    master.set_lease(3_000);
    let dir = tempfile::tempdir().unwrap();
    let clock = SkewedClock::new(dir.path());
    let gate = dir.path().join("gate");
    // This command never runs. It only collects the variables that attach the clock.
    let mut program = Command::new("agent");
    clock.attach_to(&mut program).unwrap();
    let env: Vec<(&str, &Path)> = program
        .get_envs()
        .map(|(name, value)| (name.to_str().unwrap(), Path::new(value.unwrap())))
        .collect();
    let node = TestNode::start_in(dir, &[&master.address], "", &env);
    let task = key(1, 1, 0);
    let mut launch = shell(task, &wait_for_gate(&gate));
    launch.lost_node = LostNodePolicy::Fence;
    master.launch([launch]).await;
    master.wait_running(task).await;
    // Step the wall clock after the agent has read it. By that clock, the task exits long after the lease has expired.
    clock.set_offset(3_600_000).unwrap();
    node.freeze_agent();
    std::fs::write(gate, "").unwrap();
    // Wait for the lease to expire.
    tokio::time::sleep(Duration::from_millis(3_500)).await;
    node.thaw_agent();
    let exit = master.wait_ended(task).await;
    assert!(exit.code == 0 && !exit.node_fault, "{exit:?}");
}
