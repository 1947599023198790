//! A node's replicated record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::Counts;
use berth_types::pods::Kubelet;
use berth_types::{Drain, JobId, MILLI, NodeId, NodeSpec, NodeState, Rank, TaskKey};
use serde::{Deserialize, Serialize};

use super::{Job, State};

/// What is used of one GPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuUse {
    /// Held by tasks, in thousandths.
    pub milligpu: u32,
    /// Kept by reservations, in thousandths.
    pub reserved: u32,
    /// Nothing new may be placed on it. Derived from [`State::health`](super::State::health) and [`Node::kubelet`].
    pub blocked: bool,
    /// Blocked only because a pod of another scheduler uses it.
    #[serde(skip)]
    pub foreign: bool,
}

impl GpuUse {
    /// True if the GPU is unhealthy or withheld, so that the end of no job or pod frees it.
    pub fn is_out_of_service(&self) -> bool {
        self.blocked && !self.foreign
    }

    /// Thousandths that tasks or another scheduler's pod use.
    pub fn in_use(&self) -> u32 {
        if self.foreign {
            MILLI
        } else {
            self.milligpu.min(MILLI)
        }
    }
}

/// A node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its id.
    pub id: NodeId,
    /// What it offers.
    pub spec: Arc<NodeSpec>,
    /// The newest registration's incarnation.
    pub incarnation: u64,
    /// True once it was marked lost, until it registers again.
    pub lost: bool,
    /// True once a lost node has been fenced.
    pub fenced: bool,
    /// Set while it is out of service.
    pub drain: Option<Drain>,
    /// Since when it is in this state.
    pub since_ms: u64,
    /// For people: why it is lost.
    pub reason: String,
    /// Use of each GPU, by index. Derived from attempts and reservations.
    #[serde(skip)]
    pub gpus: Vec<GpuUse>,
    /// CPUs in use, in thousandths (reservations included). Derived.
    #[serde(skip)]
    pub used_millicpu: u32,
    /// Memory in use (reservations included). Derived.
    #[serde(skip)]
    pub used_mem_bytes: u64,
    /// What of `used_millicpu` only reservations keep. Derived.
    #[serde(skip)]
    pub reserved_millicpu: u32,
    /// What of `used_mem_bytes` only reservations keep. Derived.
    #[serde(skip)]
    pub reserved_mem_bytes: u64,
    /// Counted resources in use (reservations included). Derived.
    #[serde(skip)]
    pub used_counted: Counts,
    /// What of `used_counted` only reservations keep. Derived.
    #[serde(skip)]
    pub reserved_counted: Counts,
    /// Tasks that hold resources here, per job: their ranks, ascending. Derived.
    #[serde(skip)]
    pub jobs: BTreeMap<JobId, Vec<Rank>>,
    /// Ports leased to gangs. Derived.
    #[serde(skip)]
    pub ports: BTreeMap<u16, JobId>,
    /// Out of service for its health: nothing new may be placed here. Derived from
    /// [`State::health`](super::State::health).
    #[serde(skip)]
    pub resting: bool,
    /// Some unfinished job asks for it by name, or will not have it. Derived.
    #[serde(skip)]
    pub named: bool,
    /// What Kubernetes says of it.
    #[serde(default)]
    pub kubelet: Option<Arc<Kubelet>>,
    /// What its agent offers, if the kubelet makes `spec` something else.
    #[serde(default)]
    pub of_agent: Option<Arc<NodeSpec>>,
    /// Live tasks of [orphans](super::Orphan). Derived.
    #[serde(skip)]
    pub orphans: BTreeSet<TaskKey>,
    /// Their ports, which an attempt in the backup may lease as well. Derived.
    #[serde(skip)]
    pub orphan_ports: BTreeSet<(u16, TaskKey)>,
}

/// Why nothing is known of a node that is not lost.
const RESTORED: &str = "not heard of since the cluster was restored";
/// Agents may have to be told where the restored masters listen, and their tasks go on meanwhile.
pub const RESTORED_MS: u64 = 600_000;

impl State {
    /// False if a job may really have other GPUs of a node than its places say, because a device plugin has picked them.
    pub fn knows_gpus(&self, job: &Job, node: NodeId) -> bool {
        let held = || {
            self.tasks_on(job, node)
                .map(|task| task.placement.gpus.len())
                .sum::<usize>()
        };
        let is_known =
            |own: &Arc<Node>| !own.spec.admission.only_pods || held() >= own.spec.gpus.len();
        job.spec.pods.is_none() || self.nodes.get(&node).is_some_and(is_known)
    }

