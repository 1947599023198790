//! Masters that start from stored data: its times, its invariants, and its scripts under a new key.

use std::sync::Arc;

use berth_api::{Request, Response};
use berth_types::{Batch, JobId, JobState, SecretValue};

use crate::cluster::{Cluster, gang, key, running};

#[test]
fn recorded_times_survive_an_upgrade_after_some_days() {
    for version in [4, 7, 12, 15, 16] {
        for (masters, present) in [(1, 1), (3, 3), (3, 2)] {
            let mut cluster = Cluster::new(masters);
            let job = cluster.submit(cluster.leader(), gang(1));
            let mut stored = cluster.state().clone();
            stored.cluster_version = version;
            Arc::make_mut(&mut stored.rollout).since_ms = stored.time_ms;
            cluster.reopen(&stored, present, 1);

            let (state, case) = (
                cluster.state(),
                format!("version {version}, {present} of {masters}"),
            );
            assert_eq!(
                state.jobs[&job].submitted_ms, stored.jobs[&job].submitted_ms,
                "{case}"
            );
            assert_eq!(state.rollout.since_ms, stored.rollout.since_ms, "{case}");
            // Masters of version 4 cannot set the time at all.
            if version > 4 || present == masters {
                let new = cluster.submit(cluster.leader(), gang(1));
                assert!(
                    cluster.state().jobs[&new]
                        .submitted_ms
                        .abs_diff(cluster.now_ms)
                        < 2_000,
                    "{case}"
                );
            }
        }
    }
}

#[test]
fn a_broken_invariant_stops_planning_by_default_until_it_holds_again() {
    let mut cluster = Cluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let runs = cluster.submit(cluster.leader(), gang(1));
    cluster.report(1, key(runs, 1, 0), running());
    let broken = cluster.submit(cluster.leader(), gang(2));
    let mut stored = cluster.state().clone();
    Arc::make_mut(&mut stored.jobs[&broken]).epoch.0 = 5;
    cluster.reopen(
        &stored,
        1,
        berth_replica::ReplicaConfig::default().check_every,
    );
    cluster.connect(2, "n1", 7, vec![(key(runs, 1, 0), running())]);
    let fits = cluster.submit(cluster.leader(), gang(1));
    let view = cluster.job(fits);
    assert!(
        view.reason == "Alarm" && view.reason_text.contains("EPOCH_LOST"),
        "{view:?}"
    );
    assert!(
        cluster
            .told(2)
            .iter()
            .all(|told| told.stop.is_empty() && told.launch.is_empty())
    );
    cluster.ask(
        cluster.leader(),
        Request::Cancel {
            job: broken,
            user: "ada".into(),
        },
    );
    for _ in 0..60 {
        cluster.report(2, key(runs, 1, 0), running());
        cluster.run(1_000);
    }
    assert_eq!(
        [runs, fits].map(|job| cluster.job(job).state),
        [JobState::Running, JobState::Starting]
    );
}

#[test]
fn the_largest_scripts_are_listed_in_pages_and_resealed_through_a_follower() {
    let mut cluster = Cluster::new(3);
    let (follower, mut spec) = (cluster.follower(), gang(1));
    let parcel = |key: u8| SecretValue(vec![key; berth_types::slurm_job::MAX_PARCEL_BYTES]);
    spec.batch = Some(Arc::new(Batch {
        parcel: parcel(1),
        ..Batch::default()
    }));
    spec.tasks.allocation = true;
    let jobs = [spec.clone(), gang(1), spec].map(|spec| cluster.submit(follower, spec));
    let mut after = JobId(0);
    for job in [jobs[0], jobs[2]] {
        let Response::Scripts(mut page) = cluster.ask(follower, Request::ListScripts { after })
        else {
            panic!("no scripts");
        };
        assert_eq!((page.len(), page[0].job), (1, job));
        (page[0].sealed, after) = (parcel(2), job);
        cluster.ask(follower, Request::ResealScript(page.remove(0)));
        let state = cluster.replicas[&follower].state();
        assert_eq!(state.parcel_of(&state.jobs[&job]), Some(parcel(2)));
    }
    assert_eq!(
        cluster.ask(follower, Request::ListScripts { after }),
        Response::Scripts(Vec::new())
    );
}
