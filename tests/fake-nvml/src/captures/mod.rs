//! Scenarios from what real machines have reported: `nvidia-smi -q -x`, `nvidia-smi -q`, or `berth doctor --report`.
//!
//! A capture is one moment, so its readings stay as they are. What it gives as `N/A` is not supported.

mod nvidia_smi;
mod report;
mod tree;

use crate::scenario::Scenario;

/// The scenario of a capture; `None` if the text is of no such kind.
pub fn read(text: &str) -> Option<Result<Scenario, String>> {
    let text = text.trim_start_matches('\u{feff}').trim_start();
    if text.starts_with('{') {
        Some(report::scenario(text))
    } else if text.starts_with('<') {
        Some(tree::of_xml(text).and_then(|log| nvidia_smi::scenario(&log, "")))
    } else {
        let (_, log) = text.split_once("==NVSMI LOG==")?;
        Some(nvidia_smi::scenario(&tree::of_text(log), text))
    }
}
