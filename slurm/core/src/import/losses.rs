//! The short list of what is lost. Scripts read it, so its lines keep the form, order and selection of 0.3.0.

use std::collections::BTreeSet;
use std::rc::Rc;

use super::ledger::{Outcome, Pair, Record};
use super::parser::Files;

/// Keys of the cluster that begin so concern Slurm's daemons, and are listed only if they restrict access.
const OF_DAEMONS: &str = "slurm auth cred state control backup cluster proctrack task select scheduler accountingstorage jobacctgather jobcomp gres topology
    switchtype return mailprog log debug message waittime inactive minjobage killwait maxjob maxarray tree tcp";

/// The lines of the files, from before the import takes them apart.
pub(super) struct Lines {
    records: Vec<Record>,
    cluster: Vec<Rc<Pair>>,
    other_files: Vec<Rc<Pair>>,
}

fn begins_with(pair: &Pair, starts: &str) -> bool {
    let key = pair.key.to_lowercase();
    starts
        .split_whitespace()
        .any(|start| key.starts_with(start))
}

fn is_lost(pair: &Pair, is_minor: bool) -> bool {
    pair.outcome()
        > if is_minor {
            Outcome::NoEquivalent
        } else {
            Outcome::Imported
        }
}

fn entry(place: &str, pair: &Pair, rest: &str) -> String {
    format!(
        "{place}: {}={}{rest}",
        pair.key.to_lowercase(),
        pair.shown_value()
    )
}

fn advice(pair: &Pair) -> &'static str {
    if pair.is("Prolog|Epilog") {
        ": see `hooks` of the agent"
    } else if pair.is("HealthCheckProgram") {
        ": agents check their GPUs themselves"
    } else if begins_with(pair, "priority fairshare") {
        ": see `berth queue set --fair-share`, `--weight` and `--quota`"
    } else if begins_with(pair, "preempt") {
        ": queues with a `--quota` take back what others have borrowed"
    } else if begins_with(pair, "suspend resume") {
        ": see `pools` of the masters"
    } else {
        ""
    }
}

impl Lines {
    pub(super) fn of(files: &Files) -> Self {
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

    /// The list, once every pair has its outcome.
    pub(super) fn left(mut self, idle_partitions: &BTreeSet<String>) -> Vec<String> {
        let mut left = Vec::new();
        self.records.sort_by_key(|(head, _)| !head.is("NodeName"));
        for (head, pairs) in self.records {
            let (place, name) = (head.end_of_line(), &head.value);
            let is_idle = head.is("PartitionName") && idle_partitions.contains(name);
            left.extend(is_idle.then(|| format!("{place}: partition {name} takes no jobs")));
            let gres = pairs.0.iter().rfind(|pair| pair.is("Gres"));
            let resources = gres.iter().flat_map(|pair| pair.value.split(','));
            left.extend(
                resources
                    .filter(|item| !item.starts_with("gpu"))
                    .map(|item| {
                        format!("{place}: gres={item}: nodes have GPUs, and no other such resource")
                    }),
            );
            let lost = pairs
                .0
                .iter()
                .filter(|pair| is_lost(pair, is_idle || pair.is("Gres")));
            left.extend(lost.map(|pair| entry(place, pair, &format!(" of {name}"))));
            self.cluster.push(head);
        }
        self.cluster
            .retain(|pair| is_lost(pair, begins_with(pair, OF_DAEMONS)));
        self.cluster
            .sort_by_cached_key(|pair| pair.key.to_lowercase());
        self.other_files.retain(|pair| is_lost(pair, true));
        let rest = self.cluster.iter().chain(&self.other_files);
        left.extend(rest.map(|pair| entry(pair.end_of_line(), pair, advice(pair))));
        left
    }
}