    /// The cluster was restored from a backup just now: nodes have more time than usual to be heard of.
    pub(super) fn await_nodes(&mut self) {
        // State time, which the first leader moves to the present.
        let now_ms = self.time_ms;
        let known: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in known {
            if let Some(node) = self.node_mut(id).filter(|node| !node.lost) {
                node.reason = RESTORED.to_owned();
                node.since_ms = now_ms;
            }
        }
    }
}

impl Node {
    /// True if the cluster was restored lately: the node need not be lost if nothing was heard of it yet.
    pub fn is_awaited(&self, now_ms: u64) -> bool {
        self.reason == RESTORED && now_ms < self.since_ms.saturating_add(RESTORED_MS)
    }

    /// A node that registers for the first time.
    pub fn new(id: NodeId, spec: Arc<NodeSpec>, incarnation: u64, now_ms: u64) -> Self {
        let gpus = vec![GpuUse::default(); spec.gpus.len()];
        Self {
            id,
            spec,
            incarnation,
            lost: false,
            fenced: false,
            drain: None,
            since_ms: now_ms,
            reason: String::new(),
            gpus,
            used_millicpu: 0,
            used_mem_bytes: 0,
            reserved_millicpu: 0,
            reserved_mem_bytes: 0,
            used_counted: Counts::default(),
            reserved_counted: Counts::default(),
            jobs: BTreeMap::new(),
            ports: BTreeMap::new(),
            resting: false,
            named: false,
            kubelet: None,
            of_agent: None,
            orphans: BTreeSet::new(),
            orphan_ports: BTreeSet::new(),
        }
    }

    /// What its agent has registered.
    pub fn offer(&self) -> &Arc<NodeSpec> {
        self.of_agent.as_ref().unwrap_or(&self.spec)
    }

    /// Its name, for people.
    pub fn name(&self) -> &str {
        &self.spec.name
    }

    /// True while Kubernetes has it cordoned.
    pub fn is_cordoned(&self) -> bool {
        self.kubelet
            .as_ref()
            .is_some_and(|kubelet| kubelet.is_cordoned)
    }

    /// Why it is drained, by Berth or by Kubernetes.
    pub fn drain_reason(&self) -> Option<&str> {
        let own = self.drain.as_ref().map(|drain| drain.reason.as_str());
        own.or_else(|| self.is_cordoned().then_some("cordoned in Kubernetes"))
    }

    /// Whether it can be used.
    pub fn state(&self) -> NodeState {
        match (self.lost, self.drain_reason()) {
            (true, _) => NodeState::Lost,
            (false, Some(_)) => NodeState::Draining,
            (false, None) => NodeState::Ready,
        }
    }

    /// True if new tasks may be placed here.
    pub fn is_schedulable(&self) -> bool {
        self.state() == NodeState::Ready && !self.resting
    }

    /// How many of its GPUs the pods of other schedulers use.
    pub fn foreign_gpus(&self) -> usize {
        self.gpus.iter().filter(|gpu| gpu.foreign).count()
    }

    /// The thousandths of CPUs and the memory that it offers once the pods of other schedulers have ended.
    pub fn host_capacity(&self) -> (u32, u64) {
        let (spec, offer) = (&self.spec, self.offer());
        let Some(kubelet) = &self.kubelet else {
            return (spec.millicpu, spec.mem_bytes);
        };
        let millicpu = kubelet.millicpu.saturating_add(kubelet.foreign.millicpu);
        let mem_bytes = kubelet.mem_bytes.saturating_add(kubelet.foreign.mem_bytes);
        (
            millicpu.min(offer.millicpu).max(spec.millicpu),
            mem_bytes.min(offer.mem_bytes).max(spec.mem_bytes),
        )
    }

    /// True if other schedulers' pods have CPUs or memory that it would otherwise offer.
    pub fn has_foreign_load(&self) -> bool {
        self.host_capacity() != (self.spec.millicpu, self.spec.mem_bytes)
    }

    /// True if nothing new may be placed on this GPU.
    pub fn is_blocked(&self, gpu: u16) -> bool {
        self.gpus.get(usize::from(gpu)).is_some_and(|g| g.blocked)
    }

    /// True if nothing runs here.
    pub fn is_idle(&self) -> bool {
        self.jobs.is_empty() && self.orphans.is_empty()
    }

    /// How many tasks hold resources here.
    pub fn tasks(&self) -> usize {
        self.jobs.values().map(Vec::len).sum()
    }

    /// GPUs that are not blocked, whatever the node itself is.
    pub fn usable_gpus(&self) -> usize {
        self.gpus.iter().filter(|gpu| !gpu.blocked).count()
    }
}
