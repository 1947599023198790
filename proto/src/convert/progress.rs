//! Protobuf conversions for task progress, batch shares and host load.

use berth_types::{BatchShares, BatchSizeReport, HostLoad, StepTimes, TaskKey, TaskProgress};

use crate::v1;

pub(super) fn encode_progress(key: &TaskKey, p: &TaskProgress) -> v1::TaskProgress {
    v1::TaskProgress {
        key: Some(key.into()),
        step: p.step,
        samples: p.samples,
        loss_micros: p.loss_micros,
        step_us: p.step_us,
        times: p.times.map(Into::into),
        pause_ms: p.pause_ms,
        balances: p.balances,
        batch: p.batch.map(Into::into),
    }
}

pub(super) fn decode_progress(p: &v1::TaskProgress) -> TaskProgress {
    TaskProgress {
        step: p.step,
        samples: p.samples,
        loss_micros: p.loss_micros,
        step_us: p.step_us,
        times: p.times.map(Into::into),
        pause_ms: p.pause_ms,
        balances: p.balances,
        batch: p.batch.map(Into::into),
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
