//! Tests that clock skew between masters affects leadership, but not jobs.

use std::collections::BTreeSet;

use berth_api::{Request, Response};
use berth_replica::Input;
use berth_state::command::CLUSTER_VERSION;
use berth_types::{JobId, JobState, MasterId};

use crate::cluster::{FIRST_BOOT, ReplicaCluster, exit, gang, running, task_key};

const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;

impl ReplicaCluster {
    /// Sets a master's wall clock `ahead_ms` ahead of the true time.
    fn set_clock(&mut self, master: MasterId, ahead_ms: i64) {
        let now_ms = self.now_ms.saturating_add_signed(ahead_ms);
        self.inputs.push_back((master, Input::WallClock { now_ms }));
    }

    /// How far the cluster's time is ahead of the true time.
    fn time_ahead_ms(&mut self) -> i64 {
        let Response::Status(status) = self.call(Request::Status) else {
            panic!("expected a status");
        };
        status.time_ms.wrapping_sub(self.now_ms).cast_signed()
    }

    /// Reconnects the job's node. A change of leader, or of the cluster's time, closes its session.
    fn reconnect(&mut self, session: u64, job: JobId) {
        self.connect(
            session,
            "n1",
            FIRST_BOOT,
            vec![(task_key(job, 1, 0), running())],
        );
    }
}

/// Returns a cluster with one running job, which has a 30-minute time limit.
fn cluster_with_time_limited_job(
    masters: u64,
    old_masters: BTreeSet<MasterId>,
) -> (ReplicaCluster, JobId) {
    let mut cluster = ReplicaCluster::with_old_masters(masters, old_masters.clone());
    cluster.run(1_000);
    let version = cluster.state().cluster_version;
    assert_eq!(version == CLUSTER_VERSION, old_masters.is_empty());
    cluster.add_node(1);
    let mut spec = gang(1);
    spec.time_limit_ms = 1_800_000;
    let job = cluster.submit(spec);
    cluster.report(1, task_key(job, 1, 0), running());
    assert_eq!(cluster.job(job).state, JobState::Running);
    (cluster, job)
}

#[test]
fn leader_with_skewed_clock_hands_over_and_reports_skew() {
    let (mut cluster, job) = cluster_with_time_limited_job(3, BTreeSet::new());
    for (session, ahead_ms) in (2..).zip([DAY_MS, HOUR_MS, -DAY_MS]) {
        let old_leader = cluster.leader();
        cluster.set_clock(old_leader, ahead_ms);
        cluster.run(2_000);
        assert_ne!(cluster.leader(), old_leader);
        let report = cluster.replicas[&old_leader].clocks();
        let rounded_hours = (report.skew_ms.unwrap() + HOUR_MS / 2).div_euclid(HOUR_MS);
        assert_eq!(rounded_hours, ahead_ms / HOUR_MS);
        assert_eq!(report.ahead_ms.len(), 3);
        assert!(
            cluster.time_ahead_ms().abs() < 2_000,
            "the others' clocks are right"
        );
        // The skewed master still forwards calls, and stops reporting skew once its clock is corrected.
        cluster.reconnect(session, job);
        cluster.submit_via(old_leader, gang(1));
        cluster.set_clock(old_leader, 0);
        cluster.run(1_000);
        assert_eq!(cluster.replicas[&old_leader].clocks().skew_ms, None);
        let view = cluster.job(job);
        assert_eq!((view.state, view.past.len()), (JobState::Running, 0));
    }
}

#[test]
fn skew_on_all_masters_shifts_cluster_time_without_affecting_jobs() {
    for masters in [1, 3] {
        let (mut cluster, job) = cluster_with_time_limited_job(masters, BTreeSet::new());
        let started_ms = cluster.job(job).started_ms.unwrap();
        let mut was_set_back = false;
        for (session, ahead_ms) in (2..).zip([DAY_MS, HOUR_MS, 0, -DAY_MS, 0]) {
            for master in (1..=masters).map(MasterId) {
                cluster.set_clock(master, ahead_ms);
            }
            cluster.run(2_000);
            assert!((cluster.time_ahead_ms() - ahead_ms).abs() < 2_000);
            cluster.reconnect(session, job);
            cluster.submit(gang(1));
            assert_eq!(cluster.job(job).state, JobState::Running);
            // The job's start time is unchanged unless it would lie in the future.
            was_set_back |= ahead_ms < 0;
            let has_moved = cluster.job(job).started_ms != Some(started_ms);
            assert_eq!(has_moved, was_set_back);
        }
        let last_session = 6;
        cluster.report(last_session, task_key(job, 1, 0), exit(0));
        assert_eq!(cluster.state().finished, 1);
    }
}

/// With two of three masters up, neither clock has a majority, but one master must still lead.
#[test]
fn two_masters_with_disagreeing_clocks_still_serve() {
    let (mut cluster, job) = cluster_with_time_limited_job(3, BTreeSet::new());
    let leader = cluster.leader();
    let follower = cluster.follower();
    cluster.replicas.remove(&follower);
    // Wait until the dead master's last clock reading has expired, while keeping the node alive.
    for _ in 0..4 {
        cluster.run(1_000);
        cluster.report(1, task_key(job, 1, 0), running());
    }
    cluster.set_clock(leader, DAY_MS);
    cluster.run(2_000);
    cluster.reconnect(2, job);
    cluster.submit(gang(1));
    assert_eq!(cluster.job(job).state, JobState::Running);
}

/// Masters of the previous release do not report their clocks, and could not apply a correction.
#[test]
fn cluster_time_ignores_clock_jumps_while_old_masters_remain() {
    let (mut cluster, job) =
        cluster_with_time_limited_job(3, BTreeSet::from([MasterId(1), MasterId(2)]));
    let leader = cluster.leader();
    for ahead_ms in [DAY_MS, -DAY_MS] {
        cluster.set_clock(leader, ahead_ms);
        cluster.run(2_000);
        cluster.report(1, task_key(job, 1, 0), running());
        cluster.submit_via(leader, gang(1));
        assert!(cluster.time_ahead_ms().abs() < 2_000);
        assert_eq!(cluster.job(job).state, JobState::Running);
    }
}

/// Logging idle time lets a restarted master tell it apart from a clock jump.
#[test]
fn idle_cluster_records_time_in_log() {
    let (mut cluster, _) = cluster_with_time_limited_job(1, BTreeSet::new());
    cluster.run(120_000);
    let logged_ms = cluster.replicas[&MasterId(1)].state().time_ms;
    // The leader logs the time every 30 s.
    assert!(cluster.now_ms - logged_ms < 35_000);
}
