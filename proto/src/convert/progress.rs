//! Protobuf conversions for task progress, batch shares and host load.

use berth_types::{BatchShares, BatchSizeReport, HostLoad, StepTimes, TaskKey, TaskProgress};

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
    }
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
