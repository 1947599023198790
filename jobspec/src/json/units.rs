//! Converts internal integer units to the units of the JSON output.

pub fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

pub(super) fn gpus(milligpu: u64) -> f64 {
    milligpu as f64 / 1000.0
}
