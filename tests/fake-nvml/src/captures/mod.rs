//! Builds scenarios from output captured on real machines: `nvidia-smi -q -x`, `nvidia-smi -q` or `berth doctor
//! --report`.
//!
//! A capture is a snapshot, so its readings are constant. `N/A` values become unsupported readings.

mod nvidia_smi;
mod report;
mod tree;

use std::collections::BTreeMap;

use crate::scenario::{NvmlScenario, ValueCurve};

/// The NUMA node reported for the memory of a GPU that shares the host's address space.
const GPU_NUMA_NODE: f64 = 2.0;

/// Parses a capture. Returns `None` if the text is in none of the capture formats.
pub fn parse(text: &str) -> Option<Result<NvmlScenario, String>> {
    let text = text.trim_start_matches('\u{feff}').trim_start();
    if text.starts_with('{') {
        Some(report::parse_scenario(text))
    } else if text.starts_with('<') {
        Some(tree::parse_xml(text).and_then(|log| nvidia_smi::parse_scenario(&log, "")))
    } else {
        let (_, log) = text.split_once("==NVSMI LOG==")?;
        Some(nvidia_smi::parse_scenario(&tree::parse_text(log), text))
    }
}

/// Turns the readings that have a value into constant curves.
fn constant_curves<'a>(
    readings: impl Iterator<Item = (&'a str, Option<f64>)>,
) -> BTreeMap<String, ValueCurve> {
    readings
        .filter_map(|(name, value)| Some((name.to_owned(), ValueCurve::Constant(value?))))
        .collect()
}
