//! Protobuf conversions for node specs and node status.

use std::sync::Arc;

use berth_types::{
    AgentCapabilities, GpuInfo, JobId, NodeAdmission, NodeId, NodeSpec, NodeState, NodeView,
    TaskIsolation,
};

use super::{DecodeError, decode_list, decode_u16, encode_list, required};
use crate::v1;

impl From<&GpuInfo> for v1::GpuInfo {
    fn from(g: &GpuInfo) -> Self {
        Self {
            uuid: g.uuid.clone(),
            model: g.model.clone(),
            mem_bytes: g.mem_bytes,
            nvlink_group: g.nvlink_group.into(),
            numa: g.numa.into(),
        }
    }
}

impl TryFrom<v1::GpuInfo> for GpuInfo {
    type Error = DecodeError;

    fn try_from(g: v1::GpuInfo) -> Result<Self, DecodeError> {
        Ok(Self {
            uuid: g.uuid,
            model: g.model,
            mem_bytes: g.mem_bytes,
            nvlink_group: decode_u16(g.nvlink_group, "nvlink_group")?,
            numa: decode_u16(g.numa, "numa")?,
        })
    }
}

impl From<&NodeSpec> for v1::NodeSpec {
    fn from(s: &NodeSpec) -> Self {
        Self {
            name: s.name.clone(),
            address: s.address.clone(),
            labels: s.labels.clone(),
            rack: s.rack.clone(),
            millicpu: s.millicpu,
            mem_bytes: s.mem_bytes,
            gpus: encode_list(&s.gpus),
            simulated_gpus: s.simulated_gpus,
            port_first: s.port_first.into(),
            port_count: s.port_count.into(),
            agent_version: s.agent_version.clone(),
            metrics: s.metrics.clone(),
            counted: s.counted.as_map().clone(),
            users: s.admission.users.clone(),
            takes_files: s.admission.abilities.files,
            takes_images: s.admission.abilities.images,
            takes_datasets: s.admission.abilities.datasets,
            takes_services: s.admission.abilities.services,
            takes_scripts: s.admission.abilities.scripts,
            only_pods: s.admission.only_pods,
        }
    }
}

impl TryFrom<v1::NodeSpec> for NodeSpec {
    type Error = DecodeError;

    fn try_from(s: v1::NodeSpec) -> Result<Self, DecodeError> {
        if s.name.is_empty() {
            return Err(DecodeError::new("name", "empty", "give the node a name"));
        }
        let spec = Self {
            name: s.name,
            address: s.address,
            labels: s.labels,
            rack: s.rack,
            millicpu: s.millicpu,
            mem_bytes: s.mem_bytes,
            gpus: decode_list(s.gpus, "gpus")?,
            simulated_gpus: s.simulated_gpus,
            port_first: decode_u16(s.port_first, "port_first")?,
            port_count: decode_u16(s.port_count, "port_count")?,
            agent_version: s.agent_version,
            metrics: s.metrics,
            counted: s.counted.into_iter().collect(),
            admission: NodeAdmission {
                users: s.users,
                only_pods: s.only_pods,
                pod_selectors: Vec::new(),
                abilities: AgentCapabilities {
                    files: s.takes_files,
                    images: s.takes_images,
                    datasets: s.takes_datasets,
                    services: s.takes_services,
                    scripts: s.takes_scripts,
                },
            },
        };
        // GPU indices and their shares are 16 bits wide everywhere else.
        if spec.gpus.len() > usize::from(u16::MAX) {
            return Err(DecodeError::new(
                "gpus",
                "too many",
                format!("at most {}", u16::MAX),
            ));
        }
        if spec
            .port_first
            .checked_add(spec.port_count.saturating_sub(1))
            .is_none()
        {
            return Err(DecodeError::new(
                "port_count",
                "the range ends beyond port 65535",
                "lower port_first or port_count",
            ));
        }
        Ok(spec)
    }
}

fn encode_state(state: NodeState) -> i32 {
    let state = match state {
        NodeState::Ready => v1::NodeState::Ready,
        NodeState::Draining => v1::NodeState::Draining,
        NodeState::Lost => v1::NodeState::Lost,
    };
    state.into()
}

fn decode_state(state: i32) -> Result<NodeState, DecodeError> {
    match v1::NodeState::try_from(state) {
        Ok(v1::NodeState::Ready) => Ok(NodeState::Ready),
        Ok(v1::NodeState::Draining) => Ok(NodeState::Draining),
        Ok(v1::NodeState::Lost) => Ok(NodeState::Lost),
        Ok(v1::NodeState::Unspecified) | Err(_) => Err(DecodeError::unknown("state", state)),
    }
}

impl From<&NodeView> for v1::Node {
    fn from(n: &NodeView) -> Self {
        Self {
            id: n.id.0,
            spec: Some(n.spec.as_ref().into()),
            state: encode_state(n.state),
            reason: n.reason.clone(),
            since_ms: n.since_ms,
            used_milligpu: n.used_milligpu.clone(),
            used_millicpu: n.used_millicpu,
            used_mem_bytes: n.used_mem_bytes,
            used_counted: n.used_counted.as_map().clone(),
            tasks: n.tasks,
            jobs: n.jobs.iter().map(|j| j.0).collect(),
            connected: n.connected,
            reboot: n.reboot.clone(),
            isolation: (n.isolation != TaskIsolation::default()).then(|| (&n.isolation).into()),
            health: encode_list(&n.health),
            telemetry: encode_list(&n.telemetry),
        }
    }
}

impl TryFrom<v1::Node> for NodeView {
    type Error = DecodeError;

    fn try_from(n: v1::Node) -> Result<Self, DecodeError> {
        let spec: NodeSpec = required(n.spec, "spec")?;
        Ok(Self {
            id: NodeId(n.id),
            spec: Arc::new(spec),
            state: decode_state(n.state)?,
            reason: n.reason,
            since_ms: n.since_ms,
            used_milligpu: n.used_milligpu,
            used_millicpu: n.used_millicpu,
            used_mem_bytes: n.used_mem_bytes,
            used_counted: n.used_counted.into_iter().collect(),
            tasks: n.tasks,
            jobs: n.jobs.into_iter().map(JobId).collect(),
            connected: n.connected,
            reboot: n.reboot,
            isolation: match n.isolation {
                Some(isolation) => isolation.try_into()?,
                None => TaskIsolation::default(),
            },
            health: decode_list(n.health, "health")?,
            telemetry: decode_list(n.telemetry, "telemetry")?,
        })
    }
}
