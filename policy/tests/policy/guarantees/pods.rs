//! Tests of preemption and outcomes for gangs of Kubernetes pods. The tests report pod changes in place of the bridge.

use std::sync::Arc;

use berth_state::{Command, outcome_class};
use berth_types::pods::{
    JobPods, KubeletStatus, PodAction, PodActionKind, PodRef, PodReport, PodTransition, PodUpdate,
};
use berth_types::{Epoch, FinalOutcome, JobId, JobSpec};

use super::{MINUTE, PolicyHarness};
use crate::lab;

/// The node selector that all pods have and all kubelets match.
const SELECTOR: u64 = 7;

fn pods_of(spec: &mut JobSpec) -> &mut JobPods {
    Arc::make_mut(spec.pods.as_mut().expect("the job has pods"))
}

impl PolicyHarness {
    fn record_pods(&mut self, report: PodReport) {
        self.cluster.commit(Command::RecordPods(Box::new(report)));
    }

    pub(super) fn with_kubelets(nodes: &[u16]) -> Self {
        let mut harness = Self::new("learned", nodes);
        harness.add_kubelets();
        harness
    }

    pub(super) fn add_kubelets(&mut self) {
        let kubelet = KubeletStatus {
            cluster: "c".into(),
            millicpu: u32::MAX,
            mem_bytes: u64::MAX,
            selectors: vec![SELECTOR],
            ..KubeletStatus::default()
        };
        let kubelets = (0..self.cluster.state.nodes.len())
            .map(|number| (format!("n{number}"), Some(kubelet.clone())))
            .collect();
        self.record_pods(PodReport {
            kubelets,
            ..PodReport::default()
        });
    }

    /// Submits a gang in which each pod has one GPU and its own role.
    fn submit_pods(&mut self, names: &[&str], priority: i32) -> JobId {
        self.submit_pods_with(names, |spec| spec.priority = priority)
    }

    /// Submits a gang, runs a round, and reports its pods as running.
    pub(super) fn submit_pods_with(
        &mut self,
        names: &[&str],
        configure: impl FnOnce(&mut JobSpec),
    ) -> JobId {
        let pod = |&name: &&str| PodRef {
            name: name.into(),
            uid: name.into(),
            role: name.into(),
            selector: SELECTOR,
            ..PodRef::default()
        };
        let pods = JobPods {
            cluster: "c".into(),
            namespace: "vision".into(),
            workload: "w".into(),
            members: names.iter().map(pod).collect(),
            ..JobPods::default()
        };
        let groups = vec![lab::group(names.len() as u32, 1_000)];
        let mut spec = JobSpec {
            name: "w".into(),
            groups: groups.into(),
            ..pods.into_job()
        };
        configure(&mut spec);
        let job = self.cluster.submit(spec).expect("the job is valid");
        self.round();
        for rank in 0..names.len() as u32 {
            self.report_pod(job, rank, PodTransition::Started);
        }
        job
    }

    /// Submits the missing pod of a gang of priority 0, with the priority that the leader gives it.
    fn submit_missing_pod(&mut self, workload: &str) -> JobId {
        self.submit_pods_with(&["missing"], |spec| {
            spec.name = workload.into();
            spec.priority = 1;
            pods_of(spec).workload = workload.into();
            pods_of(spec).completes_gang = true;
        })
    }

    fn submit_without_preemption(&mut self, names: &[&str], priority: i32) -> JobId {
        self.submit_pods_with(names, |spec| {
            spec.priority = priority;
            pods_of(spec).never_preempts = true;
        })
    }

    fn report_pod(&mut self, job: JobId, rank: u32, step: PodTransition) {
        let key = lab::task_key(job, 1, rank);
        let tasks = vec![PodUpdate {
            key,
            step,
            at_ms: None,
            reason: String::new(),
            uid: String::new(),
        }];
        self.record_pods(PodReport {
            tasks,
            ..PodReport::default()
        });
    }

    /// Submits a job of priority 5, and asserts that it has been promised a victim's GPU. `is_native` makes it a plain
    /// Berth job instead of a pod.
    fn submit_preemptor(&mut self, is_native: bool) -> JobId {
        let job = if is_native {
            self.submit(1, |spec| {
                spec.queue = "vision".into();
                spec.priority = 5;
            })
        } else {
            self.submit_pods(&["urgent"], 5)
        };
        self.round();
        assert!(self.cluster.state.nominations.contains_key(&job));
        job
    }

    /// Asks to withdraw the job's eviction, and returns whether the job keeps running.
    fn try_resume(&mut self, job: JobId) -> bool {
        let stops = vec![PodAction {
            job,
            epoch: Epoch(1),
            kind: PodActionKind::Resume,
            reason: String::new(),
        }];
        self.record_pods(PodReport {
            stops,
            ..PodReport::default()
        });
        self.is_undisturbed(job)
    }

    /// Runs a round a minute later, and returns whether the job is then placed.
    fn is_placed_soon(&mut self, job: JobId) -> bool {
        self.cluster.now_ms += MINUTE;
        self.round();
        self.cluster.state.jobs[&job].attempt.is_some()
    }
}

