//! Decodes the planning requests of external schedulers, and fills in the fields that they have no use for.

use berth_api::planning::{ExternalJob, ExternalNode, PlanningRequest, ThroughputPoint};
use berth_types::{JobId, JobSpec, NodeId, QueueView};

use super::{DecodeError, decode_list, nested, required};
use crate::v1;

const DEFAULT_USER: &str = "nobody";
/// The command of a group that names none. It is never run.
const PLACEHOLDER_COMMAND: &str = "true";

impl TryFrom<v1::ProposeRequest> for PlanningRequest {
    type Error = DecodeError;

    fn try_from(wire: v1::ProposeRequest) -> Result<Self, DecodeError> {
        let mut queues = wire.queues;
        for queue in &mut queues {
            // An absent weight arrives as 0, and means 1.
            queue.weight = queue.weight.max(1);
        }
        let queues: Vec<QueueView> = decode_list(queues, "queues")?;
        Ok(Self {
            session: wire.session,
            policy: wire.policy,
            seed: wire.seed,
            now_ms: wire.now_ms,
            nodes: decode_list(wire.nodes, "nodes")?,
            jobs: decode_list(wire.jobs, "jobs")?,
            queues: queues.into_iter().map(|q| (q.name, q.quota)).collect(),
        })
    }
}

impl TryFrom<v1::KnownNode> for ExternalNode {
    type Error = DecodeError;

    fn try_from(wire: v1::KnownNode) -> Result<Self, DecodeError> {
        let mut spec = wire.spec.ok_or_else(|| DecodeError::missing("spec"))?;
        // Nothing connects to an external node, so its name stands in for its address.
        spec.address.clone_from(&spec.name);
        // Every gang needs a port to be placed, although the caller does not use it.
        spec.port_first = 1;
        spec.port_count = u16::MAX.into();
        spec.agent_version = String::new();
        Ok(Self {
            id: NodeId(wire.id),
            spec: nested(spec, "spec")?,
            draining: wire.draining,
        })
    }
}

impl TryFrom<v1::KnownJob> for ExternalJob {
    type Error = DecodeError;

    fn try_from(wire: v1::KnownJob) -> Result<Self, DecodeError> {
        let mut spec: JobSpec = required(wire.spec, "spec")?;
        fill_if_empty(&mut spec.name, || format!("job-{}", wire.id));
        fill_if_empty(&mut spec.user, || DEFAULT_USER.to_owned());
        for (i, group) in spec.groups.iter_mut().enumerate() {
            fill_if_empty(&mut group.name, || format!("group-{i}"));
            if group.command.is_empty() {
                group.command.push(PLACEHOLDER_COMMAND.to_owned());
            }
        }
        Ok(Self {
            id: JobId(wire.id),
            spec,
            submitted_ms: wire.submitted_ms,
            tasks: decode_list(wire.tasks, "tasks")?,
            since_ms: wire.since_ms.unwrap_or(wire.submitted_ms),
            not_before_ms: wire.not_before_ms,
            ran_ms: wire.ran_ms,
            restarts: wire.restarts,
            restart_ms: wire.restart_ms,
            speeds: wire.speeds.into_iter().map(ThroughputPoint::from).collect(),
            work_left: wire.work_left,
        })
    }
}

convert! { ThroughputPoint: From<v1::KnownSpeed> { gpu_model, workers, per_s } }

fn fill_if_empty(text: &mut String, default: impl FnOnce() -> String) {
    if text.is_empty() {
        *text = default();
    }
}
