//! Tests how placements become bindings, and how pod status is reported back to the masters.

use berth_pods::{ApiVerb, BridgeActions, CallOutcome, ObjectKind};
use berth_types::pods::{PodJob, PodStopKind, PodTransition};
use serde_json::json;

use crate::fixture::{
    BridgeFixture, condition_text, container_with, merged, reported_kubelet, verbs,
};

fn reported_steps(decision: &BridgeActions) -> Vec<PodTransition> {
    decision
        .reports
        .iter()
        .flat_map(|report| &report.tasks)
        .map(|task| task.step)
        .collect()
}

fn reported_stops(decision: &BridgeActions) -> Vec<PodStopKind> {
    decision
        .reports
        .iter()
        .flat_map(|report| &report.stops)
        .map(|stop| stop.kind)
        .collect()
}

fn fixture_with_placed_pod() -> (BridgeFixture, PodJob) {
    let mut fixture = BridgeFixture::new();
    fixture.put_pod("a", json!({}));
    let job = fixture.accept_job(1, true);
    (
        fixture,
        PodJob {
            stop: Some("quota".into()),
            is_disrupted: true,
            ..job
        },
    )
}

#[test]
fn claim_gets_chosen_gpu_and_is_freed_before_task_ends() {
    let mut fixture = BridgeFixture::new();
    let mut claim = json!({ "spec": { "devices": { "requests": [{ "name": "r", "exactly": { "deviceClassName": "gpu.nvidia.com" } }] } } });
    let pod = json!({ "spec": { "resourceClaims": [{ "resourceClaimName": "c" }] } });
    fixture.put(ObjectKind::Claim, "c", claim.clone());
    fixture.put_pod("a", pod.clone());
    fixture.accept_job(1, true);
    let mut apply_write = |fixture: &mut BridgeFixture, verb| {
        let decision = fixture.decide();
        assert_eq!(
            (verbs(&decision), reported_steps(&decision)),
            (vec![(verb, "c")], vec![])
        );
        claim = merged(claim.take(), &decision.writes[0].body);
        fixture.put(ObjectKind::Claim, "c", claim.clone());
        claim["status"]["allocation"]["devices"]["results"][0]["device"].clone()
    };
    apply_write(&mut fixture, ApiVerb::Patch);
    assert_eq!(apply_write(&mut fixture, ApiVerb::PatchStatus), "gpu-0");
    assert_eq!(verbs(&fixture.decide()), [(ApiVerb::Bind, "a")]);
    assert_eq!(verbs(&fixture.decide()), []);
    fixture.put_pod(
        "a",
        merged(
            pod,
            &json!({ "spec": { "nodeName": "n1" }, "status": { "phase": "Succeeded" } }),
        ),
    );
    assert!(apply_write(&mut fixture, ApiVerb::PatchStatus).is_null());
    assert_eq!(
        reported_steps(&fixture.decide()),
        [PodTransition::Exited(0)]
    );
}

#[test]
fn fenced_pod_keeps_its_claim_while_binding_is_in_flight() {
    for binding_lands in [true, false] {
        let mut fixture = BridgeFixture::new();
        let mut claim = json!({ "spec": { "devices": { "requests": [{ "name": "r", "exactly": { "deviceClassName": "gpu.nvidia.com" } }] } } });
        let pod = json!({ "spec": { "resourceClaims": [{ "resourceClaimName": "c" }] } });
        fixture.put(ObjectKind::Claim, "c", claim.clone());
        fixture.put_pod("a", pod.clone());
        let job = fixture.accept_job(1, true);
        // Apply two writes: the finalizer, then the allocation.
        for _ in 0..2 {
            claim = merged(claim, &fixture.decide().writes[0].body);
            fixture.put(ObjectKind::Claim, "c", claim.clone());
        }
        let binding = fixture.decide().writes.remove(0);
        assert_eq!(binding.verb, ApiVerb::Bind);
        fixture.work.ended.push(job.id);
        let decision = fixture.decide();
        assert_eq!((verbs(&decision), decision.submissions.len()), (vec![], 0));
        fixture.bridge.on_outcome(binding, CallOutcome::Lost);
        let marking = fixture.decide();
        assert_eq!(verbs(&marking), [(ApiVerb::PatchStatus, "a")]);
        let (change, expected) = if binding_lands {
            (json!({ "spec": { "nodeName": "n1" } }), vec![])
        } else {
            (
                marking.writes[0].body.clone(),
                vec![(ApiVerb::PatchStatus, "c")],
            )
        };
        fixture.put_pod("a", merged(pod, &change));
        assert_eq!(verbs(&fixture.decide()), expected);
    }
}

#[test]
fn gang_is_bound_only_if_all_pods_fit_now() {
    let deleting = json!({ "deletionTimestamp": "2026-01-01T00:00:00Z" });
    for (cpu, meta, verb) in [
        ("6", json!({}), Some(ApiVerb::TryBind)),
        ("7", deleting, None),
        ("7", json!({}), Some(ApiVerb::PatchStatus)),
    ] {
        let mut fixture = BridgeFixture::new();
        fixture.put_gang(2, &["a", "b"], json!({}));
        fixture.accept_job(1, true);
        fixture.put_pod("other", json!({ "metadata": meta, "spec": { "nodeName": "n1", "containers": [container_with(json!({ "cpu": cpu }))] } }));
        let decision = fixture.decide();
        assert_eq!(
            verbs(&decision),
            verb.map_or(vec![], |verb| vec![(verb, "a"), (verb, "b")])
        );
    }
}

