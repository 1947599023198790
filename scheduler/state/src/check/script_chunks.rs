//! Checks that the state has exactly the script chunks that its jobs refer to, with correct reference counts.

use std::collections::BTreeMap;

use super::ViolationReport;
use crate::{State, script_payload};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let mut counts = BTreeMap::<u128, u32>::new();
    let payloads = state
        .jobs
        .values()
        .filter_map(|job| job.batch.as_ref()?.payload.as_deref());
    for hash in payloads.flat_map(script_payload::hashes) {
        *counts.entry(hash).or_default() += 1;
    }
    let chunks = &state.script_chunks.by_hash;
    let stored_counts = chunks.iter().map(|(hash, (count, _))| (hash, count));
    report.expect(stored_counts.eq(&counts), "SCRIPT_PIECES", || {
        let stored = chunks.len();
        format!("{stored} pieces are stored, and jobs have {}", counts.len())
    });
}
