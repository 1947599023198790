//! Claims that several pods use.

use berth_pods::{Decision, Kind, Outcome, Verb};
use berth_types::pods::{PodJob, StopKind};
use berth_types::{JobId, Within};
use serde_json::{Value, json};

use crate::devices::{claim, lab, user};
use crate::lab::{Lab, job, reported, told, verbs, with};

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
