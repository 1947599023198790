//! Nodes: what an agent offers when it registers, and what callers see of it. Also the address of a master.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::admission::MAX_NODE_USERS;
use crate::job::name_faults;
use crate::{Admission, Fault, GpuDigest, HealthView, Isolation, JobId, NodeId};

/// Most GPUs of one node.
pub const MAX_GPUS: usize = 256;
/// Most CPUs of one node, in thousandths.
pub const MAX_MILLICPU: u32 = 1_000_000_000;
/// Most memory of one node.
pub const MAX_MEM_BYTES: u64 = 1 << 60;
/// Most bytes of names, labels and addresses of one node together.
pub const MAX_NODE_TEXT_BYTES: usize = 32 * 1024;

/// Begins the reason of a lost node that cannot connect without a new certificate.
pub const CERTIFICATE_EXPIRED: &str = "its certificate has expired";

/// One GPU of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuInfo {
    /// Stable name of the device, such as `GPU-8f6c…`.
    pub uuid: String,
    /// Model, such as `a100`.
    pub model: String,
    /// Device memory; 0 if its driver does not say.
    pub mem_bytes: u64,
    /// GPUs of one node with the same number talk over NVLink; each GPU its own number if there is none.
    pub nvlink_group: u16,
    /// NUMA node of the host.
    pub numa: u16,
}

/// What an agent offers. Registered once per agent start, and again when it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpec {
    /// The node's name, unique in the cluster; the agent's identity across restarts.
    pub name: String,
    /// Address that other nodes reach its tasks at.
    pub address: String,
    /// Free-form labels that jobs may ask for.
    pub labels: BTreeMap<String, String>,
    /// Rack, for placement; empty if unknown.
    pub rack: String,
    /// CPUs in thousandths.
    pub millicpu: u32,
    /// Host memory that tasks may use.
    pub mem_bytes: u64,
    /// GPUs, in index order.
    pub gpus: Vec<GpuInfo>,
    /// True while the GPUs are declared in a configuration and not read from a driver.
    pub simulated_gpus: bool,
    /// First port that the scheduler may lease to gangs.
    pub port_first: u16,
    /// How many ports from there.
    pub port_count: u16,
    /// The agent's version, for people.
    pub agent_version: String,
    /// Where its metrics are served, `host:port`; empty if nowhere, or for its own host alone.
    #[serde(default)]
    pub metrics: String,
    /// Which jobs it takes.
    #[serde(default)]
    pub admission: Admission,
    /// Scratch space, bandwidth and custom resources.
    #[serde(default)]
    pub counted: crate::Counts,
}

/// A layer of the network. Nodes below one switch of a layer are a domain: what goes between domains shares their
/// uplinks, so it is slower the higher the layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Layer {
    /// Switches of NVLink that join nodes: label `nvlink`.
    Nvlink,
    /// Top-of-rack switches: [`NodeSpec::rack`].
    Rack,
    /// Aggregation switches, which join racks: label `pod`.
    Pod,
    /// Core switches, which join pods: label `spine`.
    Spine,
}

impl Layer {
    /// From the nodes upwards.
    pub const ALL: [Layer; 4] = [Layer::Nvlink, Layer::Rack, Layer::Pod, Layer::Spine];

    /// `nvlink`, `rack`, `pod` or `spine`; all but `rack` are labels of nodes.
    pub fn name(self) -> &'static str {
        match self {
            Layer::Nvlink => "nvlink",
            Layer::Rack => "rack",
            Layer::Pod => "pod",
            Layer::Spine => "spine",
        }
    }
}

/// Whether a node can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    /// Registered and in contact.
    Ready,
    /// No new work; what runs may finish.
    Draining,
    /// Out of contact for longer than the node timeout; its tasks count as lost.
    Lost,
}

impl NodeSpec {
    /// The domain of a layer that this node is in; `None` if it does not say.
    pub fn domain(&self, layer: Layer) -> Option<&str> {
        let name = match layer {
            Layer::Rack => Some(&self.rack),
            Layer::Nvlink | Layer::Pod | Layer::Spine => self.labels.get(layer.name()),
        };
        name.map(String::as_str).filter(|name| !name.is_empty())
    }

    /// The same with the names of the layers above, since only both together are unique: racks of different pods may be
    /// called alike.
    pub fn domain_path(&self, layer: Layer) -> Option<[&str; Layer::ALL.len()]> {
        self.domain(layer)?;
        Some(Layer::ALL.map(|other| match other < layer {
            true => "",
            false => self.domain(other).unwrap_or_default(),
        }))
    }

