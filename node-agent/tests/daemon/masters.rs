//! Tests of leader discovery, and of tasks that exit while there is no leader.

use crate::harness::{FakeMaster, TestNode, key, start_cluster, until, wait_for_gate};

#[tokio::test(flavor = "multi_thread")]
async fn redirect_to_unconfigured_master_is_followed() {
    let follower = FakeMaster::start().await;
    let leader = FakeMaster::start().await;
    follower.redirect_to(&leader.address);
    let _node = TestNode::start_with(
        &[&follower.address],
        "[[gpus]]\nmodel = \"a100\"\nmemory = \"80GiB\"\ncount = 2\n",
    );
    let register = leader.registration(0).await;
    let spec = register.spec.unwrap();
    assert_eq!(spec.name, "n1");
    assert_eq!(spec.gpus.len(), 2);
    assert!(spec.simulated_gpus);
    assert!(register.inventory.unwrap().full_inventory);
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_while_leaderless_reaches_next_leader() {
    let mut first = FakeMaster::start().await;
    let second = FakeMaster::start_at("127.0.0.1:0", 2).await;
    // Until it is elected, the second master knows of no leader.
    second.redirect_to("");
    let node = TestNode::start(&[&first.address, &second.address]);
    let gate = node.dir.path().join("gate");
    let task = key(1, 1, 0);
    let script = format!("{}; exit 6", wait_for_gate(&gate));
    first.launch_script(task, &script).await;
    first.wait_running(task).await;
    first.crash();
    let records = node.layout().keeper_journal();
    let before = std::fs::read(&records).unwrap();
    std::fs::write(gate, "").unwrap();
    until("the end is recorded", || {
        std::fs::read(&records).unwrap() != before
    })
    .await;
    second.become_leader();
    assert_eq!(second.wait_ended(task).await.code, 6);
    // The agent registers with the cluster and term that it last heard of.
    let register = second.registration(0).await;
    assert_eq!(register.cluster_id, FakeMaster::CLUSTER_ID);
    assert_eq!(register.term, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_leader_and_foreign_cluster_are_rejected() {
    let mut newer = FakeMaster::start_at("127.0.0.1:0", 5).await;
    let node = TestNode::start(&[&newer.address]);
    newer.launch_script(key(1, 1, 0), "exit 0").await;
    newer.wait_ended(key(1, 1, 0)).await;
    newer.crash();
    let older = FakeMaster::start_at(&newer.address, 4).await;
    older.launch_script(key(2, 1, 0), "exit 0").await;
    // The agent reconnects, rejects the stale leader again, and starts nothing.
    older.registration(2).await;
    assert!(!node.layout().task_dir(key(2, 1, 0)).exists());

    // A higher term does not help a master of another cluster.
    older.edit_directives(|directive| {
        directive.cluster_id = FakeMaster::CLUSTER_ID + 1;
        directive.term = 9;
    });
    older.launch_script(key(3, 1, 0), "exit 0").await;
    let count = older.registration_count();
    older.registration(count + 1).await;
    assert!(!node.layout().task_dir(key(3, 1, 0)).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_leader_is_abandoned() {
    let (mut silent, _node) = start_cluster().await;
    silent.registration(0).await;
    let _open_stream = silent.go_silent();
    // The stream stays open but silent, so the agent registers again.
    silent.registration(1).await;
    silent.crash();
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_falls_back_to_masters_learned_from_leader() {
    let (mut old, mut node) = start_cluster().await;
    let next = FakeMaster::start_at("127.0.0.1:0", 2).await;
    let newest = FakeMaster::start_at("127.0.0.1:0", 3).await;
    old.send_directive(|d| d.masters = vec![next.address.clone()])
        .await;
    // Once this task has ended, the agent must have received the list above.
    old.launch_script(key(1, 1, 0), "exit 0").await;
    old.wait_ended(key(1, 1, 0)).await;
    old.crash();
    next.registration(0).await;

    // Learned masters survive a restart. The configuration still names only the crashed one.
    next.send_directive(|d| d.masters = vec![newest.address.clone()])
        .await;
    next.launch_script(key(2, 1, 0), "exit 0").await;
    next.wait_ended(key(2, 1, 0)).await;
    node.kill_agent();
    node.start_agent();
    newest.registration(0).await;

    // A corrupt masters file does not prevent start-up.
    node.stop_agent();
    std::fs::write(node.layout().masters_file(), "{").unwrap();
    let restarted = FakeMaster::start_at(&old.address, 4).await;
    node.start_agent();
    restarted.registration(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leaderless_agent_logs_the_reason_once() {
    // An address at which nothing listens yet.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    drop(listener);
    let node = TestNode::start(&[&address]);
    let log = node.dir.path().join("agent.log");
    let count_in_log = |needle: &str| {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        text.matches(needle).count()
    };
    let warning = "no leader takes this node";
    until("the outage is logged", || count_in_log(warning) > 0).await;
    // The agent retries several times a second meanwhile.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    assert_eq!(count_in_log(warning), 1);
    let master = FakeMaster::start_at(&address, 1).await;
    master.registration(0).await;
    master.send_directive(|_| {}).await;
    until("the recovery is logged", || {
        count_in_log("a leader takes this node again") == 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn masters_added_to_config_are_found_without_restart() {
    let (mut old, node) = start_cluster().await;
    old.registration(0).await;
    old.crash();
    let new = FakeMaster::start_at("127.0.0.1:0", 2).await;
    let file = node.dir.path().join("agent.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.replace(&old.address, &new.address)).unwrap();
    new.registration(0).await;
}
