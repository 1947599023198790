//! Short runs of the fault injection that `cargo xtask nemesis` performs and measures at length.

use std::process::Command;
use std::time::Duration;

use berth_tests::kill_rounds::{self, KillRoundOptions};
use berth_tests::power_cuts::{self, PowerCutOptions};
use berth_tests::process::DaemonProcess;
use berth_tests::{procfs, recovery, wait};
use rustix::process::{Pid, Signal, kill_process_group};

const DEADLINE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_job_is_lost_and_none_counts_twice() {
    let options = KillRoundOptions {
        rounds: 3,
        // Chosen so that a master, an agent and a whole node are killed.
        seed: 1,
        dir: None,
    };
    let mut killed = Vec::new();
    let report = kill_rounds::run(&options, &mut |round| killed.push(round.killed.clone()))
        .await
        .unwrap();
    assert!(report.passed(), "{report:?} after {killed:?}");
    assert!(report.acknowledged >= 30, "hardly any load: {report:?}");
    assert_eq!(killed.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_cuts_lose_no_acknowledged_job() {
    for (storage, masters) in [("redb", 3), ("sled", 1)] {
        let options = PowerCutOptions {
            cuts: 3,
            storage,
            masters,
            seed: 1,
            dir: None,
        };
        let report = power_cuts::run(&options, &mut |_| ()).await.unwrap();
        assert_eq!(report.cuts, 3);
        assert!(report.lost.is_empty(), "{report:?}");
        assert!(report.acknowledged > 20, "hardly any load: {report:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_after_two_leader_kills() {
    let mut progress = (0, 0);
    let mut on_progress = |done, total, _| progress = (done, total);
    let times = recovery::measure_leader_kills(None, 2, &mut on_progress)
        .await
        .unwrap();
    assert_eq!(progress, (2, 2));
    assert_eq!(times.next_write.summary().count, 2);
    assert_eq!(times.in_flight.summary().count, 4, "two survivors, twice");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gang_moves_after_its_node_is_killed() {
    let times = recovery::measure_node_kills(None, 1, &mut |_, _, _| ())
        .await
        .unwrap();
    assert_eq!(times.detected.summary().count, 1);
    assert_eq!(times.restarted.summary().count, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gang_restarts_after_its_task_is_killed() {
    let times = recovery::measure_task_kills(None, 2, &mut |_, _, _| ())
        .await
        .unwrap();
    assert_eq!(times.summary().count, 2);
}

#[tokio::test]
async fn terminating_nemesis_stops_its_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let logs = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_nemesis"));
    // Far more kills than can finish before the signal.
    command
        .args(["--task-kills", "1000", "--dir"])
        .arg(dir.path());
    let mut nemesis = DaemonProcess::start(&mut command, &logs.path().join("log")).unwrap();
    let processes = || procfs::belonging_to(dir.path());
    let is_keeper = |p: &procfs::LiveProcess| p.command.iter().any(|arg| arg == "keeper");
    let find_keeper = async || {
        processes()
            .into_iter()
            .find(is_keeper)
            .ok_or_else(|| nemesis.output())
    };
    wait::until("a keeper runs", DEADLINE, find_keeper)
        .await
        .unwrap();

    // Signal the whole process group, as `timeout` does.
    let group = Pid::from_raw(nemesis.pid()).unwrap();
    kill_process_group(group, Signal::TERM).unwrap();
    let status = nemesis.wait(DEADLINE).await.unwrap();
    assert_eq!(status.code(), Some(1), "{}", nemesis.output());
    assert_eq!(processes(), []);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}
