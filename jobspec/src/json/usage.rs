//! Renders resource usage as JSON. Values that were not measured are null.

use berth_types::MeasuredUsage;
use serde_json::{Value, json};

use super::units::seconds;

/// Renders the usage of a job, an attempt or a report row.
pub fn usage_value(usage: Option<&MeasuredUsage>) -> Value {
    let Some(usage) = usage.filter(|usage| **usage != MeasuredUsage::default()) else {
        return Value::Null;
    };
    let has_memory = usage.gpu_mem_read_ms > 0;
    json!({
        "gpu_utilisation": usage.utilisation(),
        "gpu_utilisation_peak": (usage.read_ms > 0).then(|| f64::from(usage.peak_pct) / 100.0),
        "gpu_utilisation_shared": usage.shared_utilisation(),
        "gpu_seconds_read": seconds(usage.read_ms.saturating_add(usage.shared_read_ms)),
        "gpu_memory_mean_bytes": usage.gpu_mem_mean_bytes(),
        "gpu_memory_peak_bytes": has_memory.then_some(usage.gpu_mem_peak_bytes),
        "gpu_memory_total_bytes": (usage.gpu_mem_total_bytes > 0).then_some(usage.gpu_mem_total_bytes),
        "gpu_energy_joules": (usage.energy_mj > 0).then(|| usage.energy_mj as f64 / 1000.0),
        "cpu_seconds": (usage.task_ms > 0).then(|| seconds(usage.cpu_ms)),
        "cpu_seconds_held": (usage.task_ms > 0).then(|| seconds(usage.held_cpu_ms)),
        "memory_peak_bytes": (usage.mem_peak_bytes > 0).then_some(usage.mem_peak_bytes),
    })
}
