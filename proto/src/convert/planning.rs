//! Decodes the planning requests of external schedulers, and fills in the fields that they have no use for.

use berth_api::planning::{ExternalJob, ExternalNode, PlanningRequest, ThroughputPoint};
use berth_types::{JobId, JobSpec, NodeId, QueueView};

use super::{DecodeError, decode_list, required};
use crate::v1;

const DEFAULT_USER: &str = "nobody";
/// The command of a group that names none. It is never run.
const PLACEHOLDER_COMMAND: &str = "true";

impl TryFrom<v1::ProposeRequest> for PlanningRequest {
    type Error = DecodeError;

    fn try_from(r: v1::ProposeRequest) -> Result<Self, DecodeError> {
        let mut queues = r.queues;
        for queue in &mut queues {
            queue.weight = queue.weight.max(1);
        }
        let queues: Vec<QueueView> = decode_list(queues, "queues")?;
        Ok(Self {
            session: r.session,
            policy: r.policy,
            seed: r.seed,
            now_ms: r.now_ms,
            nodes: decode_list(r.nodes, "nodes")?,
            jobs: decode_list(r.jobs, "jobs")?,
            queues: queues.into_iter().map(|q| (q.name, q.quota)).collect(),
        })
    }
}

impl TryFrom<v1::KnownNode> for ExternalNode {
    type Error = DecodeError;

    fn try_from(n: v1::KnownNode) -> Result<Self, DecodeError> {
        let mut spec = n.spec.ok_or_else(|| DecodeError::missing("spec"))?;
        spec.address.clone_from(&spec.name);
        // Every gang needs a port to be placed, although the caller does not use it.
        spec.port_first = 1;
        spec.port_count = u16::MAX.into();
        spec.agent_version = String::new();
        Ok(Self {
            id: NodeId(n.id),
            spec: required(Some(spec), "spec")?,
            draining: n.draining,
        })
    }
}

impl TryFrom<v1::KnownJob> for ExternalJob {
    type Error = DecodeError;

    fn try_from(j: v1::KnownJob) -> Result<Self, DecodeError> {
        let mut spec: JobSpec = required(j.spec, "spec")?;
        fill_if_empty(&mut spec.name, || format!("job-{}", j.id));
        fill_if_empty(&mut spec.user, || DEFAULT_USER.to_owned());
        for (i, group) in spec.groups.iter_mut().enumerate() {
            fill_if_empty(&mut group.name, || format!("group-{i}"));
            if group.command.is_empty() {
                group.command.push(PLACEHOLDER_COMMAND.to_owned());
            }
        }
        Ok(Self {
            id: JobId(j.id),
            spec,
            submitted_ms: j.submitted_ms,
            tasks: decode_list(j.tasks, "tasks")?,
            since_ms: j.since_ms.unwrap_or(j.submitted_ms),
            not_before_ms: j.not_before_ms,
            ran_ms: j.ran_ms,
            restarts: j.restarts,
            restart_ms: j.restart_ms,
            speeds: j.speeds.into_iter().map(ThroughputPoint::from).collect(),
            work_left: j.work_left,
        })
    }
}

impl From<v1::KnownSpeed> for ThroughputPoint {
    fn from(s: v1::KnownSpeed) -> Self {
        Self {
            gpu_model: s.gpu_model,
            workers: s.workers,
            per_s: s.per_s,
        }
    }
}

fn fill_if_empty(text: &mut String, default: impl FnOnce() -> String) {
    if text.is_empty() {
        *text = default();
    }
}
