//! What was measured. What was not is null.

use berth_types::Usage;
use serde_json::{Value, json};

use super::units::seconds;

/// Of a job, an attempt or a row of a report.
pub fn usage_value(usage: Option<&Usage>) -> Value {
    let Some(u) = usage.filter(|usage| **usage != Usage::default()) else {
        return Value::Null;
    };
    let has_memory = u.gpu_mem_read_ms > 0;
    json!({
        "gpu_utilisation": u.utilisation(),
        "gpu_utilisation_peak": (u.read_ms > 0).then(|| f64::from(u.peak_pct) / 100.0),
        "gpu_utilisation_shared": u.shared_utilisation(),
        "gpu_seconds_read": seconds(u.read_ms.saturating_add(u.shared_read_ms)),
        "gpu_memory_mean_bytes": u.gpu_mem_mean_bytes(),
        "gpu_memory_peak_bytes": has_memory.then_some(u.gpu_mem_peak_bytes),
        "gpu_memory_total_bytes": (u.gpu_mem_total_bytes > 0).then_some(u.gpu_mem_total_bytes),
        "gpu_energy_joules": (u.energy_mj > 0).then(|| u.energy_mj as f64 / 1000.0),
        "cpu_seconds": (u.task_ms > 0).then(|| seconds(u.cpu_ms)),
        "cpu_seconds_held": (u.task_ms > 0).then(|| seconds(u.held_cpu_ms)),
        "memory_peak_bytes": (u.mem_peak_bytes > 0).then_some(u.mem_peak_bytes),
    })
}