    /// Every fault of the offer by itself. Empty if it is sound.
    pub fn faults(&self) -> Vec<Fault> {
        let mut faults = Vec::new();
        name_faults("name", &self.name, &mut faults);
        if self.address.is_empty() {
            let hint = "give the host name or IP address of this machine";
            faults.push(Fault::new("address", "empty", hint));
        }
        let mut at_most = |field: &str, found: u64, most: u64| {
            if found > most {
                faults.push(Fault::new(
                    field,
                    format!("{found}"),
                    format!("at most {most}"),
                ));
            }
        };
        at_most("gpus", self.gpus.len() as u64, MAX_GPUS as u64);
        at_most(
            "users",
            self.admission.users.len() as u64,
            MAX_NODE_USERS as u64,
        );
        at_most(
            "millicpu",
            u64::from(self.millicpu),
            u64::from(MAX_MILLICPU),
        );
        at_most("mem_bytes", self.mem_bytes, MAX_MEM_BYTES);
        at_most(
            "labels",
            self.text_bytes() as u64,
            MAX_NODE_TEXT_BYTES as u64,
        );
        self.counted.faults("resources", &mut faults);
        for user in &self.admission.users {
            name_faults("users", user, &mut faults);
        }
        let last_port = u32::from(self.port_first) + u32::from(self.port_count);
        if self.port_count > 0 && (self.port_first == 0 || last_port > 1 << 16) {
            let what = format!("{} ports from {}", self.port_count, self.port_first);
            faults.push(Fault::new("port_first", what, "ports are 1 to 65535"));
        }
        for (i, gpu) in self.gpus.iter().enumerate() {
            let twin = self.gpus[..i].iter().any(|g| g.uuid == gpu.uuid);
            if twin && !gpu.uuid.is_empty() {
                let what = format!("`{}` is there twice", gpu.uuid);
                let hint = "each GPU has its own uuid";
                faults.push(Fault::new(format!("gpus[{i}].uuid"), what, hint));
            }
        }
        faults
    }

    /// Bytes of free text, which is what makes an offer large.
    pub fn text_bytes(&self) -> usize {
        let labels: usize = self.labels.iter().map(|(k, v)| k.len() + v.len()).sum();
        let gpus: usize = self.gpus.iter().map(|g| g.uuid.len() + g.model.len()).sum();
        let own = [
            &self.address,
            &self.rack,
            &self.agent_version,
            &self.metrics,
        ];
        labels + gpus + own.iter().map(|text| text.len()).sum::<usize>()
    }
}

/// A node is to be taken out of service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// Why, for people.
    pub reason: String,
    /// Move running jobs away instead of letting them finish.
    pub evict: bool,
}

/// What an operator wants of a node. Written to the log: the list is append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeChange {
    /// Reboot it once it is idle.
    Reboot {
        /// It reboots only while fewer nodes than this do; at least 1.
        at_once: u32,
        /// Move its jobs away instead of letting them finish.
        evict: bool,
    },
    /// Forget a requested reboot.
    CancelReboot,
    /// Forget a node whose agent is gone.
    Remove,
}

/// Where a master listens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterInfo {
    /// `host:port` of its gRPC service, for clients, agents and other masters.
    pub address: String,
}

/// A node as shown to people and scripts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeView {
    /// Its id.
    pub id: NodeId,
    /// What it offers.
    pub spec: Arc<NodeSpec>,
    /// Whether it can be used.
    pub state: NodeState,
    /// Why it drains or is lost.
    pub reason: String,
    /// Since when it is in this state.
    pub since_ms: u64,
    /// Share used of each GPU in thousandths, by index.
    pub used_milligpu: Vec<u32>,
    /// CPUs in use, in thousandths.
    pub used_millicpu: u32,
    /// Memory in use.
    pub used_mem_bytes: u64,
    /// Tasks on it.
    pub tasks: u32,
    /// Jobs on it, ascending.
    pub jobs: Vec<JobId>,
    /// True if the leader hears it now.
    pub connected: bool,
    /// How it isolates tasks, while it is connected.
    pub isolation: Isolation,
    /// The node's own health first, then that of its GPUs; what was never unwell is not listed.
    pub health: Vec<HealthView>,
    /// Newest readings of its GPUs, as far as the leader has heard any.
    pub telemetry: Vec<GpuDigest>,
    /// `requested`, `draining` or `rebooting`; empty if no reboot is requested.
    #[serde(default)]
    pub reboot: String,
    /// Counted resources in use.
    #[serde(default)]
    pub used_counted: crate::Counts,
}
