//! Jobs whose tasks are pods of Kubernetes, and what a bridge and the masters tell each other about them.
//!
//! No agent starts such a task. It holds its place until a bridge has seen its pod end, whatever becomes of the node's agent.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::job::name_faults;
use crate::job_rules::{RELEASE_0_3, RELEASE_0_5, REQUESTS_SINCE};
use crate::node::MAX_GPUS;
use crate::{Epoch, Fault, JobId, JobSpec, Layer, LostNodeRule, MILLI, RestartSpec, TaskKey};

/// Most pods of one job.
pub const MAX_PODS: usize = 4_096;
/// Most selectors that one node matches.
pub const MAX_SELECTORS: usize = 4_096;
/// Kubernetes' own limit.
const MAX_NAME_BYTES: usize = 253;
/// Of a workload's name, and of a rejection.
const MAX_TEXT_BYTES: usize = 1_024;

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
    /// Names the gang whose later pods may take over its placements. Empty if none may.
    #[serde(default)]
    pub workload: String,
    /// A disruption budget covers one of them, or their gang has surplus pods, so other jobs are preempted first.
    #[serde(default)]
    pub is_protected: bool,
    /// As a bridge has last reported it. Without one, the job completes once one role has exited 0.
    #[serde(default)]
    pub owner_result: Option<OwnerResult>,
    /// The job is being preempted for one that has started elsewhere, so a bridge may [resume](StopKind::Resume) it.
    #[serde(default)]
    pub may_resume: bool,
}

/// What the owner of a workload says of it. Written to the log: the list is append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OwnerResult {
    /// The owner has not finished.
    Pending,
    /// The owner reports success.
    Succeeded,
    /// The owner reports failure.
    Failed,
    /// The owner was deleted or suspended before it finished.
    Aborted,
    /// No owner reports a result, or no bridge has seen it.
    Unknown,
}

impl OwnerResult {
    /// True if this report replaces the recorded result. A bridge that lags or has restarted may know less than the log.
    pub fn replaces(self, recorded: Option<Self>) -> bool {
        match recorded {
            Some(Self::Succeeded | Self::Failed) => false,
            Some(Self::Aborted) if self == Self::Unknown => false,
            _ => recorded != Some(self),
        }
    }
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
    /// In its workload, such as `launcher`.
    #[serde(default)]
    pub role: String,
    /// No pod holds this placement. The name and the UID are placeholders.
    #[serde(default)]
    pub is_vacant: bool,
    /// It has taken over a placement of the current attempt.
    #[serde(default)]
    pub is_late: bool,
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
    /// The node takes no new work of any kind.
    #[serde(default)]
    pub is_cordoned: bool,
    /// Why the kubelet has rejected a pod, while the node gets no pods for that.
    #[serde(default)]
    pub rejection: String,
    /// Its domains by layer (nvlink, rack, pod, spine), which count where its agent names none.
    #[serde(default)]
    pub topology: BTreeMap<String, String>,
    /// What becomes available once the pods of other schedulers have ended.
    #[serde(default)]
    pub foreign: ForeignUse,
}

/// What other schedulers' pods use of a node. DaemonSets and other system pods are left out, because they never end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignUse {
    /// A part of [`Kubelet::taken_gpus`].
    pub gpus: Vec<u16>,
    /// CPUs in thousandths.
    pub millicpu: u32,
    /// Host memory.
    pub mem_bytes: u64,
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
    /// Carried out between `stops` and `tasks`.
    #[serde(default)]
    pub takeovers: Vec<PodTakeover>,
    /// By job: see [`Pods::is_protected`].
    #[serde(default)]
    pub protected: BTreeMap<JobId, bool>,
    /// By job. Recorded before `tasks`.
    #[serde(default)]
    pub owner_results: BTreeMap<JobId, OwnerResult>,
}

