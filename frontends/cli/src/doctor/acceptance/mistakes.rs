//! Has jobs make the usual mistakes on a GPU, each followed by a job that looks at what is left.

use std::time::Instant;

use berth_api::diagnosis::{Diagnosis, DiagnosisStatus};
use berth_types::{HealthStage, JobId, NodeView};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{JOB_CHECK, POLL_INTERVAL, RELEASE_WAIT};
use crate::doctor::fabric::free_gpus;
use crate::doctor::jobs::TestJobRunner;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Mistake {
    None,
    OutOfMemory,
    BadIndex,
    Leftover,
}

/// How a job found the GPU.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct GpuState {
    pub(super) computes: bool,
    pub(super) free_bytes: u64,
    /// The node's GPUs that Berth does not hold for healthy once that job has ended.
    pub(super) unhealthy_gpus: usize,
}

impl TestJobRunner<'_> {
    /// Adds the state after each mistake to `states`, beginning with that after none.
    pub(super) async fn observe_mistakes(
        &self,
        node: &NodeView,
        states: &mut Vec<(Mistake, GpuState)>,
    ) -> Result<(), Diagnosis> {
        use Mistake::{BadIndex, Leftover, OutOfMemory};
        let mut before = Mistake::None;
        for mistake in [OutOfMemory, BadIndex, Leftover, Mistake::None] {
            let (id, result) = self.make_mistake(node, mistake).await?;
            let current = self.current(node).await;
            let current = current.as_ref().unwrap_or(node);
            let unhealthy_gpus = count_unhealthy(current);
            // A job may also have been refused because another has got the GPU.
            let is_unfit = !states.is_empty()
                && (unhealthy_gpus > count_unhealthy(node)
                    || count_occupied(current) > count_occupied(node));
            if let Err(finding) = &result
                && finding.verdict == DiagnosisStatus::Untested
                && !is_unfit
            {
                return result;
            }
            let output = self.output(id).await;
            let mut lines = output.split(|byte| *byte == b'\n');
            let state = lines.find_map(|line| serde_json::from_slice(line).ok());
            let state = GpuState {
                unhealthy_gpus,
                ..state.unwrap_or_default()
            };
            states.push((before, state));
            result?;
            before = mistake;
        }
        Ok(())
    }

    /// Tries again while the GPU is not free, since the agent needs a reading to see that it is.
    async fn make_mistake(
        &self,
        node: &NodeView,
        mistake: Mistake,
    ) -> Result<(JobId, Result<(), Diagnosis>), Diagnosis> {
        // With all free GPUs, each job gets the same first one.
        let keys = self.with_image(json!({
            "command": ["python3", "-c", include_str!("mistake.py")],
            "nodes": [node.spec.name],
            "gpus": free_gpus(node),
            "env": { "MISTAKE": mistake },
        }));
        let spec = self.spec(JOB_CHECK, keys)?;
        let last_try = Instant::now() + RELEASE_WAIT;
        loop {
            let id = self.submit(JOB_CHECK, &spec).await?;
            let fix = "`berth logs` has its output; attach both to a bug report";
            let result = self.completion(JOB_CHECK, id, fix).await.map(drop);
            if result != Err(Diagnosis::no_free_resources(JOB_CHECK)) || Instant::now() > last_try {
                return Ok((id, result));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn count_unhealthy(node: &NodeView) -> usize {
    let stages = node.health.iter().map(|health| health.stage);
    stages
        .filter(|stage| *stage != HealthStage::Healthy)
        .count()
}

fn count_occupied(node: &NodeView) -> usize {
    node.telemetry
        .iter()
        .filter(|gpu| gpu.occupied.is_some())
        .count()
}
