//! The summary of the settings that an import loses. Scripts parse it, so its lines keep the form, order and selection
//! of 0.3.0.

use std::collections::BTreeSet;
use std::rc::Rc;

use super::ledger::{ConfigPair, ConfigRecord, ImportOutcome};
use super::parser::ParsedFiles;

/// Cluster keys with these prefixes concern Slurm's daemons, and are listed only if they restrict access.
const DAEMON_KEY_PREFIXES: &str = "slurm auth cred state control backup cluster proctrack task select scheduler accountingstorage jobacctgather jobcomp gres topology
    switchtype return mailprog log debug message waittime inactive minjobage killwait maxjob maxarray tree tcp";

/// A copy of the parsed lines, taken before the import consumes them.
pub(super) struct LossReport {
    records: Vec<ConfigRecord>,
    cluster: Vec<Rc<ConfigPair>>,
    other_files: Vec<Rc<ConfigPair>>,
}

fn has_key_prefix(pair: &ConfigPair, prefixes: &str) -> bool {
    let key = pair.key.to_lowercase();
    prefixes
        .split_whitespace()
        .any(|prefix| key.starts_with(prefix))
}

fn is_lost(pair: &ConfigPair, is_minor: bool) -> bool {
    pair.outcome()
        > if is_minor {
            ImportOutcome::NoEquivalent
        } else {
            ImportOutcome::Imported
        }
}

fn format_entry(location: &str, pair: &ConfigPair, suffix: &str) -> String {
    format!(
        "{location}: {}={}{suffix}",
        pair.key.to_lowercase(),
        pair.redacted_value()
    )
}

fn advice(pair: &ConfigPair) -> &'static str {
    if pair.has_key("Prolog|Epilog") {
        ": see `hooks` of the agent"
    } else if pair.has_key("HealthCheckProgram") {
        ": agents check their GPUs themselves"
    } else if has_key_prefix(pair, "priority fairshare") {
        ": see `berth queue set --fair-share`, `--weight` and `--quota`"
    } else if has_key_prefix(pair, "preempt") {
        ": queues with a `--quota` take back what others have borrowed"
    } else if has_key_prefix(pair, "suspend resume") {
        ": see `pools` of the masters"
    } else {
        ""
    }
}

impl LossReport {
    pub(super) fn new(files: &ParsedFiles) -> Self {
        let others = files
            .topology
            .iter()
            .chain(&files.gres)
            .chain(&files.cgroup);
        Self {
            records: files.records.clone(),
            cluster: files.cluster.0.clone(),
            other_files: others.flat_map(|pairs| pairs.0.clone()).collect(),
        }
    }

    /// Renders the report. Call this once every pair has its outcome.
    pub(super) fn render(mut self, idle_partitions: &BTreeSet<String>) -> Vec<String> {
        let mut lines = Vec::new();
        self.records
            .sort_by_key(|(head, _)| !head.has_key("NodeName"));
        for (head, pairs) in self.records {
            let location = head.end_of_line();
            let name = &head.value;
            let is_idle = head.has_key("PartitionName") && idle_partitions.contains(name);
            lines.extend(is_idle.then(|| format!("{location}: partition {name} takes no jobs")));
            let gres = pairs.0.iter().rfind(|pair| pair.has_key("Gres"));
            let resources = gres.iter().flat_map(|pair| pair.value.split(','));
            lines.extend(
                resources
                    .filter(|item| !item.starts_with("gpu"))
                    .map(|item| {
                        format!(
                            "{location}: gres={item}: nodes have GPUs, and no other such resource"
                        )
                    }),
            );
            let lost = pairs
                .0
                .iter()
                .filter(|pair| is_lost(pair, is_idle || pair.has_key("Gres")));
            lines.extend(lost.map(|pair| format_entry(location, pair, &format!(" of {name}"))));
            self.cluster.push(head);
        }
        self.cluster
            .retain(|pair| is_lost(pair, has_key_prefix(pair, DAEMON_KEY_PREFIXES)));
        self.cluster
            .sort_by_cached_key(|pair| pair.key.to_lowercase());
        self.other_files.retain(|pair| is_lost(pair, true));
        let rest = self.cluster.iter().chain(&self.other_files);
        lines.extend(rest.map(|pair| format_entry(pair.end_of_line(), pair, advice(pair))));
        lines
    }
}
