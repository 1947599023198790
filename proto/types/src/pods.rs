//! Jobs whose tasks are pods of Kubernetes, and what a bridge and the masters tell each other about them.
//!
//! No agent starts such a task. It holds its place until a bridge has seen its pod end, whatever becomes of the node's agent.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::job::name_faults;
use crate::node::MAX_GPUS;
use crate::{Epoch, Fault, JobId, JobSpec, LostNodeRule, MILLI, RestartSpec, TaskKey};

/// Most pods of one job.
pub const MAX_PODS: usize = 4_096;
/// Most selectors that one node matches.
pub const MAX_SELECTORS: usize = 4_096;
/// Kubernetes' own limit.
const MAX_NAME_BYTES: usize = 253;

/// The pods of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pods {
    /// Tells one Kubernetes from another.
    pub cluster: String,
    /// Of all of them.
    pub namespace: String,
    /// By rank.
    pub members: Vec<PodRef>,
    /// No job is preempted for them.
    pub never_preempts: bool,
    /// The rest of their gang holds GPUs and waits for them. The leader raises their priority by one, for which it evicts no pod.
    pub completes_gang: bool,
}

/// One pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodRef {
    /// In its namespace.
    pub name: String,
    /// Tells it from others that had this name.
    pub uid: String,
    /// Stands for all that it demands of a node and only a bridge can judge. The same in a group, and never 0.
    pub selector: u64,
}

/// What Kubernetes says of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kubelet {
    /// See [`Pods::cluster`].
    pub cluster: String,
    /// What is left by the pods that Berth has not placed.
    pub millicpu: u32,
    /// The same.
    pub mem_bytes: u64,
    /// A device plugin hands out the GPUs, so only their number is Berth's choice.
    pub picks_gpus: bool,
    /// GPUs that Kubernetes withholds or has given to others.
    pub taken_gpus: Vec<u16>,
    /// The [selectors](PodRef::selector) that the node matches, ascending.
    pub selectors: Vec<u64>,
}

/// What a bridge has seen. Repeating it changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodReport {
    /// By node; `None` for one that Kubernetes no longer has.
    pub kubelets: Vec<(String, Option<Kubelet>)>,
    /// Carried out before `tasks`.
    pub stops: Vec<PodStop>,
    /// News of pods that have places.
    pub tasks: Vec<PodNews>,
}

/// A job cannot go on as it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodStop {
    /// Which.
    pub job: JobId,
    /// Its newest attempt, as the bridge has seen it.
    pub epoch: Epoch,
    /// What becomes of it.
    pub kind: StopKind,
    /// For people.
    pub reason: String,
}

/// Written to the log: the list is append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StopKind {
    /// It ends, if it still waits.
    Withdraw,
    /// Its places will not do, so it waits again.
    Retry,
    /// It leaves with the rest of its gang.
    Evict,
}

/// A pod has come further.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodNews {
    /// Its task.
    pub key: TaskKey,
    /// How far.
    pub step: PodStep,
    /// When, if Kubernetes says.
    pub at_ms: Option<u64>,
    /// Of its end, for people.
    pub reason: String,
}

/// Written to the log: the list is append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PodStep {
    /// Its containers have started.
    Runs,
    /// It has ended by itself, with this code.
    Exited(i32),
    /// It was deleted, or will never be bound to this place.
    Left,
}

/// A bridge's question.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodQuery {
    /// [`PodWork::version`] of the last answer; 0 for everything.
    pub changed_after: u64,
    /// Asks for a page of reasons, from this job on.
    pub reasons_from: Option<JobId>,
}

/// Jobs of pods, and nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodWork {
    /// For the next question.
    pub version: u64,
    /// False if only what has changed is here.
    pub is_whole: bool,
    /// Unfinished ones.
    pub jobs: Vec<PodJob>,
    /// Those that have ended since.
    pub ended: Vec<JobId>,
    /// Also those without a kubelet.
    pub nodes: Vec<PodNode>,
    /// Why jobs wait: the code, and the text.
    pub reasons: Vec<(JobId, String, String)>,
    /// Where the next page of them begins.
    pub more_reasons: Option<JobId>,
}

/// A job as a bridge needs it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodJob {
    /// Which.
    pub id: JobId,
    /// Its newest attempt.
    pub epoch: Epoch,
    /// See [`Pods::cluster`].
    pub cluster: String,
    /// Of its pods.
    pub namespace: String,
    /// By rank.
    pub tasks: Vec<PodTask>,
    /// Why its pods must leave, if they must.
    pub stop: Option<String>,
    /// That is no fault of theirs.
    pub is_disrupted: bool,
    /// And it is for good.
    pub is_evicted: bool,
}

