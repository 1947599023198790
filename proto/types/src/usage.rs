//! What tasks were measured to use of what they held.

use serde::{Deserialize, Serialize};

/// Sums and peaks of readings. Times of GPUs count once for each GPU. What was never read is 0, and the methods say `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Time in which GPUs were read that it had to itself.
    pub read_ms: u64,
    /// Of that, with a kernel running.
    pub busy_ms: u64,
    /// The highest utilisation of one of them.
    pub peak_pct: u32,
    /// GPUs on which a kernel ever ran.
    pub busy_gpus: u32,
    /// Time in which GPUs were read that others had, too. A driver tells only what all of them do together.
    pub shared_read_ms: u64,
    /// Of that, with anybody's kernel running.
    pub shared_busy_ms: u64,
    /// Time in which its memory on GPUs was read.
    pub gpu_mem_read_ms: u64,
    /// That memory in MiB, times milliseconds.
    pub gpu_mem_mib_ms: u64,
    /// The most on one GPU.
    pub gpu_mem_peak_bytes: u64,
    /// What the largest of them has.
    pub gpu_mem_total_bytes: u64,
    /// Of its GPUs; jobs on the same GPU get equal parts.
    pub energy_mj: u64,
    /// Time of the tasks that have ended and told their CPU time.
    pub task_ms: u64,
    /// That CPU time.
    pub cpu_ms: u64,
    /// What they could have used in that time.
    pub held_cpu_ms: u64,
    /// The most host memory of one task.
    pub mem_peak_bytes: u64,
}

/// What the processes of one task have used of their host since it began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostUsage {
    /// In user mode and in the kernel.
    pub cpu_ms: u64,
    /// The most memory.
    pub mem_peak_bytes: u64,
}

/// News of a task or an attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReport {
    /// Since the last report, but for [`Usage::busy_gpus`].
    pub usage: Usage,
    /// For how long one of its GPUs has run no kernel.
    pub idle_ms: u64,
}

fn ratio(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| part as f64 / whole as f64)
}

impl Usage {
    /// Takes in later readings.
    pub fn add(&mut self, other: &Usage) {
        for (sum, more) in [
            (&mut self.read_ms, other.read_ms),
            (&mut self.busy_ms, other.busy_ms),
            (&mut self.shared_read_ms, other.shared_read_ms),
            (&mut self.shared_busy_ms, other.shared_busy_ms),
            (&mut self.gpu_mem_read_ms, other.gpu_mem_read_ms),
            (&mut self.gpu_mem_mib_ms, other.gpu_mem_mib_ms),
            (&mut self.energy_mj, other.energy_mj),
            (&mut self.task_ms, other.task_ms),
            (&mut self.cpu_ms, other.cpu_ms),
            (&mut self.held_cpu_ms, other.held_cpu_ms),
        ] {
            *sum = sum.saturating_add(more);
        }
        self.peak_pct = self.peak_pct.max(other.peak_pct);
        self.busy_gpus = self.busy_gpus.max(other.busy_gpus);
        self.gpu_mem_peak_bytes = self.gpu_mem_peak_bytes.max(other.gpu_mem_peak_bytes);
        self.gpu_mem_total_bytes = self.gpu_mem_total_bytes.max(other.gpu_mem_total_bytes);
        self.mem_peak_bytes = self.mem_peak_bytes.max(other.mem_peak_bytes);
    }

    /// The mean utilisation of GPUs that it had to itself, from 0 to 1.
    pub fn utilisation(&self) -> Option<f64> {
        ratio(self.busy_ms, self.read_ms)
    }

    /// The same of those that others had, too.
    pub fn shared_utilisation(&self) -> Option<f64> {
        ratio(self.shared_busy_ms, self.shared_read_ms)
    }

    /// The mean of its memory on one GPU.
    pub fn gpu_mem_mean_bytes(&self) -> Option<u64> {
        let mib = self.gpu_mem_mib_ms.checked_div(self.gpu_mem_read_ms)?;
        Some(mib.saturating_mul(1 << 20))
    }

    /// The CPUs that one task kept busy, on average.
    pub fn cpus(&self) -> Option<f64> {
        ratio(self.cpu_ms, self.task_ms)
    }

    /// The share of its CPUs that it used.
    pub fn cpu_utilisation(&self) -> Option<f64> {
        ratio(self.cpu_ms, self.held_cpu_ms)
    }
}

impl HostUsage {
    /// Adds the usage of other processes, whose peak may have come at another time.
    pub fn merged(self, other: HostUsage) -> Self {
        Self {
            cpu_ms: self.cpu_ms.saturating_add(other.cpu_ms),
            ..self.at_least(other)
        }
    }

    /// Each measure can only miss something, so the larger one counts.
    pub fn at_least(self, other: HostUsage) -> Self {
        Self {
            cpu_ms: self.cpu_ms.max(other.cpu_ms),
            mem_peak_bytes: self.mem_peak_bytes.max(other.mem_peak_bytes),
        }
    }
}
