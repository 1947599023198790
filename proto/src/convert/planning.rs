//! Snapshots for policies that decide for others. What callers have no use for is filled in.

use berth_api::planning::{KnownJob, KnownNode, KnownSpeed, Question};
use berth_types::{JobId, JobSpec, NodeId, QueueView};

use super::{DecodeError, list, required};
use crate::v1;

/// The user of a job that names none.
const NOBODY: &str = "nobody";
/// The program of a group that names none; nobody starts it.
const NOTHING: &str = "true";

impl TryFrom<v1::ProposeRequest> for Question {
    type Error = DecodeError;

    fn try_from(r: v1::ProposeRequest) -> Result<Self, DecodeError> {
        let mut queues = r.queues;
        for queue in &mut queues {
            queue.weight = queue.weight.max(1);
        }
        let queues: Vec<QueueView> = list(queues, "queues")?;
        Ok(Self {
            session: r.session,
            policy: r.policy,
            seed: r.seed,
            now_ms: r.now_ms,
            nodes: list(r.nodes, "nodes")?,
            jobs: list(r.jobs, "jobs")?,
            queues: queues.into_iter().map(|q| (q.name, q.rules)).collect(),
        })
    }
}

impl TryFrom<v1::KnownNode> for KnownNode {
    type Error = DecodeError;

    fn try_from(n: v1::KnownNode) -> Result<Self, DecodeError> {
        let mut spec = n.spec.ok_or_else(|| DecodeError::missing("spec"))?;
        spec.address.clone_from(&spec.name);
        // Every gang is promised a port, which the caller does not use.
        (spec.port_first, spec.port_count) = (1, u16::MAX.into());
        spec.agent_version = String::new();
        Ok(Self {
            id: NodeId(n.id),
            spec: required(Some(spec), "spec")?,
            draining: n.draining,
        })
    }
}

impl TryFrom<v1::KnownJob> for KnownJob {
    type Error = DecodeError;

    fn try_from(j: v1::KnownJob) -> Result<Self, DecodeError> {
        let mut spec: JobSpec = required(j.spec, "spec")?;
        or(&mut spec.name, || format!("job-{}", j.id));
        or(&mut spec.user, || NOBODY.to_owned());
        for (i, group) in spec.groups.iter_mut().enumerate() {
            or(&mut group.name, || format!("group-{i}"));
            if group.command.is_empty() {
                group.command.push(NOTHING.to_owned());
            }
        }
        Ok(Self {
            id: JobId(j.id),
            spec,
            submitted_ms: j.submitted_ms,
            tasks: list(j.tasks, "tasks")?,
            since_ms: j.since_ms.unwrap_or(j.submitted_ms),
            not_before_ms: j.not_before_ms,
            ran_ms: j.ran_ms,
            restarts: j.restarts,
            restart_ms: j.restart_ms,
            speeds: j.speeds.into_iter().map(KnownSpeed::from).collect(),
            work_left: j.work_left,
        })
    }
}

impl From<v1::KnownSpeed> for KnownSpeed {
    fn from(s: v1::KnownSpeed) -> Self {
        Self {
            gpu_model: s.gpu_model,
            workers: s.workers,
            per_s: s.per_s,
        }
    }
}

/// Fills in what is absent.
fn or(text: &mut String, usual: impl FnOnce() -> String) {
    if text.is_empty() {
        *text = usual();
    }
}
