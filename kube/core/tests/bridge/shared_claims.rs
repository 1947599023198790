//! Claims that several pods use.

use berth_pods::{Decision, Kind, Outcome, Verb};
use berth_types::pods::{PodJob, PodNode, StopKind};
use berth_types::{JobId, Within};
use serde_json::{Value, json};

use crate::devices::{claim, lab, user};
use crate::fixture::{Lab, asks, job, reported, told, verbs, with};

const GPU: &str = "gpu.nvidia.com";

/// The claim `c`, for three devices.
struct Shared {
    lab: Lab,
    claim: Value,
    users: Vec<Value>,
}

impl Shared {
    fn new(class: &str) -> Self {
        let (mut lab, claim) = (
            lab(),
            claim(json!({ "deviceClassName": class, "count": 3 })),
        );
        lab.put(Kind::Claim, "c", claim.clone());
        Self {
            lab,
            claim,
            users: Vec::new(),
        }
    }

    /// Carries out dry runs and writes to the claim, up to the first decision without any.
    fn settle(&mut self) -> Decision {
        let decision = self.lab.decide();
        if decision
            .writes
            .iter()
            .all(|write| write.kind != Kind::Claim && write.verb != Verb::TryBind)
        {
            return decision;
        }
        assert!(decision.writes.iter().all(|write| write.verb != Verb::Bind));
        for mut write in decision.writes {
            if write.kind == Kind::Claim {
                let listed = &mut write.body["status"]["reservedFor"];
                match &listed[0] {
                    Value::Null => self.users.clear(),
                    gone if gone["$patch"] == "delete" => {
                        self.users.retain(|user| user["uid"] != gone["uid"])
                    }
                    user => self.users.push(user.clone()),
                }
                *listed = json!(self.users);
                self.claim = with(self.claim.take(), &write.body);
                self.lab.put(Kind::Claim, "c", self.claim.clone());
            }
            self.lab.bridge.on_outcome(write, Outcome::Done);
        }
        self.settle()
    }

    fn bound(&mut self, name: &str, phase: &str) {
        let patch = json!({ "spec": { "nodeName": "n1" }, "status": { "phase": phase } });
        self.lab.pod(name, with(user("c"), &patch));
    }

    /// The pods `a` and `b` were bound in turn.
    fn by_two(class: &str) -> (Self, [PodJob; 2]) {
        let mut shared = Self::new(class);
        let jobs = [(1, "a"), (2, "b")].map(|(id, name)| {
            shared.lab.pod(name, user("c"));
            let job = shared.lab.accept(id, true);
            assert_eq!(verbs(&shared.settle()), [(Verb::Bind, name)]);
            shared.bound(name, "Pending");
            job
        });
        (shared, jobs)
    }
}

fn ended(decision: &Decision) -> Vec<u64> {
    decision
        .reports
        .iter()
        .flat_map(|report| &report.tasks)
        .map(|news| news.key.job.0)
        .collect()
}

#[test]
fn a_claim_and_the_task_with_its_gpus_last_until_the_last_user_ends() {
    for (class, gpus, early) in [(GPU, 3, vec![]), ("nic", 0, vec![1])] {
        let (mut shared, jobs) = Shared::by_two(class);
        assert_eq!(jobs.map(|job| job.tasks[0].gpus.len()), [gpus, 0]);
        shared.bound("a", "Succeeded");
        assert_eq!((ended(&shared.settle()), shared.users.len()), (early, 1));
        assert!(shared.claim["status"]["allocation"].is_object());
        shared.bound("b", "Succeeded");
        assert_eq!(ended(&shared.settle()), [1, 2]);
        assert!(shared.claim["status"]["allocation"].is_null());
    }
}

