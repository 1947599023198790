//! Tests of stored state: timestamps and invariant checks after a restart, and re-encrypting (resealing) batch scripts
//! under a new key.

use std::sync::Arc;

use berth_api::{Request, Response};
use berth_replica::ReplicaConfig;
use berth_types::slurm_job::MAX_PAYLOAD_BYTES;
use berth_types::{BatchSpec, JobId, JobState, SecretValue};

use crate::cluster::{FIRST_BOOT, ReplicaCluster, cancel_request, gang, running, task_key};

#[test]
fn recorded_times_survive_an_upgrade_after_some_days() {
    // The state was stored at an earlier cluster version. `present` is how many of the masters come back.
    for version in [4, 7, 12, 15, 16] {
        for (masters, present) in [(1, 1), (3, 3), (3, 2)] {
            let mut cluster = ReplicaCluster::new(masters);
            let job = cluster.submit(gang(1));
            let mut stored = cluster.state().clone();
            stored.cluster_version = version;
            Arc::make_mut(&mut stored.rollout).since_ms = stored.time_ms;
            cluster.restart_from(&stored, present);

            let state = cluster.state();
            let case = format!("version {version}, {present} of {masters}");
            assert_eq!(
                state.jobs[&job].submitted_ms, stored.jobs[&job].submitted_ms,
                "{case}"
            );
            assert_eq!(state.rollout.since_ms, stored.rollout.since_ms, "{case}");
            // At version 4 the time cannot be set, and the version rises only once all masters are back.
            if version > 4 || present == masters {
                let new = cluster.submit(gang(1));
                let submitted_ms = cluster.state().jobs[&new].submitted_ms;
                assert!(submitted_ms.abs_diff(cluster.now_ms) < 2_000, "{case}");
            }
        }
    }
}

#[test]
fn violated_invariant_pauses_planning_by_default() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.add_node(1);
    let running_job = cluster.submit(gang(1));
    cluster.report(1, task_key(running_job, 1, 0), running());
    let broken = cluster.submit(gang(2));
    let mut stored = cluster.state().clone();
    // Corrupt the job: it claims five attempts, but has no record of any.
    Arc::make_mut(&mut stored.jobs[&broken]).epoch.0 = 5;
    cluster.restart_with_check_interval(&stored, 1, ReplicaConfig::default().check_every);
    cluster.connect(
        2,
        "n1",
        FIRST_BOOT,
        vec![(task_key(running_job, 1, 0), running())],
    );
    let new_job = cluster.submit(gang(1));
    let view = cluster.job(new_job);
    assert_eq!(view.reason, "Alarm");
    assert!(view.reason_text.contains("EPOCH_LOST"), "{view:?}");
    for directive in cluster.take_directives(2) {
        assert!(directive.stop.is_empty() && directive.launch.is_empty());
    }

    // Planning resumes once the corrupt job is gone and the state is checked again, which happens every minute.
    cluster.call(cancel_request(broken, "ada"));
    for _ in 0..60 {
        cluster.report(2, task_key(running_job, 1, 0), running());
        cluster.run(1_000);
    }
    assert_eq!(cluster.job(running_job).state, JobState::Running);
    assert_eq!(cluster.job(new_job).state, JobState::Starting);
}

#[test]
fn largest_scripts_are_paged_and_resealed_through_a_follower() {
    let mut cluster = ReplicaCluster::new(3);
    let follower = cluster.follower();
    let mut spec = gang(1);
    let payload = |key: u8| SecretValue(vec![key; MAX_PAYLOAD_BYTES]);
    spec.batch = Some(Arc::new(BatchSpec {
        payload: payload(1),
        ..BatchSpec::default()
    }));
    spec.tasks.allocation = true;
    let jobs = [spec.clone(), gang(1), spec].map(|spec| cluster.submit_via(follower, spec));
    let mut after = JobId(0);
    // Each script fills a page, and the job between them has none.
    for job in [jobs[0], jobs[2]] {
        let Response::Scripts(mut page) = cluster.request(follower, Request::ListScripts { after })
        else {
            panic!("expected scripts");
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
