//! GPU time is conserved: what jobs held, added up from who held which GPU when, is to the millisecond what the ledger
//! has classes for, under every policy.
//!
//! A made-up workload as on Philly, on nodes and GPUs that fail and slow down. Every round is checked, too: no GPU is
//! given twice, gangs are placed whole, no job is lost. A broken promise ends the run, and the row fails with its words.

use std::sync::Arc;

use anyhow::Context;
use berth_baselines::by_name;
use berth_world::workload_sim::{self, NodeFaults, Scaling};

use super::preemption;
use super::table::{Band, Row};
use crate::output::until_interrupted;

/// So many jobs of the workload are run.
const JOBS: usize = 400;
const HOUR_MS: u64 = 3_600_000;

/// Both sums under a policy.
///
/// # Errors
/// If a promise is broken, or the run cannot be carried out.
pub fn row(policy: &str) -> anyhow::Result<Row> {
    let mut setting = preemption::setting(1, 1);
    Arc::make_mut(&mut setting.trace).jobs.truncate(JOBS);
    Arc::make_mut(&mut setting.cluster).nodes.truncate(8);
    setting.scaling = Scaling::Usual;
    setting.faults.usual = NodeFaults {
        fails_every_ms: 100 * HOUR_MS,
        repair_ms: HOUR_MS,
        gpu_fails_every_ms: 400 * HOUR_MS,
        gpu_repair_ms: 5 * HOUR_MS,
        degrades_every_ms: 200 * HOUR_MS,
        degraded_ms: 2 * HOUR_MS,
        degraded_per_mille: 500,
        ..NodeFaults::default()
    };
    (setting.checks, setting.timeline) = (true, true);
    let outcome = workload_sim::run(&setting, by_name(policy)?.as_mut(), &mut until_interrupted)
        .with_context(|| policy.to_owned())?;
    let held = |span: &workload_sim::Span| u64::from(span.milligpu) * (span.end_ms - span.start_ms);
    let held: u64 = outcome.timeline.iter().map(held).sum();
    let ledger: u64 = outcome.jobs.iter().map(|job| job.ledger.held()).sum();
    let what = format!("{policy}: GPU-hours in the ledger, and held by jobs");
    let hours = |milligpu_ms: u64| milligpu_ms as f64 / 1_000.0 / HOUR_MS as f64;
    let row = Row::new(
        "conservation",
        what,
        hours(ledger),
        Some(hours(held)),
        Band::Points(0.0),
    );
    Ok(row)
}