#[test]
fn a_new_bridge_keeps_the_gpus_of_a_deleted_pod_and_evicts_their_users_with_its_job() {
    let (mut shared, mut jobs) = Shared::by_two(GPU);
    shared.bound("a", "Succeeded");
    shared.settle();
    shared.lab = lab();
    shared.lab.put(Kind::Claim, "c", shared.claim.clone());
    shared.bound("b", "Pending");
    shared.lab.work.jobs = jobs.to_vec();
    let lookup = shared.settle().writes.remove(0);
    shared.lab.bridge.on_outcome(lookup, Outcome::Missing);
    jobs[0].stop = Some("quota".into());
    shared.lab.work.jobs = jobs.to_vec();
    shared.lab.pod("late", user("c"));
    let decision = shared.settle();
    let stop = &decision.reports[0].stops[0];
    assert_eq!(
        (stop.job, stop.kind, ended(&decision)),
        (JobId(2), StopKind::Evict, vec![])
    );
    assert!(told(&decision).contains("a job that is stopping"));
}

#[test]
fn gpus_in_use_are_withheld_once_no_task_holds_them() {
    for lost in [1, 2] {
        let (mut shared, _) = Shared::by_two(GPU);
        shared.bound("a", "Succeeded");
        assert!(reported(&shared.settle()).taken_gpus.is_empty());
        shared.lab.work.ended.push(JobId(lost));
        shared.lab.pod("late", user("c"));
        let decision = shared.settle();
        assert_eq!(reported(&decision).taken_gpus, [1, 2, 3]);
        assert!(told(&decision).contains("that no job of Berth holds"));
    }
}

#[test]
fn a_gang_asks_for_a_shared_claim_once_and_on_one_node() {
    for (class, gpus, launchers) in [(GPU, 3, 0), ("nic", 0, 0), (GPU, 3, 1), ("nic", 0, 1)] {
        let (mut shared, size) = (Shared::new(class), 3 + launchers);
        shared.lab.gang(size as u32, &["a", "b", "d"], user("c"));
        shared
            .lab
            .gang(size as u32, &["launcher"][..launchers], json!({}));
        let spec = shared.lab.decide().submissions.remove(0);
        assert_eq!(spec.within(), (launchers == 0).then_some(Within::Node));
        assert!(
            spec.groups
                .iter()
                .all(|group| group.resources.per_node == 0)
        );
        let job = job(1, &spec, true);
        assert_eq!(job.tasks.iter().flat_map(|task| &task.gpus).count(), gpus);
        shared.lab.work.jobs.push(job);
        let done = Vec::from_iter(shared.settle().writes.iter().map(|write| write.verb));
        assert_eq!((done, shared.users.len()), (vec![Verb::Bind; size], 3));
    }
}

#[test]
fn a_placement_is_given_up_if_its_claim_was_freed_meanwhile() {
    let (mut shared, _) = Shared::by_two(GPU);
    shared.lab.pod("late", user("c"));
    let spec = shared.lab.decide().submissions.remove(0);
    for name in ["a", "b"] {
        shared.bound(name, "Succeeded");
    }
    shared.settle();
    shared.lab.work.jobs.push(job(3, &spec, true));
    assert!(told(&shared.settle()).contains("job 3 gives up"));
}

#[test]
fn a_later_pod_goes_only_where_the_claim_is() {
    let (mut shared, _) = Shared::by_two("nic");
    let moved = shared.claim.to_string().replace("n1", "n2");
    shared.lab.put(Kind::Claim, "c", moved.parse().unwrap());
    shared.lab.pod("late", user("c"));
    shared.lab.accept(3, false);
    assert!(told(&shared.settle()).contains("c is in use on another node"));
}

#[test]
fn only_one_of_the_pods_that_share_a_claim_asks_for_its_gpus() {
    let mut lab = Shared::new(GPU).lab;
    for name in ["b", "c", "d"] {
        lab.pod(name, user("c"));
    }
    // The first submission is lost, and the next comes after the pause between such pods.
    assert_eq!(lab.decide().submissions.len(), 1);
    lab.pod("a", user("c"));
    let specs = lab.decide().submissions;
    assert_eq!(specs.len(), 1);
    lab.work.jobs.push(job(1, &specs[0], false));
    for _ in 0..2 {
        assert_eq!(lab.decide().submissions, []);
    }
}

