//! Builds scenarios from output captured on real machines: `nvidia-smi -q -x`, `nvidia-smi -q` or `berth doctor
//! --report`.
//!
//! A capture is a snapshot, so its readings are constant. `N/A` values become unsupported readings.

mod nvidia_smi;
mod report;
mod tree;

use crate::scenario::NvmlScenario;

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