#[test]
fn pods_being_bound_count_against_extended_resources() {
    let mut fixture = BridgeFixture::new();
    let pod = json!({ "spec": { "containers": [container_with(json!({ "rdma/hca": "1" }))] } });
    for (id, name) in [(1, "a"), (2, "b")] {
        fixture.put_pod(name, pod.clone());
        fixture.accept_job(id, true);
    }
    let decision = fixture.decide();
    assert!(condition_text(&decision).contains("job 2 gives up"));
    assert!(reported_kubelet(&decision).selectors.is_empty());
}

#[test]
fn unbound_pod_is_patched_before_its_placement_is_released() {
    let (mut fixture, stopping) = fixture_with_placed_pod();
    fixture.work.jobs = vec![stopping];
    let decision = fixture.decide();
    assert_eq!(
        (verbs(&decision), reported_steps(&decision)),
        (vec![(ApiVerb::PatchStatus, "a")], vec![])
    );
    fixture.put_pod("a", decision.writes[0].body.clone());
    assert_eq!(reported_steps(&fixture.decide()), [PodTransition::Left]);
}

#[test]
fn evicted_pod_is_marked_then_deleted_then_awaited() {
    let (mut fixture, stopping) = fixture_with_placed_pod();
    let bound = json!({ "spec": { "nodeName": "n1" } });
    fixture.work.jobs = vec![stopping];
    fixture.put_pod("a", bound.clone());
    let decision = fixture.decide();
    assert!(condition_text(&decision).contains("PreemptionByScheduler"));
    fixture.put_pod("a", merged(bound.clone(), &decision.writes[0].body));
    assert_eq!(verbs(&fixture.decide()), [(ApiVerb::Delete, "a")]);
    fixture.put_pod(
        "a",
        merged(
            bound,
            &json!({ "metadata": { "deletionTimestamp": "2026-01-01T00:00:00Z" } }),
        ),
    );
    assert_eq!(reported_steps(&fixture.decide()), []);
    fixture.bridge.begin_list(ObjectKind::Pod);
    fixture.bridge.end_list(ObjectKind::Pod);
    assert_eq!(reported_steps(&fixture.decide()), [PodTransition::Left]);
}

#[test]
fn pod_missing_from_watch_is_looked_up() {
    let mut fixture = BridgeFixture::new();
    let job = fixture_with_placed_pod().1;
    fixture.work.jobs = vec![job];
    let mut decision = fixture.decide();
    assert_eq!(
        (verbs(&decision), reported_steps(&decision)),
        (vec![(ApiVerb::Get, "a")], vec![])
    );
    fixture
        .bridge
        .on_outcome(decision.writes.remove(0), CallOutcome::Missing);
    assert_eq!(reported_steps(&fixture.decide()), [PodTransition::Left]);
}

#[test]
fn jobs_of_another_kubernetes_cluster_are_ignored() {
    let mut fixture = BridgeFixture::new();
    fixture.work.jobs = vec![PodJob {
        cluster: "other".into(),
        ..fixture_with_placed_pod().1
    }];
    assert_eq!(verbs(&fixture.decide()), []);
}

#[test]
fn refused_binding_releases_placement_and_backs_off() {
    let (mut fixture, job) = fixture_with_placed_pod();
    let binding = fixture.decide().writes.remove(0);
    fixture
        .bridge
        .on_outcome(binding, CallOutcome::Refused("a policy".into()));
    let decision = fixture.decide();
    assert_eq!(reported_stops(&decision), [], "the pod may be bound by now");
    fixture.put_pod("a", decision.writes[0].body.clone());
    assert_eq!(reported_stops(&fixture.decide()), [PodStopKind::Retry]);
    fixture.work.ended.push(job.id);
    let decision = fixture.decide();
    assert!(
        decision.submissions.is_empty() && condition_text(&decision).contains("refuses: a policy")
    );
    fixture.now_ms += 10_000;
    assert_eq!(fixture.decide().submissions.len(), 1);
}

#[test]
fn no_pod_of_a_gang_is_bound_while_one_would_be_refused() {
    for (second, verb) in [
        (CallOutcome::Done, ApiVerb::Bind),
        (CallOutcome::Refused("no".into()), ApiVerb::PatchStatus),
    ] {
        let mut fixture = BridgeFixture::new();
        fixture.put_gang(2, &["a", "b"], json!({}));
        fixture.accept_job(1, true);
        for (write, outcome) in fixture
            .decide()
            .writes
            .into_iter()
            .zip([CallOutcome::Done, second])
        {
            fixture.bridge.on_outcome(write, outcome);
        }
        assert_eq!(verbs(&fixture.decide()), [(verb, "a"), (verb, "b")]);
    }
}
