//! What the masters know at one moment.

use std::path::Path;

use anyhow::Context;
use berth_policy::history::History;
use berth_state::Job;
use berth_state::{State, codec};
use berth_types::Outcome;
use berth_world::workload_sim::Cluster;

use super::speeds::Speeds;
use crate::load::berth::that_count;

/// A cluster's state, and what its finished jobs tell about those to come.
#[derive(Debug)]
pub struct Snapshot {
    /// Everything replicated.
    pub state: State,
    /// When it was taken, in milliseconds since 1970, UTC.
    pub now_ms: u64,
    /// How long jobs ran that completed, at their least size on the commonest GPUs.
    pub history: History,
    /// How fast its GPUs are.
    pub speeds: Speeds,
}

impl Snapshot {
    /// Reads a backup. GPU models are as fast as in this cluster.
    ///
    /// # Errors
    /// If it is damaged or of an unknown version.
    pub fn read(path: &Path, gpus: &Cluster) -> anyhow::Result<Self> {
        let (info, state, finished) = berth_raft_store::read_backup(path)?;
        let state = codec::decode_state(&state).with_context(|| path.display().to_string())?;
        let speeds = Speeds::of(&state, gpus);
        let mut history = History::default();
        for (_, _, record) in &finished {
            let finished =
                codec::decode_finished(record).with_context(|| path.display().to_string())?;
            if finished.outcome == Outcome::Completed && !finished.job.past.is_empty() {
                let done_ms = done_ms(&speeds, &state, &finished.job);
                history.learn(&finished.job, done_ms as u64);
            }
        }
        Ok(Self {
            now_ms: info.created_unix_ms.max(state.time_ms),
            state,
            history,
            speeds,
        })
    }
}

/// What a job's earlier attempts have done that counts, in milliseconds of its least size on the commonest GPUs.
pub(super) fn done_ms(speeds: &Speeds, state: &State, job: &Job) -> f64 {
    let attempts = that_count(&job.past).map(|attempt| {
        let ran_ms = attempt.ended_ms.saturating_sub(attempt.started_ms);
        ran_ms as f64 * speeds.pace(state, &job.spec, &attempt.nodes)
    });
    attempts.sum()
}
