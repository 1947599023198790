//! The state has exactly the pieces of its jobs' scripts, and counts their jobs right.

use std::collections::BTreeMap;

use super::Report;
use crate::{State, script_payload};

pub(super) fn check(state: &State, report: &mut Report) {
    let mut counts = BTreeMap::<u128, u32>::new();
    let parcels = state
        .jobs
        .values()
        .filter_map(|job| job.batch.as_ref()?.parcel.as_deref());
    for hash in parcels.flat_map(script_payload::hashes) {
        *counts.entry(hash).or_default() += 1;
    }
    let stored = state
        .pieces
        .by_hash
        .iter()
        .map(|(hash, (jobs, _))| (hash, jobs));
    report.expect(stored.eq(&counts), "SCRIPT_PIECES", || {
        format!(
            "{} pieces are stored, and jobs have {}",
            state.pieces.by_hash.len(),
            counts.len()
        )
    });
}