/// A task gets another pod, and keeps its placement. It does not run until that pod does; with the same UID, it waits for a replacement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodTakeover {
    /// The task.
    pub key: TaskKey,
    /// The UID that it has now. Nothing happens if it has another.
    pub before: String,
    /// The task's selector and role stay as they are.
    pub pod: PodRef,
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
    /// Its eviction has not begun and is cancelled, if it [may resume](Pods::may_resume).
    Resume,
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
    /// If it is not empty, the news counts only while this pod has the task.
    #[serde(default)]
    pub uid: String,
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
    /// The same, and its workload has succeeded or goes on without it.
    Dismissed,
    /// The same, and its workload has failed, or was deleted or suspended.
    Aborted,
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
    /// The cluster version allows workloads, takeovers, cordons, topology and disruption budgets.
    #[serde(default)]
    pub knows_workloads: bool,
    /// Tells a bridge what it may report. 0 from masters before release 0.5.0.
    #[serde(default)]
    pub cluster_version: u32,
    /// The version with which the cluster began, which selects a bridge's defaults. 0 if that was before release 0.5.0.
    #[serde(default)]
    pub initial_version: u32,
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
    /// As it was submitted.
    #[serde(default)]
    pub workload: String,
    /// As last reported.
    #[serde(default)]
    pub is_protected: bool,
    /// See [`Pods::owner_result`].
    #[serde(default)]
    pub owner_result: Option<OwnerResult>,
    /// See [`Pods::may_resume`].
    #[serde(default)]
    pub may_resume: bool,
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
    /// See [`Resources::slice_milligpu`](crate::Resources::slice_milligpu).
    #[serde(default)]
    pub slice_milligpu: u32,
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
    /// It takes no new tasks.
    #[serde(default)]
    pub is_closed: bool,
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

impl PodRef {
    /// True if it has a name, a UID and a selector, and nothing is too long.
    pub fn is_valid(&self) -> bool {
        let is_name = |name: &String| (1..=MAX_NAME_BYTES).contains(&name.len());
        is_name(&self.name)
            && is_name(&self.uid)
            && self.selector != 0
            && self.role.len() <= MAX_NAME_BYTES
    }
}

impl PodReport {
    /// The first cluster version whose masters know all that it says.
    pub fn since(&self) -> u32 {
        let mut kubelets = self.kubelets.iter().flat_map(|(_, kubelet)| kubelet);
        if !self.owner_results.is_empty()
            || self.stops.iter().any(|stop| stop.kind == StopKind::Resume)
            || kubelets.any(|kubelet| kubelet.foreign != ForeignUse::default())
        {
            RELEASE_0_5
        } else if self.needs_workloads() {
            REQUESTS_SINCE
        } else {
            RELEASE_0_3
        }
    }

    /// True if it says something that needs [`PodWork::knows_workloads`].
    fn needs_workloads(&self) -> bool {
        let mut kubelets = self.kubelets.iter().flat_map(|(_, kubelet)| kubelet);
        !self.takeovers.is_empty()
            || !self.protected.is_empty()
            || self.tasks.iter().any(|news| {
                !news.uid.is_empty() || matches!(news.step, PodStep::Dismissed | PodStep::Aborted)
            })
            || kubelets.any(|kubelet| {
                kubelet.is_cordoned || !kubelet.rejection.is_empty() || !kubelet.topology.is_empty()
            })
    }
}

impl Pods {
    pub(crate) fn needs_workloads(&self) -> bool {
        !self.workload.is_empty()
            || self.is_protected
            || self
                .members
                .iter()
                .any(|pod| !pod.role.is_empty() || pod.is_vacant || pod.is_late)
    }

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
        if self.workload.len() > MAX_TEXT_BYTES {
            fault(
                "the name of their workload is too long".into(),
                format!("at most {MAX_TEXT_BYTES} bytes"),
            );
        }
        let sound = self.members.iter().filter(|pod| pod.is_valid());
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
        if self.rejection.len() > MAX_TEXT_BYTES {
            faults.push(Fault::new(
                "kubelet.rejection",
                "too long",
                format!("at most {MAX_TEXT_BYTES} bytes"),
            ));
        }
        if self.topology.iter().any(|(name, domain)| {
            Layer::ALL.iter().all(|layer| layer.name() != name) || domain.len() > MAX_NAME_BYTES
        }) {
            let hint =
                format!("nvlink, rack, pod or spine, with at most {MAX_NAME_BYTES} bytes each");
            faults.push(Fault::new(
                "kubelet.topology",
                "an unknown layer, or too long a domain",
                hint,
            ));
        }
        if self.taken_gpus.len().max(self.foreign.gpus.len()) > MAX_GPUS {
            faults.push(Fault::new(
                "kubelet.taken_gpus",
                "too many",
                format!("at most {MAX_GPUS}"),
            ));
        }
        faults
    }
}

impl JobSpec {
    /// True if a group is charged for [GPU slices](crate::Resources::slice_milligpu).
    pub(crate) fn has_slices(&self) -> bool {
        self.groups
            .iter()
            .any(|group| group.resources.slice_milligpu > 0)
    }

    /// See [`Pods::is_protected`].
    pub fn has_disruption_budget(&self) -> bool {
        self.pods.as_ref().is_some_and(|pods| pods.is_protected)
    }
}
