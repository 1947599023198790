//! Protobuf conversions for node specs and node status.

use berth_types::{AgentCapabilities, GpuInfo, NodeAdmission, NodeSpec, NodeState, NodeView};

use super::host::decode_isolation;
use super::{DecodeError, decode_list, decode_u16, encode_list};
use crate::v1;

convert! { GpuInfo: TryFrom<v1::GpuInfo> { uuid, model, mem_bytes, nvlink_group, numa } }

convert! { field NodeSpec as v1::NodeSpec }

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

convert! {
    enum NodeState as v1::NodeState { Ready, Draining, Lost }
    Unspecified => None
}

convert! {
    NodeView: TryFrom<v1::Node> |value, wire| {
        id,
        spec: required,
        state, reason, since_ms, used_milligpu, used_millicpu, used_mem_bytes, tasks, jobs,
        connected, reboot,
        isolation: omit_default = decode_isolation(wire.isolation)?,
        health, telemetry,
    }
    encode { used_counted: value.used_counted.as_map().clone() }
    decode { used_counted: wire.used_counted.into_iter().collect() }
}
