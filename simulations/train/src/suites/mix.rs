//! `berth-train evaluate --suite mix`: every kind of job on one cluster.

use std::io::Write;

use berth_policy::learned::ModelArtifact;
use berth_sim::load::sia::SiaOptions;
use berth_sim::runner::with_progress;
use berth_sim::statistics::mean_or_zero;

use super::{cell, head};
use crate::mix::setting;
use crate::recorded::PHILLY;
use crate::rollout::rollout;
use crate::site::under;
use crate::workloads::Library;

/// Nothing was trained or chosen on them.
pub(super) const WORKLOADS: [&str; 5] = [
    "saturn/workload-1",
    "saturn/workload-2",
    "saturn/workload-3",
    "saturn/workload-4",
    "saturn/workload-5",
];
/// With whether each chooses sizes. Under the others, elastic jobs have the size that their users have tuned.
const POLICIES: [(&str, bool); 10] = [
    ("learned", true),
    ("flow", true),
    ("sia", true),
    ("gavel", false),
    ("fifo", false),
    ("fifo:backfill=greedy", false),
    ("soft+las", false),
    ("qssf", false),
    ("srtf:preempt=yes,durations=predicted", false),
    ("learned-packing", false),
];

/// Prints a row for each policy.
///
/// # Errors
/// If a file is not there or not sound, or a run breaks off.
pub fn evaluate(
    artifact: &ModelArtifact,
    threads: usize,
    out: &mut dyn Write,
) -> anyhow::Result<()> {
    let library = Library::open()?;
    let recorded = PHILLY.read()?.days(&PHILLY.unseen);
    head(out, &["policy", "mean, s", "learned vs this policy"])?;
    let mut own = Vec::new();
    for (name, sizes) in POLICIES {
        let reading = if sizes {
            SiaOptions::default()
        } else {
            SiaOptions::rigid()
        };
        let means = with_progress(threads, WORKLOADS.len(), &|turn| {
            let setting = setting(&library, WORKLOADS[turn], &reading, &recorded, turn as u64)?;
            let times = match name {
                "learned" => under(artifact, &setting)?,
                other => rollout(&setting, &mut *berth_baselines::by_name(other)?)?,
            };
            Ok(times.mean_s())
        })?;
        if own.is_empty() {
            own.clone_from(&means);
        }
        writeln!(
            out,
            "| {name} | {:.0} | {} |",
            mean_or_zero(&means),
            cell(own.iter().zip(&means).map(|(own, other)| own / other))
        )?;
    }
    Ok(())
}
