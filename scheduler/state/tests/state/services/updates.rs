//! Tests of a service's capacity during updates, edits and failures, and of its time limit.

use std::sync::Arc;

use berth_state::command::REQUESTS_SINCE;
use berth_state::{Command, query};
use berth_types::{AttemptEnd, JobId, JobSpec, QueueChange, ServiceProbe, ServiceSpec};

use super::{ReplicaOutcome, next_replica_step, routed_replicas};
use crate::make;
use crate::script::LifecycleScript;

/// Digests of a service's files. New files force an update to replace the replicas.
const OLD_FILES: u64 = 1;
const NEW_FILES: u64 = 2;

/// Returns the spec of a service with `cpus` CPUs per replica. `replicas` is a count, or `MIN-MAX`.
fn chat_spec(replicas: &str, cpus: u32, files_digest: u64) -> JobSpec {
    let mut spec = make::job("chat", 1);
    spec.groups[0].resources.milligpu = 0;
    spec.groups[0].resources.millicpu = 1_000 * cpus;
    spec.service = Some(super::service_spec(replicas, false));
    service_mut(&mut spec).files_digest = Some(files_digest);
    spec
}

fn service_mut(spec: &mut JobSpec) -> &mut ServiceSpec {
    Arc::make_mut(spec.service.as_mut().expect("a service"))
}

/// Returns the new job's id.
fn submit(script: &mut LifecycleScript, spec: JobSpec) -> u64 {
    let id = script.state.next_job;
    script.apply("submit", vec![make::submit(make::key(1_000_000, id), spec)]);
    id
}

/// Starts and stops replicas until the service is stable. Returns the successive counts of routed replicas as (older
/// than job `update`, newer).
fn settle(script: &mut LifecycleScript, update: u64) -> Vec<(usize, usize)> {
    let mut counts = Vec::new();
    loop {
        let routed = routed_replicas(&script.state);
        counts.push((
            routed.range(..update).count(),
            routed.range(update..).count(),
        ));
        let Some(mut line) = next_replica_step(&script.state, 0, ReplicaOutcome::Ready) else {
            counts.dedup();
            return counts;
        };
        if line.starts_with("start") {
            // All replicas share one node, so each needs ports of its own.
            line += &format!(" port={}", 20_100 + 2 * script.state.next_event);
        }
        let output = script.run_line(&line);
        assert!(!output.contains("refused"), "{output}");
    }
}

/// Starts a service as job 1. Its replicas are the jobs from 2 on.
fn start_service(spec: JobSpec) -> LifecycleScript {
    let mut script = LifecycleScript::new();
    script.run_line("node n0 services=yes cpu=64 ports=2000");
    submit(&mut script, spec);
    settle(&mut script, 0);
    script
}

#[test]
fn old_replicas_stop_only_as_new_ones_replace_their_capacity() {
    // Old and new (replicas, CPUs per replica), then the successive counts of routed (old, new) replicas.
    let cases = [
        (("4", 1), ("1", 4), &[(4, 0), (0, 1)][..]),
        (("5", 1), ("2", 1), &[(5, 0), (3, 1), (0, 2)]),
        (("2", 1), ("3", 1), &[(2, 0), (2, 1), (1, 2), (0, 3)]),
        (
            ("2", 2),
            ("1-8", 1),
            &[(2, 0), (2, 1), (1, 2), (1, 3), (0, 4)],
        ),
    ];
    for ((old, old_cpus), (new, new_cpus), expected) in cases {
        let mut script = start_service(chat_spec(old, old_cpus, OLD_FILES));
        let update = submit(&mut script, chat_spec(new, new_cpus, NEW_FILES));
        assert_eq!(settle(&mut script, update), expected, "from {old} to {new}");
        assert!(script.state.job(JobId(1)).is_none());
    }
}

#[test]
fn cluster_version_17_keeps_old_update_behaviour() {
    let mut script = start_service(chat_spec("4", 1, OLD_FILES));
    script.state.cluster_version = REQUESTS_SINCE;
    let update = submit(&mut script, chat_spec("1", 1, OLD_FILES));
    // The digest is not stored, so there is none to remove.
    let stored = &script.state.jobs[&JobId(update)].spec;
    assert_eq!(stored.without_files_digest(), None);
    // Three old replicas stop at once, and the last is replaced although the files are the same.
    assert_eq!(settle(&mut script, update), [(1, 0), (0, 1)]);
}

#[test]
fn in_place_update_stops_large_replica_for_small_ones() {
    let mut script = start_service(chat_spec("1", 4, OLD_FILES));
    let mut small = chat_spec("4", 1, OLD_FILES);
    service_mut(&mut small).in_place = true;
    submit(&mut script, small);
    assert!(routed_replicas(&script.state).is_empty());
}

#[test]
fn old_version_keeps_scaling_and_survives_failed_update() {
    let mut script = start_service(chat_spec("1-6", 1, OLD_FILES));
    let update = submit(&mut script, chat_spec("1-2", 4, NEW_FILES));
    script.run_line("want 1 5");
    let desired = |id| {
        let service = script.state.jobs[&JobId(id)].service.as_ref();
        service.expect("a service").desired
    };
    // The update is capped at its maximum of two replicas.
    assert_eq!((desired(1), desired(update)), (5, 2));

    // Job 4 is the update's first replica.
    let output = script.run_line("repeat 1 start 4 n0: ; running 4 ; dead 4 ; exit 4 137");
    assert!(output.contains("rolled back"), "{output}");
    settle(&mut script, 0);
    assert_eq!(routed_replicas(&script.state).len(), 5);
}

