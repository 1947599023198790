//! Protobuf conversions for task progress, batch shares and host load.

use berth_types::{
    BatchShares, BatchSizeReport, Epoch, HostLoad, JobId, StepTimes, TaskKey, TaskProgress,
};

use super::{DecodeError, decode_u16};
use crate::v1;

pub(super) fn encode_progress(key: &TaskKey, p: &TaskProgress) -> v1::TaskProgress {
    v1::TaskProgress {
        key: Some(key.into()),
        step: p.step,
        samples: p.samples,
        loss_micros: p.loss_micros,
        step_us: p.step_us,
        times: p.times.map(|t| v1::StepTimes {
            total_us: t.total_us,
            compute_us: t.compute_us,
            input_us: t.input_us,
            network_us: t.network_us,
            samples: t.samples,
        }),
        pause_ms: p.pause_ms,
        balances: p.balances,
        batch: p.batch.map(|b| v1::BatchReport {
            local: b.local,
            accumulated: b.accumulated,
            first: b.initial_global,
            most: b.max_global,
            local_most: b.max_local,
            noise_scale: b.noise_scale,
        }),
    }
}

pub(super) fn decode_progress(p: &v1::TaskProgress) -> TaskProgress {
    TaskProgress {
        step: p.step,
        samples: p.samples,
        loss_micros: p.loss_micros,
        step_us: p.step_us,
        times: p.times.map(|t| StepTimes {
            total_us: t.total_us,
            compute_us: t.compute_us,
            input_us: t.input_us,
            network_us: t.network_us,
            samples: t.samples,
        }),
        pause_ms: p.pause_ms,
        balances: p.balances,
        batch: p.batch.map(|b| BatchSizeReport {
            local: b.local,
            accumulated: b.accumulated,
            initial_global: b.first,
            max_global: b.most,
            max_local: b.local_most,
            noise_scale: b.noise_scale,
        }),
    }
}

impl From<&BatchShares> for v1::Shares {
    fn from(s: &BatchShares) -> Self {
        Self {
            job: s.job.0,
            epoch: s.epoch.0,
            from_step: s.from_step,
            parts: s.parts.clone(),
        }
    }
}

impl From<v1::Shares> for BatchShares {
    fn from(s: v1::Shares) -> Self {
        Self {
            job: JobId(s.job),
            epoch: Epoch(s.epoch),
            from_step: s.from_step,
            parts: s.parts,
        }
    }
}

impl From<&HostLoad> for v1::HostLoad {
    fn from(load: &HostLoad) -> Self {
        Self {
            steal: load.steal.into(),
            cpu: load.cpu.into(),
            memory: load.memory.into(),
            io: load.io.into(),
        }
    }
}

impl TryFrom<v1::HostLoad> for HostLoad {
    type Error = DecodeError;

    fn try_from(load: v1::HostLoad) -> Result<Self, DecodeError> {
        Ok(Self {
            steal: decode_u16(load.steal, "host_load.steal")?,
            cpu: decode_u16(load.cpu, "host_load.cpu")?,
            memory: decode_u16(load.memory, "host_load.memory")?,
            io: decode_u16(load.io, "host_load.io")?,
        })
    }
}
