//! Protobuf conversions for task progress, ranks' reports, batch shares and host load.

use berth_agent_protocol::TaskEvent;
use berth_types::{
    BatchShares, BatchSizeReport, HostLoad, RankPhase, RankReport, RankStatus, StepSample,
    StepTimes, TaskActivity, TaskKey, TaskProgress,
};

use super::{DecodeError, encode_list, nested, required};
use crate::v1;

pub(super) fn encode_progress(key: &TaskKey, progress: &TaskProgress) -> v1::TaskProgress {
    v1::TaskProgress {
        key: Some(key.into()),
        step: progress.step,
        samples: progress.samples,
        loss_micros: progress.loss_micros,
        step_us: progress.step_us,
        times: progress.times.map(Into::into),
        pause_ms: progress.pause_ms,
        balances: progress.balances,
        batch: progress.batch.map(Into::into),
        process_rank: progress.process_rank,
        shares_from_step: progress.shares_from_step,
    }
}

pub(super) fn decode_progress(wire: &v1::TaskProgress) -> TaskProgress {
    TaskProgress {
        step: wire.step,
        samples: wire.samples,
        loss_micros: wire.loss_micros,
        step_us: wire.step_us,
        times: wire.times.map(Into::into),
        pause_ms: wire.pause_ms,
        balances: wire.balances,
        batch: wire.batch.map(Into::into),
        process_rank: wire.process_rank,
        shares_from_step: wire.shares_from_step,
    }
}

pub(super) fn encode_ranks(key: &TaskKey, ranks: &[RankReport]) -> v1::RankReports {
    v1::RankReports {
        key: Some(key.into()),
        ranks: encode_list(ranks),
    }
}

pub(super) fn decode_ranks(wire: v1::RankReports) -> Result<TaskEvent, DecodeError> {
    let ranks = wire.ranks.into_iter().map(Into::into).collect();
    Ok(TaskEvent::Ranks(required(wire.key, "ranks.key")?, ranks))
}

pub(super) fn encode_activity(key: &TaskKey, activity: &TaskActivity) -> v1::TaskActivity {
    v1::TaskActivity {
        key: Some(key.into()),
        has_worked: activity.has_worked,
        ranks: encode_list(&activity.ranks),
    }
}

pub(super) fn decode_activity(wire: v1::TaskActivity) -> Result<TaskEvent, DecodeError> {
    let ranks = wire
        .ranks
        .into_iter()
        .map(|rank| nested(rank, "activity.ranks"));
    let activity = TaskActivity {
        has_worked: wire.has_worked,
        ranks: ranks.collect::<Result<_, _>>()?,
    };
    Ok(TaskEvent::Activity(
        required(wire.key, "activity.key")?,
        activity,
    ))
}

convert! { StepTimes: From<v1::StepTimes> { total_us, compute_us, input_us, network_us, samples } }

convert! {
    BatchSizeReport: From<v1::BatchReport> {
        local, accumulated, initial_global as first, max_global as most, max_local as local_most,
        noise_scale,
    }
}

convert! { BatchShares: From<v1::Shares> { job, epoch, from_step, parts } }

convert! { HostLoad: TryFrom<v1::HostLoad> { steal, cpu, memory, io } }

convert! {
    StepSample: From<v1::StepSample> {
        step, model_us, script_us, input_us, wait_us, cpu_wait_us, loader_us, work,
    }
}

convert! {
    RankReport: From<v1::RankReport> {
        rank, world_size, gpu_uuid, stage, step, samples, is_active, failure, disabled_hooks,
    }
}

convert! { enum RankPhase as v1::RankPhase { Running, Input, Collective, Device, Exiting } }

convert! { RankStatus: TryFrom<v1::RankStatus> { rank, phase, collective, collectives, is_silent } }
