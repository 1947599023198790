//! Gangs of pods, which end when a bridge says so.

use berth_state::{Command, outcome_class};
use berth_types::pods::{Kubelet, PodNews, PodRef, PodReport, PodStep, PodStop, Pods, StopKind};
use berth_types::{Epoch, JobId, JobSpec, Outcome, Rank, TaskKey};

use super::{MINUTE, Site};
use crate::lab;

impl Site {
    fn with_kubelets(nodes: &[u16]) -> Self {
        let mut site = Self::new("learned", nodes);
        let kubelet = Kubelet {
            cluster: "c".into(),
            millicpu: u32::MAX,
            mem_bytes: u64::MAX,
            selectors: vec![7],
            ..Kubelet::default()
        };
        let kubelets = (0..nodes.len())
            .map(|number| (format!("n{number}"), Some(kubelet.clone())))
            .collect();
        site.lab.commit(Command::RecordPods(Box::new(PodReport {
            kubelets,
            ..PodReport::default()
        })));
        site
    }

    /// Each pod has a GPU and a role of its own.
    fn submit_pods(&mut self, names: &[&str], priority: i32) -> JobId {
        let pod = |&name: &&str| PodRef {
            name: name.into(),
            uid: name.into(),
            role: name.into(),
            selector: 7,
            ..PodRef::default()
        };
        let pods = Pods {
            cluster: "c".into(),
            namespace: "vision".into(),
            workload: "w".into(),
            members: names.iter().map(pod).collect(),
            ..Pods::default()
        };
        let groups = vec![lab::group(names.len() as u32, 1_000)];
        let spec = JobSpec {
            name: "j".into(),
            priority,
            groups,
            ..pods.into_job()
        };
        let job = self.lab.submit(spec).expect("it is valid");
        self.round();
        (0..names.len() as u32).for_each(|rank| self.report(job, rank, PodStep::Runs));
        job
    }

    fn report(&mut self, job: JobId, rank: u32, step: PodStep) {
        let key = TaskKey {
            job,
            epoch: Epoch(1),
            rank: Rank(rank),
        };
        let tasks = vec![PodNews {
            key,
            step,
            at_ms: None,
            reason: String::new(),
            uid: String::new(),
        }];
        self.lab.commit(Command::RecordPods(Box::new(PodReport {
            tasks,
            ..PodReport::default()
        })));
    }

    fn submit_preemptor(&mut self, is_native: bool) -> JobId {
        let job = match is_native {
            true => self.submit(1, |spec| (spec.queue, spec.priority) = ("vision".into(), 5)),
            false => self.submit_pods(&["urgent"], 5),
        };
        self.round();
        assert!(self.lab.state.reservations.contains_key(&job));
        job
    }

    fn resumes(&mut self, job: JobId) -> bool {
        let stops = vec![PodStop {
            job,
            epoch: Epoch(1),
            kind: StopKind::Resume,
            reason: String::new(),
        }];
        self.lab.commit(Command::RecordPods(Box::new(PodReport {
            stops,
            ..PodReport::default()
        })));
        self.is_undisturbed(job)
    }

    fn is_placed_soon(&mut self, job: JobId) -> bool {
        self.lab.now_ms += MINUTE;
        self.round();
        self.lab.state.jobs[&job].attempt.is_some()
    }
}

#[test]
fn a_preemptor_takes_the_first_node_that_its_victim_leaves() {
    for rank in [0, 1] {
        let mut site = Site::with_kubelets(&[1, 1]);
        let low = site.submit_pods(&["a", "b"], 0);
        site.submit_pods(&["waiting"], 0);
        let high = site.submit_pods(&["c"], 5);
        assert!(!site.is_placed_soon(high));
        site.report(low, rank, PodStep::Left);
        assert!(site.is_placed_soon(high));
        assert!(site.lab.state.reservations.is_empty());
    }
}

#[test]
fn a_preemptor_leaves_a_free_node_to_a_higher_priority() {
    let mut site = Site::with_kubelets(&[1, 1]);
    let top = site.submit_pods(&["a"], 9);
    site.submit_pods(&["b"], 0);
    let high = site.submit_pods(&["c"], 5);
    let higher = site.submit_pods(&["d"], 7);
    assert!(site.lab.state.reservations.contains_key(&high));
    site.report(top, 0, PodStep::Exited(0));
    assert!(site.is_placed_soon(higher) && !site.is_placed_soon(high));
    site.report(higher, 0, PodStep::Exited(0));
    assert!(site.is_placed_soon(high));
}

#[test]
fn a_preemptor_leaves_a_backfill_reservation_alone() {
    for is_native in [false, true] {
        let mut site = Site::with_kubelets(&[1, 1, 1]);
        let [first, second] = ["a", "b"].map(|name| site.submit_pods(&[name], 9));
        site.submit_pods(&["victim"], 0);
        let gang = site.submit_pods(&["c", "d"], 0);
        let urgent = site.submit_preemptor(is_native);
        site.report(first, 0, PodStep::Exited(0));
        assert!(!site.is_placed_soon(urgent));
        site.report(second, 0, PodStep::Exited(0));
        assert!(site.is_placed_soon(gang) && !site.is_placed_soon(urgent));
    }
}

#[test]
fn a_victim_resumes_once_its_preemptor_has_started_elsewhere() {
    for is_native in [false, true] {
        let mut site = Site::with_kubelets(&[1, 1]);
        let top = site.submit_pods(&["a"], 9);
        let victim = site.submit_pods(&["victim"], 0);
        let urgent = site.submit_preemptor(is_native);
        assert!(!site.resumes(victim));
        site.report(top, 0, PodStep::Exited(0));
        assert!(site.is_placed_soon(urgent) && site.resumes(victim));
    }
}

#[test]
fn a_workload_ends_as_its_owner_does() {
    use PodStep::{Aborted, Dismissed, Exited, Left};
    for (steps, outcome) in [
        ([Exited(0), Aborted], Outcome::Cancelled),
        ([Exited(1), Aborted], Outcome::Failed { code: 1 }),
        ([Dismissed, Dismissed], Outcome::Completed),
        ([Dismissed, Exited(1)], Outcome::Failed { code: 1 }),
        ([Left, Exited(0)], Outcome::Completed),
        ([Left, Left], Outcome::Cancelled),
    ] {
        let mut site = Site::with_kubelets(&[2]);
        let job = site.submit_pods(&["a", "b"], 0);
        (0..)
            .zip(steps)
            .for_each(|(rank, step)| site.report(job, rank, step));
        assert_eq!(
            site.lab.state.finished_by_class[outcome_class(outcome)],
            1,
            "{steps:?}"
        );
    }
}

#[test]
fn why_names_only_the_nodes_that_still_have_pods() {
    let mut site = Site::with_kubelets(&[1, 1]);
    let job = site.submit_pods(&["a", "b"], 0);
    site.report(job, 0, PodStep::Dismissed);
    let state = &site.lab.state;
    let text = berth_planner::why(state, &state.jobs[&job], None, site.lab.now_ms).text;
    assert!(text.starts_with("runs on n1;"), "{text}");
}
