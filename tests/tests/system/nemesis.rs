//! The nemesis in short: what `cargo xtask nemesis` does at length and measures.

use std::process::Command;
use std::time::Duration;

use berth_tests::kill_rounds::{self, Rounds};
use berth_tests::power_cuts::{self, Cuts};
use berth_tests::process::Daemon;
use berth_tests::{procfs, recovery, wait};
use rustix::process::{Pid, Signal, kill_process_group};

/// How long anything may take before a test fails.
const DEADLINE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_job_is_lost_and_none_counts_twice() {
    let rounds = Rounds {
        rounds: 3,
        // Chosen so that a master, an agent and a whole node are killed.
        seed: 1,
        dir: None,
    };
    let mut killed = Vec::new();
    let verdict = kill_rounds::run(&rounds, &mut |round| killed.push(round.killed.clone()))
        .await
        .unwrap();
    assert!(verdict.holds(), "{verdict:?} after {killed:?}");
    assert!(verdict.acknowledged >= 30, "hardly any load: {verdict:?}");
    assert_eq!(killed.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_cuts_lose_no_acknowledged_job() {
    for (storage, masters) in [("redb", 3), ("sled", 1)] {
        let cuts = Cuts {
            cuts: 3,
            storage,
            masters,
            seed: 1,
            dir: None,
        };
        let verdict = power_cuts::run(&cuts, &mut |_| ()).await.unwrap();
        assert_eq!((verdict.cuts, &verdict.lost[..]), (3, &[][..]));
        assert!(verdict.acknowledged > 20, "hardly any load: {verdict:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_go_on_after_the_leader_is_killed_twice() {
    let mut told = 0;
    let mut tell = |done, of, _| told = done * 10 + of;
    let times = recovery::leaders(None, 2, &mut tell).await.unwrap();
    assert_eq!((times.next_write.spread().count, told), (2, 22));
    assert_eq!(times.patient.spread().count, 4, "two survivors, twice");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gang_runs_elsewhere_after_its_node_is_killed() {
    let times = recovery::nodes(None, 1, &mut |_, _, _| ()).await.unwrap();
    assert_eq!(times.detected.spread().count, 1);
    // Not a measurement: a node counts as lost only after its silence, and a gang moves only after that.
    assert!(times.restarted.spread().max_ms > times.detected.spread().max_ms);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gang_runs_again_after_a_task_of_it_is_killed() {
    let times = recovery::tasks(None, 2, &mut |_, _, _| ()).await.unwrap();
    assert_eq!(times.spread().count, 2);
}

#[tokio::test]
async fn who_ends_the_nemesis_ends_its_cluster() {
    let (dir, logs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut command = Command::new(env!("CARGO_BIN_EXE_nemesis"));
    command
        .args(["--task-kills", "1000", "--dir"])
        .arg(dir.path());
    let mut nemesis = Daemon::start(&mut command, &logs.path().join("log")).unwrap();
    let left = || procfs::belonging_to(dir.path());
    let is_keeper = |p: &procfs::Process| p.command.iter().any(|word| word == "keeper");
    let runs = async || {
        left()
            .into_iter()
            .find(is_keeper)
            .ok_or_else(|| nemesis.output())
    };
    wait::until("a keeper runs", DEADLINE, runs).await.unwrap();
    // As `timeout` does it: everybody in its group is told.
    let group = Pid::from_raw(nemesis.pid()).unwrap();
    kill_process_group(group, Signal::TERM).unwrap();
    let ended = nemesis.wait(DEADLINE).await.unwrap();
    assert_eq!(ended.code(), Some(1), "{}", nemesis.output());
    assert_eq!(left(), []);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}
