//! How tasks get on, and what their hosts take from them.

use berth_types::{BatchReport, Epoch, HostLoad, JobId, Shares, StepTimes, TaskKey, TaskProgress};

use super::{DecodeError, narrow};
use crate::v1;

pub(super) fn progress_to(key: &TaskKey, p: &TaskProgress) -> v1::TaskProgress {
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
            first: b.first,
            most: b.most,
            local_most: b.local_most,
            noise_scale: b.noise_scale,
        }),
    }
}

pub(super) fn progress_from(p: &v1::TaskProgress) -> TaskProgress {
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
        batch: p.batch.map(|b| BatchReport {
            local: b.local,
            accumulated: b.accumulated,
            first: b.first,
            most: b.most,
            local_most: b.local_most,
            noise_scale: b.noise_scale,
        }),
    }
}

impl From<&Shares> for v1::Shares {
    fn from(s: &Shares) -> Self {
        Self {
            job: s.job.0,
            epoch: s.epoch.0,
            from_step: s.from_step,
            parts: s.parts.clone(),
        }
    }
}

impl From<v1::Shares> for Shares {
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
            steal: narrow(load.steal, "host_load.steal")?,
            cpu: narrow(load.cpu, "host_load.cpu")?,
            memory: narrow(load.memory, "host_load.memory")?,
            io: narrow(load.io, "host_load.io")?,
        })
    }
}
