//! Conversions for the measured resource usage of tasks.

use berth_types::{HostUsage, MeasuredUsage};

use crate::v1;

impl From<MeasuredUsage> for v1::Usage {
    fn from(u: MeasuredUsage) -> Self {
        Self {
            read_ms: u.read_ms,
            busy_ms: u.busy_ms,
            peak_pct: u.peak_pct,
            busy_gpus: u.busy_gpus,
            shared_read_ms: u.shared_read_ms,
            shared_busy_ms: u.shared_busy_ms,
            gpu_mem_read_ms: u.gpu_mem_read_ms,
            gpu_mem_mib_ms: u.gpu_mem_mib_ms,
            gpu_mem_peak_bytes: u.gpu_mem_peak_bytes,
            gpu_mem_total_bytes: u.gpu_mem_total_bytes,
            energy_mj: u.energy_mj,
            task_ms: u.task_ms,
            cpu_ms: u.cpu_ms,
            held_cpu_ms: u.held_cpu_ms,
            mem_peak_bytes: u.mem_peak_bytes,
        }
    }
}

impl From<v1::Usage> for MeasuredUsage {
    fn from(u: v1::Usage) -> Self {
        Self {
            read_ms: u.read_ms,
            busy_ms: u.busy_ms,
            peak_pct: u.peak_pct,
            busy_gpus: u.busy_gpus,
            shared_read_ms: u.shared_read_ms,
            shared_busy_ms: u.shared_busy_ms,
            gpu_mem_read_ms: u.gpu_mem_read_ms,
            gpu_mem_mib_ms: u.gpu_mem_mib_ms,
            gpu_mem_peak_bytes: u.gpu_mem_peak_bytes,
            gpu_mem_total_bytes: u.gpu_mem_total_bytes,
            energy_mj: u.energy_mj,
            task_ms: u.task_ms,
            cpu_ms: u.cpu_ms,
            held_cpu_ms: u.held_cpu_ms,
            mem_peak_bytes: u.mem_peak_bytes,
        }
    }
}

impl From<HostUsage> for v1::HostUsage {
    fn from(u: HostUsage) -> Self {
        Self {
            cpu_ms: u.cpu_ms,
            mem_peak_bytes: u.mem_peak_bytes,
        }
    }
}

impl From<v1::HostUsage> for HostUsage {
    fn from(u: v1::HostUsage) -> Self {
        Self {
            cpu_ms: u.cpu_ms,
            mem_peak_bytes: u.mem_peak_bytes,
        }
    }
}