/// A pod and its place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodTask {
    /// Which.
    pub pod: PodRef,
    /// What is booked for it.
    pub millicpu: u32,
    /// The same.
    pub mem_bytes: u64,
    /// Empty while it waits.
    pub node: String,
    /// By index.
    pub gpus: Vec<u16>,
    /// The log has that it runs.
    pub runs: bool,
    /// The log has its end.
    pub has_ended: bool,
}

/// A node as a bridge needs it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodNode {
    /// The same in Kubernetes.
    pub name: String,
    /// By index.
    pub gpus: Vec<PodGpu>,
    /// The UUIDs are not a driver's.
    pub declares_gpus: bool,
    /// A job that is no pod has one of them.
    pub has_plain_jobs: bool,
    /// Its agent is out of contact.
    pub is_lost: bool,
    /// As last reported.
    pub kubelet: Option<Kubelet>,
}

/// One of its GPUs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodGpu {
    /// As its agent says.
    pub uuid: String,
    /// A task holds it.
    pub is_used: bool,
    /// Out of service for its health.
    pub is_out: bool,
}

impl Pods {
    /// The user of their job. No certificate can have such a name.
    pub fn user(&self) -> String {
        format!("kube:{}", self.namespace)
    }

    /// Their job, without name and groups. Their controller replaces them, so Berth neither restarts nor copies them.
    pub fn into_job(self) -> JobSpec {
        JobSpec {
            user: self.user(),
            queue: self.namespace.clone(),
            restart: RestartSpec {
                max_restarts: 0,
                on_lost_node: LostNodeRule::Wait,
                standby: Some(false),
                requeue: Some(false),
                ..RestartSpec::default()
            },
            share_gpus: Some(false),
            pods: Some(self.into()),
            ..JobSpec::default()
        }
    }

    pub(crate) fn faults(&self, spec: &JobSpec, faults: &mut Vec<Fault>) {
        name_faults("pods.cluster", &self.cluster, faults);
        let mut fault = |what: String, hint: String| faults.push(Fault::new("pods", what, hint));
        let count = self.members.len();
        if count > MAX_PODS {
            return fault(format!("{count} in one job"), format!("at most {MAX_PODS}"));
        }
        let is_name = |name: &String| (1..=MAX_NAME_BYTES).contains(&name.len());
        let sound = (self.members.iter())
            .filter(|pod| is_name(&pod.name) && is_name(&pod.uid) && pod.selector != 0);
        let distinct = BTreeSet::from_iter(sound.map(|pod| &pod.uid)).len();
        let is_rigid = spec.groups.iter().all(|group| {
            let is_whole = group.resources.milligpu.is_multiple_of(MILLI);
            group.gang
                && group.min_workers == group.max_workers
                && group.layout.is_none()
                && is_whole
        });
        if distinct != count || count != spec.min_workers() as usize || !is_rigid {
            let hint = "gangs of one size with whole GPUs, and for each worker a pod of its own with name, uid and selector";
            fault("they are not the job's workers".into(), hint.into());
        }
        let allowed = JobSpec {
            name: spec.name.clone(),
            queue: spec.queue.clone(),
            priority: spec.priority,
            groups: spec.groups.clone(),
            time_limit_ms: spec.time_limit_ms,
            expected_ms: spec.expected_ms,
            grace_ms: spec.grace_ms,
            booking: spec.booking.clone(),
            requested: spec.requested.clone(),
            clearance: spec.clearance.clone(),
            ..self.clone().into_job()
        };
        if *spec != allowed {
            let hint = "leave the job to `berth-kube`";
            fault(
                "their job has a user or settings that pods cannot have".into(),
                hint.into(),
            );
        }
    }
}

impl Kubelet {
    /// Empty if it is sound.
    pub fn faults(&self) -> Vec<Fault> {
        let mut faults = Vec::new();
        name_faults("kubelet.cluster", &self.cluster, &mut faults);
        if self.selectors.len() > MAX_SELECTORS || !self.selectors.is_sorted() {
            let hint = format!("at most {MAX_SELECTORS}, ascending");
            faults.push(Fault::new(
                "kubelet.selectors",
                "too many, or out of order",
                hint,
            ));
        }
        if self.taken_gpus.len() > MAX_GPUS {
            faults.push(Fault::new(
                "kubelet.taken_gpus",
                "too many",
                format!("at most {MAX_GPUS}"),
            ));
        }
        faults
    }
}
