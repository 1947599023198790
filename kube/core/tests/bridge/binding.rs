//! From places to bindings, and back to news.

use berth_pods::{Decision, Kind, Outcome, Verb};
use berth_types::pods::{PodJob, PodStep, StopKind};
use serde_json::json;

use crate::fixture::{Lab, asks, reported, told, verbs, with};

fn steps(decision: &Decision) -> Vec<PodStep> {
    decision
        .reports
        .iter()
        .flat_map(|own| &own.tasks)
        .map(|own| own.step)
        .collect()
}

fn stops(decision: &Decision) -> Vec<StopKind> {
    decision
        .reports
        .iter()
        .flat_map(|own| &own.stops)
        .map(|own| own.kind)
        .collect()
}

fn placed() -> (Lab, PodJob) {
    let mut lab = Lab::new();
    lab.pod("a", json!({}));
    let job = lab.accept(1, true);
    (
        lab,
        PodJob {
            stop: Some("quota".into()),
            is_disrupted: true,
            ..job
        },
    )
}

#[test]
fn a_claim_gets_the_chosen_gpu_and_is_freed_before_the_task_ends() {
    let mut lab = Lab::new();
    let mut claim = json!({ "spec": { "devices": { "requests": [{ "name": "r", "exactly": { "deviceClassName": "gpu.nvidia.com" } }] } } });
    let pod = json!({ "spec": { "resourceClaims": [{ "resourceClaimName": "c" }] } });
    lab.put(Kind::Claim, "c", claim.clone());
    lab.pod("a", pod.clone());
    lab.accept(1, true);
    let mut carry_out = |lab: &mut Lab, verb| {
        let decision = lab.decide();
        assert_eq!(
            (verbs(&decision), steps(&decision)),
            (vec![(verb, "c")], vec![])
        );
        claim = with(claim.take(), &decision.writes[0].body);
        lab.put(Kind::Claim, "c", claim.clone());
        claim["status"]["allocation"]["devices"]["results"][0]["device"].clone()
    };
    carry_out(&mut lab, Verb::Patch);
    assert_eq!(carry_out(&mut lab, Verb::PatchStatus), "gpu-0");
    assert_eq!(verbs(&lab.decide()), [(Verb::Bind, "a")]);
    assert_eq!(verbs(&lab.decide()), []);
    lab.pod(
        "a",
        with(
            pod,
            &json!({ "spec": { "nodeName": "n1" }, "status": { "phase": "Succeeded" } }),
        ),
    );
    assert!(carry_out(&mut lab, Verb::PatchStatus).is_null());
    assert_eq!(steps(&lab.decide()), [PodStep::Exited(0)]);
}

#[test]
fn a_fenced_pod_keeps_its_claim_while_a_binding_can_land() {
    for binding_lands in [true, false] {
        let mut lab = Lab::new();
        let mut claim = json!({ "spec": { "devices": { "requests": [{ "name": "r", "exactly": { "deviceClassName": "gpu.nvidia.com" } }] } } });
        let pod = json!({ "spec": { "resourceClaims": [{ "resourceClaimName": "c" }] } });
        lab.put(Kind::Claim, "c", claim.clone());
        lab.pod("a", pod.clone());
        let job = lab.accept(1, true);
        // The finalizer, then the allocation.
        for _ in 0..2 {
            claim = with(claim, &lab.decide().writes[0].body);
            lab.put(Kind::Claim, "c", claim.clone());
        }
        let binding = lab.decide().writes.remove(0);
        assert_eq!(binding.verb, Verb::Bind);
        lab.work.ended.push(job.id);
        let decision = lab.decide();
        assert_eq!((verbs(&decision), decision.submissions.len()), (vec![], 0));
        lab.bridge.on_outcome(binding, Outcome::Lost);
        let marking = lab.decide();
        assert_eq!(verbs(&marking), [(Verb::PatchStatus, "a")]);
        let (change, expected) = match binding_lands {
            true => (json!({ "spec": { "nodeName": "n1" } }), vec![]),
            false => (
                marking.writes[0].body.clone(),
                vec![(Verb::PatchStatus, "c")],
            ),
        };
        lab.pod("a", with(pod, &change));
        assert_eq!(verbs(&lab.decide()), expected);
    }
}

