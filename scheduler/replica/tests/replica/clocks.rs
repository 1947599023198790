//! Masters whose machines' clocks are set wrong: who leads, and that no job notices.

use std::collections::BTreeSet;

use berth_api::{Request, Response};
use berth_replica::Input;
use berth_state::command::CLUSTER_VERSION;
use berth_types::{JobId, JobState, MasterId};

use crate::cluster::{Cluster, exit, gang, key, running};

const HOUR: i64 = 3_600_000;
const DAY: i64 = 24 * HOUR;

impl Cluster {
    /// Somebody sets a master's clock so far ahead of the others'.
    fn set_clock(&mut self, master: MasterId, ahead_ms: i64) {
        let now_ms = self.now_ms.saturating_add_signed(ahead_ms);
        self.inputs.push_back((master, Input::WallClock { now_ms }));
    }

    /// How far the cluster's time is ahead of the right time.
    fn time_ahead_ms(&mut self) -> i64 {
        let master = self.leader();
        let Response::Status(status) = self.ask(master, Request::Status) else {
            panic!("no status");
        };
        status.time_ms.wrapping_sub(self.now_ms).cast_signed()
    }

    fn reconnect(&mut self, session: u64, job: JobId) {
        self.connect(session, "n1", 7, vec![(key(job, 1, 0), running())]);
    }
}

/// A cluster with a job that runs and may do so for half an hour.
fn with_limited_job(masters: u64, old: BTreeSet<MasterId>) -> (Cluster, JobId) {
    let mut cluster = Cluster::with_old(masters, old.clone());
    cluster.run(1_000);
    let version = cluster.replicas[&cluster.leader()].state().cluster_version;
    assert_eq!(version == CLUSTER_VERSION, old.is_empty());
    cluster.connect(1, "n1", 7, Vec::new());
    let master = cluster.leader();
    let mut spec = gang(1);
    spec.time_limit_ms = 1_800_000;
    let job = cluster.submit(master, spec);
    cluster.report(1, key(job, 1, 0), running());
    assert_eq!(cluster.job(job).state, JobState::Running);
    (cluster, job)
}

#[test]
fn a_leader_whose_clock_is_off_hands_over_and_says_so() {
    let (mut cluster, job) = with_limited_job(3, BTreeSet::new());
    for (session, ahead_ms) in (2..).zip([DAY, HOUR, -DAY]) {
        let old = cluster.leader();
        cluster.set_clock(old, ahead_ms);
        cluster.run(2_000);
        assert_ne!(cluster.leader(), old);
        let report = cluster.replicas[&old].clocks();
        assert_eq!(
            report.off_ms.map(|ms| (ms + HOUR / 2).div_euclid(HOUR)),
            Some(ahead_ms / HOUR)
        );
        assert_eq!(report.ahead_ms.len(), 3);
        assert!(
            cluster.time_ahead_ms().abs() < 2_000,
            "the others' clocks are right"
        );
        cluster.reconnect(session, job);
        cluster.submit(old, gang(1));
        cluster.set_clock(old, 0);
        cluster.run(1_000);
        assert_eq!(cluster.replicas[&old].clocks().off_ms, None);
        let view = cluster.job(job);
        assert_eq!((view.state, view.past.len()), (JobState::Running, 0));
    }
}

#[test]
fn when_every_clock_is_wrong_time_is_too_and_nothing_else() {
    for masters in [1, 3] {
        let (mut cluster, job) = with_limited_job(masters, BTreeSet::new());
        let started_ms = cluster.job(job).started_ms.unwrap();
        for (session, ahead_ms) in (2..).zip([DAY, HOUR, 0, -DAY, 0]) {
            for master in (1..=masters).map(MasterId) {
                cluster.set_clock(master, ahead_ms);
            }
            cluster.run(2_000);
            assert!((cluster.time_ahead_ms() - ahead_ms).abs() < 2_000);
            cluster.reconnect(session, job);
            let master = cluster.leader();
            cluster.submit(master, gang(1));
            assert_eq!(cluster.job(job).state, JobState::Running);
            // Its start stays, until it would lie in the future.
            assert_eq!(cluster.job(job).started_ms == Some(started_ms), session < 5);
        }
        cluster.report(6, key(job, 1, 0), exit(0));
        assert_eq!(cluster.replicas[&cluster.leader()].state().finished, 1);
    }
}

/// Two of three: nobody can say which is right, and somebody has to lead.
#[test]
fn two_masters_that_disagree_still_serve() {
    let (mut cluster, job) = with_limited_job(3, BTreeSet::new());
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.replicas.remove(&follower);
    for _ in 0..4 {
        cluster.run(1_000);
        cluster.report(1, key(job, 1, 0), running());
    }
    cluster.set_clock(leader, DAY);
    cluster.run(2_000);
    let master = cluster.leader();
    cluster.reconnect(2, job);
    cluster.submit(master, gang(1));
    assert_eq!(cluster.job(job).state, JobState::Running);
}

/// Masters of the last release do not say what their clocks are, and could not apply a correction.
#[test]
fn beside_older_masters_time_goes_on_as_it_was() {
    let (mut cluster, job) = with_limited_job(3, BTreeSet::from([MasterId(1), MasterId(2)]));
    let leader = cluster.leader();
    for ahead_ms in [DAY, -DAY] {
        cluster.set_clock(leader, ahead_ms);
        cluster.run(2_000);
        cluster.report(1, key(job, 1, 0), running());
        cluster.submit(leader, gang(1));
        assert!(cluster.time_ahead_ms().abs() < 2_000);
        assert_eq!(cluster.job(job).state, JobState::Running);
    }
}

/// What passes while nothing happens is in the log, so a master that starts anew can tell it from a clock that was set.
#[test]
fn the_log_says_that_time_passes() {
    let (mut cluster, _) = with_limited_job(1, BTreeSet::new());
    cluster.run(120_000);
    let in_log = cluster.replicas[&MasterId(1)].state().time_ms;
    assert!(cluster.now_ms - in_log < 35_000);
}
