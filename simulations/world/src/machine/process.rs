//! A simulated task process, which works for a while, may or may not obey SIGTERM, and exits.

use std::sync::Arc;

use berth_agent_core::{PreparedTask, ReportedCheckpoint, StopSignal};
use berth_agent_protocol::LaunchTask;
use berth_types::{CheckpointFile, TaskKey};

use crate::rng::SimRng;
use crate::workload::{ExitPattern, ProcessBehaviour, SHARDED_GROUP, STEP_MS};
use crate::world::resizing::GenerationState;

const SIGTERM_EXIT_CODE: i32 = 143;
const SIGKILL_EXIT_CODE: i32 = 137;
/// Probability that a process exits with 0 on SIGTERM.
const CLEAN_STOP_PER_MILLE: u32 = 200;
/// Environment variable set only in the speculative copy of a late task.
pub(crate) const COPY_VARIABLE: &str = "BERTH_COPY";

/// A live process of one task.
#[derive(Clone, Debug)]
pub(crate) struct SimProcess {
    pub(crate) key: TaskKey,
    pub(crate) launch: Arc<LaunchTask>,
    pub(crate) checkpoint_dir: String,
    /// Start time, in virtual time.
    pub(crate) started_ms: u64,
    /// The training step that the process resumed from.
    pub(crate) first_step: u64,
    /// When the process will exit, in virtual time. `None` if no exit is scheduled.
    pub(crate) ends_ms: Option<u64>,
    /// The code that the process will exit with.
    pub(crate) code: i32,
    pub(crate) behaviour: ProcessBehaviour,
    /// Incremented whenever `ends_ms` changes, so that outdated exit events are ignored.
    pub(crate) version: u64,
    pub(crate) is_signalled: bool,
    /// Whether a signal has determined the exit.
    pub(crate) dying: bool,
    /// Whether the node is stopping the process because its lease expired.
    pub(crate) by_lease: bool,
    /// The generation that the process belongs to.
    pub(crate) membership: GenerationState,
}

impl SimProcess {
    /// A process that starts now; `None` if there is no such program.
    pub(crate) fn start(
        launch: Arc<LaunchTask>,
        prepared: &PreparedTask,
        behaviour: ProcessBehaviour,
        now_ms: u64,
    ) -> Option<Self> {
        let first_step = prepared.resume.as_ref().map_or(0, |c| c.step);
        let key = launch.key;
        // Masters of version 0.1.0 send only the world size.
        let tasks = launch.group.attempt_tasks.max(launch.world_size).max(1);
        // The last rank is the straggler, but its speculative copy runs at normal speed.
        let is_late = key.rank.0 + 1 == tasks && !launch.env.contains_key(COPY_VARIABLE);
        let late_ms = if is_late { behaviour.straggle_ms } else { 0 };
        let remaining_ms = behaviour.run_ms.saturating_sub(first_step * STEP_MS).max(1) + late_ms;
        // A worker that joins a running job has no end of its own yet.
        let is_endless = launch.joins || behaviour.ending == ExitPattern::NeverExits;

        // The failing rank rotates with the epoch.
        let is_failing_rank = launch.rules.allocation || key.epoch.0 % tasks == key.rank.0;
        let may_fail = is_failing_rank && !is_endless;
        let code = match behaviour.ending {
            ExitPattern::NoProgram => return None,
            ExitPattern::AlwaysFails(code) if may_fail => code,
            ExitPattern::FailsUntil(epoch, code) if may_fail && key.epoch.0 <= epoch => code,
            _ => 0,
        };
        let membership = GenerationState {
            // An attempt begins in generation 1, and a joining worker has not entered any.
            entered: if launch.joins { 0 } else { 1 },
            announced: None,
        };
        Some(Self {
            key,
            launch,
            checkpoint_dir: prepared.checkpoint_dir.clone(),
            started_ms: now_ms,
            first_step,
            ends_ms: (!is_endless).then(|| now_ms + remaining_ms),
            code,
            behaviour,
            version: 0,
            is_signalled: false,
            dying: false,
            by_lease: false,
            membership,
        })
    }

    /// Steps done by now.
    pub(crate) fn step(&self, now_ms: u64) -> u64 {
        self.first_step + now_ms.saturating_sub(self.started_ms) / STEP_MS
    }

    pub(crate) fn saves_shards(&self) -> bool {
        self.launch.group.name == SHARDED_GROUP && self.launch.node_names.len() > 1
    }

    /// A checkpoint of the work done by now.
    pub(crate) fn checkpoint(&self, now_ms: u64) -> ReportedCheckpoint {
        let step = self.step(now_ms);
        let (shard, shards) = if self.saves_shards() {
            (self.key.rank.0, self.launch.world_size)
        } else {
            (0, 1)
        };
        ReportedCheckpoint {
            step,
            path: format!("{}/step-{step}", self.checkpoint_dir),
            files: vec![CheckpointFile {
                path: "weights".into(),
                bytes: 1_000,
                sha256: "0".repeat(64),
            }],
            save_ms: 10,
            shard,
            shards,
            trains_on: false,
        }
    }

    /// Delivers a signal. Returns whether it brought the exit forward.
    pub(crate) fn signal(&mut self, signal: StopSignal, now_ms: u64, rng: &mut SimRng) -> bool {
        let (end, code) = match signal {
            StopSignal::Kill => (now_ms, SIGKILL_EXIT_CODE),
            StopSignal::Term if self.behaviour.ignores_stop || self.dying => return false,
            StopSignal::Term => {
                let is_clean = rng.chance(CLEAN_STOP_PER_MILLE);
                let code = if is_clean { 0 } else { SIGTERM_EXIT_CODE };
                let delay_ms = rng.between(0, self.behaviour.stops_within_ms);
                (now_ms + delay_ms, code)
            }
        };
        if self.ends_ms.is_some_and(|ends| ends <= end) {
            return false;
        }
        self.ends_ms = Some(end);
        self.code = code;
        self.dying = true;
        self.version += 1;
        true
    }
}