#[test]
fn a_gang_is_bound_only_if_all_of_it_fits_now() {
    let deleting = json!({ "deletionTimestamp": "2026-01-01T00:00:00Z" });
    for (cpu, meta, verb) in [
        ("6", json!({}), Some(Verb::TryBind)),
        ("7", deleting, None),
        ("7", json!({}), Some(Verb::PatchStatus)),
    ] {
        let mut lab = Lab::new();
        lab.gang(2, &["a", "b"], json!({}));
        lab.accept(1, true);
        lab.pod("other", json!({ "metadata": meta, "spec": { "nodeName": "n1", "containers": [asks(json!({ "cpu": cpu }))] } }));
        let decision = lab.decide();
        assert_eq!(
            verbs(&decision),
            verb.map_or(vec![], |own| vec![(own, "a"), (own, "b")])
        );
    }
}

#[test]
fn pods_on_their_way_count_against_what_masters_do_not() {
    let mut lab = Lab::new();
    let pod = json!({ "spec": { "containers": [asks(json!({ "rdma/hca": "1" }))] } });
    for (id, name) in [(1, "a"), (2, "b")] {
        lab.pod(name, pod.clone());
        lab.accept(id, true);
    }
    let decision = lab.decide();
    assert!(told(&decision).contains("job 2 gives up"));
    assert!(reported(&decision).selectors.is_empty());
}

#[test]
fn an_unbound_pod_is_written_to_before_its_place_is_given_up() {
    let (mut lab, stopping) = placed();
    lab.work.jobs = vec![stopping];
    let decision = lab.decide();
    assert_eq!(
        (verbs(&decision), steps(&decision)),
        (vec![(Verb::PatchStatus, "a")], vec![])
    );
    lab.pod("a", decision.writes[0].body.clone());
    assert_eq!(steps(&lab.decide()), [PodStep::Left]);
}

#[test]
fn an_evicted_pod_is_marked_deleted_and_waited_for() {
    let (mut lab, stopping) = placed();
    let bound = json!({ "spec": { "nodeName": "n1" } });
    lab.work.jobs = vec![stopping];
    lab.pod("a", bound.clone());
    let decision = lab.decide();
    assert!(told(&decision).contains("PreemptionByScheduler"));
    lab.pod("a", with(bound.clone(), &decision.writes[0].body));
    assert_eq!(verbs(&lab.decide()), [(Verb::Delete, "a")]);
    lab.pod(
        "a",
        with(
            bound,
            &json!({ "metadata": { "deletionTimestamp": "2026-01-01T00:00:00Z" } }),
        ),
    );
    assert_eq!(steps(&lab.decide()), []);
    lab.bridge.begin_list(Kind::Pod);
    lab.bridge.end_list(Kind::Pod);
    assert_eq!(steps(&lab.decide()), [PodStep::Left]);
}

#[test]
fn a_pod_that_no_watch_has_shown_is_looked_up() {
    let (mut lab, job) = (Lab::new(), placed().1);
    lab.work.jobs = vec![job];
    let mut decision = lab.decide();
    assert_eq!(
        (verbs(&decision), steps(&decision)),
        (vec![(Verb::Get, "a")], vec![])
    );
    lab.bridge
        .on_outcome(decision.writes.remove(0), Outcome::Missing);
    assert_eq!(steps(&lab.decide()), [PodStep::Left]);
}

#[test]
fn jobs_of_another_kubernetes_are_left_alone() {
    let mut lab = Lab::new();
    lab.work.jobs = vec![PodJob {
        cluster: "other".into(),
        ..placed().1
    }];
    assert_eq!(verbs(&lab.decide()), []);
}

#[test]
fn a_refused_binding_gives_up_its_place_and_backs_off() {
    let (mut lab, job) = placed();
    let binding = lab.decide().writes.remove(0);
    lab.bridge
        .on_outcome(binding, Outcome::Refused("a policy".into()));
    let decision = lab.decide();
    assert_eq!(stops(&decision), [], "the pod may be bound by now");
    lab.pod("a", decision.writes[0].body.clone());
    assert_eq!(stops(&lab.decide()), [StopKind::Retry]);
    lab.work.ended.push(job.id);
    let decision = lab.decide();
    assert!(decision.submissions.is_empty() && told(&decision).contains("refuses: a policy"));
    lab.now_ms += 10_000;
    assert_eq!(lab.decide().submissions.len(), 1);
}

#[test]
fn no_pod_of_a_gang_is_bound_while_one_would_be_refused() {
    for (second, verb) in [
        (Outcome::Done, Verb::Bind),
        (Outcome::Refused("no".into()), Verb::PatchStatus),
    ] {
        let mut lab = Lab::new();
        lab.gang(2, &["a", "b"], json!({}));
        lab.accept(1, true);
        for (write, outcome) in lab.decide().writes.into_iter().zip([Outcome::Done, second]) {
            lab.bridge.on_outcome(write, outcome);
        }
        assert_eq!(verbs(&lab.decide()), [(verb, "a"), (verb, "b")]);
    }
}
