//! The task socket's message `rank`, in which a process reports its step times and signs of life.

use berth_agent_core::RankUpdate;
use berth_types::{RankPhase, RankReport, RankStatus, StepSample};
use serde::Deserialize;

/// Limits on the texts that go to the leader, in characters.
const MAX_NAME_CHARS: usize = 48;
const MAX_REASON_CHARS: usize = 300;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct RankMessage {
    pid: u32,
    rank: u32,
    world_size: u32,
    gpu_uuid: String,
    stage: u32,
    step: u64,
    /// The fields of [`StepSample`], in its order.
    samples: Vec<[u64; 8]>,
    active: bool,
    failure: String,
    phase: String,
    collective: String,
    collectives: u64,
}

impl From<RankMessage> for RankUpdate {
    fn from(message: RankMessage) -> Self {
        let phase = match message.phase.as_str() {
            "input" => RankPhase::Input,
            "collective" => RankPhase::Collective,
            "device" => RankPhase::Device,
            "exiting" => RankPhase::Exiting,
            _ => RankPhase::Running,
        };
        let report = RankReport {
            rank: message.rank,
            world_size: message.world_size,
            gpu_uuid: identifier(&message.gpu_uuid),
            stage: message.stage,
            step: message.step,
            samples: message.samples.into_iter().map(sample).collect(),
            is_active: message.active,
            failure: one_line(&message.failure),
            disabled_hooks: Vec::new(),
        };
        let status = RankStatus {
            rank: message.rank,
            phase,
            collective: identifier(&message.collective),
            collectives: message.collectives,
            is_silent: false,
        };
        Self {
            pid: message.pid,
            report,
            status,
        }
    }
}

fn sample(fields: [u64; 8]) -> StepSample {
    let [
        step,
        model_us,
        script_us,
        input_us,
        wait_us,
        cpu_wait_us,
        loader_us,
        work,
    ] = fields;
    StepSample {
        step,
        model_us,
        script_us,
        input_us,
        wait_us,
        cpu_wait_us,
        loader_us,
        work,
    }
}

pub(super) fn one_line(reason: &str) -> String {
    let visible = reason.chars().filter(|char| !char.is_control());
    visible.take(MAX_REASON_CHARS).collect()
}

/// Keeps what may be part of a name, since events quote it.
fn identifier(text: &str) -> String {
    let is_allowed = |char: &char| char.is_ascii_alphanumeric() || matches!(char, '_' | '-');
    text.chars()
        .filter(is_allowed)
        .take(MAX_NAME_CHARS)
        .collect()
}
