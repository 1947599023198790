//! Loads a backup of the masters' state for a what-if run.

use std::path::Path;

use anyhow::Context;
use berth_policy::history::RuntimeHistory;
use berth_state::{Job, State, codec};
use berth_types::FinalOutcome;
use berth_world::workload_sim::SimCluster;

use super::speeds::RelativeGpuSpeeds;
use crate::load::berth::contributing_attempts;

/// A cluster's state, with the history used to predict job durations.
#[derive(Debug)]
pub struct ClusterBackup {
    pub state: State,
    /// The Unix time of the backup.
    pub now_ms: u64,
    /// Run times of completed jobs, normalised to minimum size on the most common GPU model.
    pub history: RuntimeHistory,
    pub speeds: RelativeGpuSpeeds,
}

impl ClusterBackup {
    /// Reads a backup, taking the speeds of GPU models from `speed_source`.
    ///
    /// # Errors
    /// Fails if the backup is corrupt or has an unknown version.
    pub fn read(path: &Path, speed_source: &SimCluster) -> anyhow::Result<Self> {
        let file_name = || path.display().to_string();
        let (info, state_bytes, finished_records) = berth_raft_store::read_backup(path)?;
        let state = codec::decode_state(&state_bytes).with_context(file_name)?;
        let speeds = RelativeGpuSpeeds::for_cluster(&state, speed_source);
        let mut history = RuntimeHistory::default();
        for (_, _, record) in &finished_records {
            let finished = codec::decode_finished(record).with_context(file_name)?;
            if finished.outcome == FinalOutcome::Completed && !finished.job.past.is_empty() {
                let work_ms = past_work_ms(&speeds, &state, &finished.job);
                history.learn(&finished.job, work_ms as u64);
            }
        }
        Ok(Self {
            // The backup's clock may be behind the one that stamped the state.
            now_ms: info.created_unix_ms.max(state.time_ms),
            state,
            history,
            speeds,
        })
    }
}

/// Returns the work retained from a job's past attempts, as run time at its minimum size on the most common GPU model.
pub(super) fn past_work_ms(speeds: &RelativeGpuSpeeds, state: &State, job: &Job) -> f64 {
    let attempts = contributing_attempts(&job.past).map(|attempt| {
        let ran_ms = attempt.ended_ms.saturating_sub(attempt.started_ms);
        ran_ms as f64 * speeds.job_speed(state, &job.spec, &attempt.nodes)
    });
    attempts.sum()
}
