//! Tests of masters that restart from stored state: timestamps, invariant checks, and resealing scripts under a new
//! key.

use std::sync::Arc;

use berth_api::{Request, Response};
use berth_types::{BatchSpec, JobId, JobState, SecretValue};

use crate::cluster::{ReplicaCluster, gang, running, task_key};

#[test]
fn recorded_times_survive_an_upgrade_after_some_days() {
    for version in [4, 7, 12, 15, 16] {
        for (masters, present) in [(1, 1), (3, 3), (3, 2)] {
            let mut cluster = ReplicaCluster::new(masters);
            let job = cluster.submit(cluster.leader(), gang(1));
            let mut stored = cluster.state().clone();
            stored.cluster_version = version;
            Arc::make_mut(&mut stored.rollout).since_ms = stored.time_ms;
            cluster.restart_from(&stored, present, 1);

            let state = cluster.state();
            let case = format!("version {version}, {present} of {masters}");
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
fn violated_invariant_pauses_planning_by_default() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let running_job = cluster.submit(cluster.leader(), gang(1));
    cluster.report(1, task_key(running_job, 1, 0), running());
    let broken = cluster.submit(cluster.leader(), gang(2));
    let mut stored = cluster.state().clone();
    Arc::make_mut(&mut stored.jobs[&broken]).epoch.0 = 5;
    cluster.restart_from(
        &stored,
        1,
        berth_replica::ReplicaConfig::default().check_every,
    );
    cluster.connect(2, "n1", 7, vec![(task_key(running_job, 1, 0), running())]);
    let new_job = cluster.submit(cluster.leader(), gang(1));
    let view = cluster.job(new_job);
    assert!(
        view.reason == "Alarm" && view.reason_text.contains("EPOCH_LOST"),
        "{view:?}"
    );
    assert!(
        cluster
            .take_directives(2)
            .iter()
            .all(|directive| directive.stop.is_empty() && directive.launch.is_empty())
    );
    cluster.request(
        cluster.leader(),
        Request::Cancel {
            job: broken,
            user: "ada".into(),
        },
    );
    for _ in 0..60 {
        cluster.report(2, task_key(running_job, 1, 0), running());
        cluster.run(1_000);
    }
    assert_eq!(
        [running_job, new_job].map(|job| cluster.job(job).state),
        [JobState::Running, JobState::Starting]
    );
}

#[test]
fn largest_scripts_are_paged_and_resealed_through_a_follower() {
    let mut cluster = ReplicaCluster::new(3);
    let follower = cluster.follower();
    let mut spec = gang(1);
    let payload = |key: u8| SecretValue(vec![key; berth_types::slurm_job::MAX_PAYLOAD_BYTES]);
    spec.batch = Some(Arc::new(BatchSpec {
        payload: payload(1),
        ..BatchSpec::default()
    }));
    spec.tasks.allocation = true;
    let jobs = [spec.clone(), gang(1), spec].map(|spec| cluster.submit(follower, spec));
    let mut after = JobId(0);
    for job in [jobs[0], jobs[2]] {
        let Response::Scripts(mut page) = cluster.request(follower, Request::ListScripts { after })
        else {
            panic!("no scripts");
        };
        assert_eq!((page.len(), page[0].job), (1, job));
        page[0].sealed = payload(2);
        after = job;
        cluster.request(follower, Request::ResealScript(page.remove(0)));
        let state = cluster.replicas[&follower].state();
        assert_eq!(state.script_payload_of(&state.jobs[&job]), Some(payload(2)));
    }
    assert_eq!(
        cluster.request(follower, Request::ListScripts { after }),
        Response::Scripts(Vec::new())
    );
}