/// The gang of `a` and `b` shares the claim, and `a`, whose task has the GPUs, has failed. The bridge is new.
fn without_lender() -> (Shared, PodJob) {
    let mut shared = Shared::new(GPU);
    shared.lab.work.knows_workloads = true;
    shared.lab.gang(2, &["a", "b"], user("c"));
    let job = shared.lab.accept(1, true);
    shared.settle();
    shared.lab = lab();
    shared.lab.work.knows_workloads = true;
    shared.lab.work.jobs.push(job.clone());
    shared.lab.put(Kind::Claim, "c", shared.claim.clone());
    for (name, phase) in [("a", "Failed"), ("b", "Pending")] {
        let patch = json!({ "spec": { "nodeName": "n1" }, "status": { "phase": phase } });
        shared.lab.gang(2, &[name], with(user("c"), &patch));
    }
    assert!(ended(&shared.settle()).is_empty());
    (shared, job)
}

/// The pod `next` is as given, and the masters carry out the takeover that follows.
fn hand_over(shared: &mut Shared, job: &mut PodJob, next: Value) {
    shared.lab.gang(2, &["next"], next);
    job.tasks[0].pod = shared.settle().reports[0].takeovers[0].pod.clone();
    shared.lab.work.jobs.push(job.clone());
}

#[test]
fn a_replacement_takes_over_the_task_that_holds_a_shared_claim() {
    let (mut shared, mut job) = without_lender();
    let allocation = shared.claim["status"]["allocation"].clone();
    hand_over(&mut shared, &mut job, user("c"));
    assert_eq!(verbs(&shared.settle()), [(Verb::Bind, "next")]);
    assert_eq!(shared.claim["status"]["allocation"], allocation);
    assert_eq!(shared.users.len(), 2);
}

#[test]
fn a_replacement_without_the_claim_does_not_get_its_gpus() {
    for gpus in ["0", "3"] {
        let (mut shared, _) = without_lender();
        let containers = [asks(json!({ "nvidia.com/gpu": gpus }))];
        shared.lab.gang(
            2,
            &["next"],
            json!({ "spec": { "containers": containers } }),
        );
        assert_eq!(shared.settle().submissions.len(), 1);
        assert!(ended(&shared.settle()).is_empty());
    }
}

#[test]
fn shared_gpus_stay_allocated_if_the_replacement_is_let_go() {
    let (mut shared, mut job) = without_lender();
    let large = with(
        user("c"),
        &json!({ "spec": { "containers": [asks(json!({ "cpu": "8" }))] } }),
    );
    hand_over(&mut shared, &mut job, large.clone());
    let marked = with(large, &shared.settle().writes[0].body);
    hand_over(&mut shared, &mut job, marked);
    let decision = shared.settle();
    assert!(job.tasks[0].pod.is_vacant && ended(&decision).is_empty());
    assert_eq!(decision.submissions[0].groups[0].resources.devices(), 0);
    shared.bound("b", "Succeeded");
    assert_eq!(ended(&shared.settle()), [1, 1]);
}

#[test]
fn the_first_user_of_a_claim_prefers_a_node_that_holds_the_others() {
    for (each, elsewhere, attempt, moves) in [
        (5, 10, 1, true),
        (4, 10, 1, false),
        (5, 9, 1, false),
        (5, 10, 4, false),
    ] {
        let mut lab = Shared::new("nic").lab;
        lab.work.nodes.push(PodNode {
            name: "n2".into(),
            ..PodNode::default()
        });
        let status = json!({ "conditions": [{ "type": "Ready", "status": "True" }], "allocatable": { "cpu": elsewhere, "pods": 9 } });
        lab.put(Kind::Node, "n2", json!({ "status": status }));
        let nics = ["x", "y", "z"].map(|name| json!({ "name": name }));
        let spec =
            json!({ "driver": "net", "nodeName": "n2", "pool": { "name": "n2" }, "devices": nics });
        lab.put(Kind::Slice, "n2", json!({ "spec": spec }));
        let size = json!({ "spec": { "containers": [asks(json!({ "cpu": each }))] } });
        for name in ["a", "b"] {
            lab.pod(name, with(user("c"), &size));
        }
        lab.accept(1, true);
        lab.work.jobs[0].epoch.0 = attempt;
        let decision = lab.decide();
        assert_eq!(
            verbs(&decision),
            [(Verb::PatchStatus, if moves { "a" } else { "c" })]
        );
        assert!(!moves || reported(&decision).selectors.is_empty());
    }
}
