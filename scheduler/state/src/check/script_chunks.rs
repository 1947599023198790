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
    let stored = state
        .script_chunks
        .by_hash
        .iter()
        .map(|(hash, (jobs, _))| (hash, jobs));
    report.expect(stored.eq(&counts), "SCRIPT_PIECES", || {
        format!(
            "{} pieces are stored, and jobs have {}",
            state.script_chunks.by_hash.len(),
            counts.len()
        )
    });
}