#[test]
fn preemptor_takes_the_first_node_that_its_victim_frees() {
    for rank in [0, 1] {
        let mut harness = PolicyHarness::with_kubelets(&[1, 1]);
        let low = harness.submit_pods(&["a", "b"], 0);
        harness.submit_pods(&["waiting"], 0);
        let high = harness.submit_pods(&["c"], 5);
        assert!(!harness.is_placed_soon(high));
        harness.report_pod(low, rank, PodTransition::Removed);
        assert!(harness.is_placed_soon(high));
        assert!(harness.cluster.state.nominations.is_empty());
    }
}

#[test]
fn preemptor_leaves_a_free_node_to_a_higher_priority() {
    let mut harness = PolicyHarness::with_kubelets(&[1, 1]);
    let top = harness.submit_pods(&["a"], 9);
    harness.submit_pods(&["b"], 0);
    let high = harness.submit_pods(&["c"], 5);
    let higher = harness.submit_pods(&["d"], 7);
    assert!(harness.cluster.state.nominations.contains_key(&high));
    harness.report_pod(top, 0, PodTransition::Exited(0));
    assert!(harness.is_placed_soon(higher) && !harness.is_placed_soon(high));
    harness.report_pod(higher, 0, PodTransition::Exited(0));
    assert!(harness.is_placed_soon(high));
}

#[test]
fn preemptor_respects_a_backfill_reservation() {
    for is_native in [false, true] {
        let mut harness = PolicyHarness::with_kubelets(&[1, 1, 1]);
        let [first, second] = ["a", "b"].map(|name| harness.submit_pods(&[name], 9));
        harness.submit_pods(&["victim"], 0);
        let gang = harness.submit_pods(&["c", "d"], 0);
        let urgent = harness.submit_preemptor(is_native);
        // The victim never leaves, and the other nodes are reserved for the gang as they become free.
        harness.report_pod(first, 0, PodTransition::Exited(0));
        assert!(!harness.is_placed_soon(urgent));
        harness.report_pod(second, 0, PodTransition::Exited(0));
        assert!(harness.is_placed_soon(gang) && !harness.is_placed_soon(urgent));
    }
}

#[test]
fn victim_resumes_once_its_preemptor_starts_elsewhere() {
    for is_native in [false, true] {
        let mut harness = PolicyHarness::with_kubelets(&[1, 1]);
        let top = harness.submit_pods(&["a"], 9);
        let victim = harness.submit_pods(&["victim"], 0);
        let urgent = harness.submit_preemptor(is_native);
        assert!(!harness.try_resume(victim));
        harness.report_pod(top, 0, PodTransition::Exited(0));
        assert!(harness.is_placed_soon(urgent) && harness.try_resume(victim));
    }
}

#[test]
fn job_outcome_follows_from_how_its_pods_ended() {
    use PodTransition::{Aborted, Exited, NoLongerNeeded, Removed};
    for (steps, outcome) in [
        ([Exited(0), Aborted], FinalOutcome::Cancelled),
        ([Exited(1), Aborted], FinalOutcome::Failed { code: 1 }),
        ([NoLongerNeeded, NoLongerNeeded], FinalOutcome::Completed),
        (
            [NoLongerNeeded, Exited(1)],
            FinalOutcome::Failed { code: 1 },
        ),
        ([Removed, Exited(0)], FinalOutcome::Completed),
        ([Removed, Removed], FinalOutcome::Cancelled),
    ] {
        let mut harness = PolicyHarness::with_kubelets(&[2]);
        let job = harness.submit_pods(&["a", "b"], 0);
        for (rank, step) in (0..).zip(steps) {
            harness.report_pod(job, rank, step);
        }
        let finished = harness.cluster.state.finished_by_class;
        assert_eq!(finished[outcome_class(outcome)], 1, "{steps:?}");
    }
}

#[test]
fn explanation_names_only_the_nodes_that_still_have_pods() {
    let mut harness = PolicyHarness::with_kubelets(&[1, 1]);
    let job = harness.submit_pods(&["a", "b"], 0);
    harness.report_pod(job, 0, PodTransition::NoLongerNeeded);
    let state = &harness.cluster.state;
    let text =
        berth_planner::explain_job(state, &state.jobs[&job], None, harness.cluster.now_ms).text;
    assert!(text.starts_with("runs on n1;"), "{text}");
}

#[test]
fn missing_pod_passes_the_jobs_that_wait_for_its_gang() {
    for policy in ["learned", "fifo"] {
        let mut harness = PolicyHarness::with_kubelets(&[2]);
        harness.policy = crate::policy(policy);
        harness.submit_pods(&["first"], 0);
        harness.submit_without_preemption(&["a", "b"], 9);
        // This job has the missing pod's request, and waits for the gang only through the job ahead of it.
        let behind = harness.submit_without_preemption(&["c"], 5);
        assert!(!harness.is_placed_soon(behind), "{policy}");
        let missing = harness.submit_missing_pod("w");
        assert!(harness.is_placed_soon(missing), "{policy}");
    }
}

#[test]
fn missing_pod_respects_a_reservation_that_waits_for_another_gang() {
    let mut harness = PolicyHarness::with_kubelets(&[2]);
    harness.submit_pods(&["first"], 0);
    harness.submit_without_preemption(&["a", "b"], 9);
    let missing = harness.submit_missing_pod("other");
    assert!(!harness.is_placed_soon(missing));
}