#[test]
fn update_that_fails_halfway_preserves_capacity() {
    let mut script = start_service(chat_spec("4", 1, OLD_FILES));
    let update = submit(&mut script, chat_spec("4", 1, NEW_FILES));
    // The old replicas are jobs 2 to 5. Of the new ones, 7 and 8 become ready, and 9 fails.
    for (replica, port) in [(7, 21_800), (8, 21_810)] {
        script.run_line(&format!(
            "repeat 1 start {replica} n0: port={port} ; running {replica} ; ready {replica}"
        ));
    }
    let output = script.run_line("repeat 1 start 9 n0: ; running 9 ; dead 9 ; exit 9 137");
    assert!(output.contains("rolled back"), "{output}");
    assert!(script.state.job(JobId(update)).is_none());

    // The old version replaces 7 and 8 with 10 and 11, and four replicas serve throughout.
    assert_eq!(settle(&mut script, 10), [(4, 0), (3, 1), (2, 2)]);
    assert_eq!(
        Vec::from_iter(routed_replicas(&script.state)),
        [2, 3, 10, 11]
    );
}

#[test]
fn replicas_survive_only_service_level_edits() {
    type SpecEdit = fn(&mut JobSpec);
    // The new replica range, another edit, and the final count of (surviving, new) replicas.
    let edits: [(&str, SpecEdit, (usize, usize)); 11] = [
        // Only service-level settings change, so replicas survive.
        ("4", |_| (), (2, 2)),
        ("1", |_| (), (1, 0)),
        ("0-8", |_| (), (2, 0)),
        ("2", |spec| service_mut(spec).within_ms = 5, (2, 0)),
        ("2", |spec| spec.priority = -3, (2, 0)),
        ("2", |spec| spec.time_limit_ms = 60_000, (2, 0)),
        // Resubmitting an unchanged spec is how users ask for a restart.
        ("2", |_| (), (0, 2)),
        // The replicas themselves change, or may have.
        (
            "3",
            |spec| service_mut(spec).files_digest = Some(NEW_FILES),
            (0, 3),
        ),
        ("3", |spec| service_mut(spec).files_digest = None, (0, 3)),
        (
            "3",
            |spec| service_mut(spec).ready = ServiceProbe::Http("/".into()),
            (0, 3),
        ),
        ("3", |spec| spec.groups[0].command.push("-v".into()), (0, 3)),
    ];
    for (row, (replicas, edit, expected)) in edits.into_iter().enumerate() {
        let mut script = start_service(chat_spec("2", 1, OLD_FILES));
        let mut spec = chat_spec(replicas, 1, OLD_FILES);
        edit(&mut spec);
        let update = submit(&mut script, spec.clone());
        let counts = settle(&mut script, update);
        assert_eq!(counts.last(), Some(&expected), "row {row}");
        for job in script.state.jobs.values() {
            assert_eq!(
                (&job.spec.service, job.spec.priority),
                (&spec.service, spec.priority),
                "row {row}"
            );
        }
    }
}

#[test]
fn replica_exit_code_0_is_recorded_as_failure() {
    let mut script = LifecycleScript::new();
    script.run_line("repeat 1 node n0 services=yes ; submit chat replicas=1 workers=2 backoff=0");
    // Twice, rank 0 exits with code 0 by itself, and rank 1 is then stopped.
    script.run_line("repeat 2 start 2 n0:0 n0:1 ; running 2 ; ready 2 ; exit 2 0 0 ; exit 2 143 1");
    let past = &script.state.jobs[&JobId(2)].past;
    assert!(
        matches!(past[1].end, AttemptEnd::Failed { code: 0, .. }),
        "{past:?}"
    );

    // An exit after a cancellation is not counted as a restart.
    script.run_line("repeat 1 start 2 n0:0 n0:1 ; running 2 ; ready 2 ; cancel 2 ; exit 2 0");
    let view = query::job_view(&script.state, &script.state.jobs[&JobId(1)], None);
    let cause = view.service.expect("a service").last_restart_cause;
    assert_eq!(view.restarts, 2);
    assert!(cause.starts_with("replica 2: task 0 exited 0"), "{cause}");
}

#[test]
fn service_gets_queue_max_time_limit_not_default() {
    // A limit of 0 means none.
    for (maximum_ms, requested_ms, expected_ms) in
        [(0, 0, 0), (90_000, 0, 90_000), (90_000, 70_000, 70_000)]
    {
        let mut script = LifecycleScript::new();
        let change = QueueChange {
            default_time_ms: Some(60_000),
            time_limit_ms: Some(maximum_ms),
            ..QueueChange::default()
        };
        let name = "default".into();
        script.apply("queue", vec![Command::SetQueue { name, change }]);
        let mut service = chat_spec("1", 1, OLD_FILES);
        service.time_limit_ms = requested_ms;
        submit(&mut script, service);
        submit(&mut script, make::job("train", 1));

        let jobs = script.state.jobs.values();
        let limits: Vec<_> = jobs.map(|job| job.spec.time_limit_ms).collect();
        // The service, its replica and the training job.
        assert_eq!(limits, [expected_ms, 0, 60_000]);
    }
}
