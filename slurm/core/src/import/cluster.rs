//! The keys of `slurm.conf` that decide what accounts, QOS and partitions mean.

use berth_types::Period;

use super::Importer;
use super::ledger::{Outcome, Pair, Pairs, is_any};
use super::parser::{Files, NUMBER, TIME};
use crate::Refusal;

pub(super) const ALL_PARTITIONS: &str = "all partitions";
pub(super) const NEEDS_ACCOUNTS: &str =
    "the members of accounts are unknown: add --accounts with the file of `sacctmgr dump`";
pub(super) const NEEDS_QOS: &str =
    "the limits of a QOS are unknown: add --qos with the whole output of `sacctmgr -P show qos`";

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Preemption {
    #[default]
    Off,
    ByPartition,
    ByQos,
}

#[derive(Default)]
pub(super) struct Rules {
    pub(super) closes_all: bool,
    pub(super) enforces_members: bool,
    pub(super) enforces_limits: bool,
    pub(super) enforces_qos: bool,
    pub(super) has_strict_budgets: bool,
    pub(super) budget_period: Period,
    pub(super) fair_share: Option<bool>,
    pub(super) counts_qos_priority: bool,
    pub(super) preemption: Preemption,
    /// For partitions and QOS without a `PreemptMode`.
    pub(super) is_preemptible: bool,
    pub(super) min_run_ms: u64,
}

impl Rules {
    /// Takes the `PreemptMode` of a partition or a QOS, and tells whether its jobs can be preempted.
    pub(super) fn preemptible(
        &self,
        pairs: &mut Pairs,
        by: Preemption,
    ) -> Result<Option<bool>, Refusal> {
        let applies = self.preemption == by && by != Preemption::Off;
        let inherited = applies.then_some(self.is_preemptible);
        let Some(pair) = pairs.take("PreemptMode") else {
            return Ok(inherited);
        };
        let words = pair.words();
        if !words.iter().all(|word| {
            is_any(
                word,
                "off|cluster|cancel|requeue|suspend|on|checkpoint|gang|within|priority",
            )
        }) {
            return Err(pair.error("expected OFF, CANCEL, REQUEUE or SUSPEND"));
        }
        let has = |modes: &str| words.iter().any(|word| is_any(word, modes));
        match (applies, is_any(&pair.value, "off|cluster|requeue")) {
            (false, _) => pair.mark(Outcome::NotNeeded, "it has no effect with this PreemptType"),
            (true, true) => pair.mark(Outcome::Imported, ""),
            (true, false) => pair.mark(Outcome::Imported, "preempted jobs are requeued"),
        }
        Ok(inherited.map(|inherited| {
            has("cancel|requeue|suspend|on|checkpoint") || inherited && has("cluster|within")
        }))
    }

    fn read_priorities(&mut self, pairs: &mut Pairs) -> Result<(), Refusal> {
        let is_basic = pairs
            .take("PriorityType")
            .is_some_and(|pair| pair.import().ends_with("basic"));
        let fair_share = pairs.import("PriorityWeightFairshare", NUMBER)?;
        self.fair_share = if is_basic {
            Some(false)
        } else {
            fair_share.map(|weight| weight > 0)
        };
        if let Some(pair) = pairs.take("PriorityWeightQOS") {
            let weight = pair.parse(NUMBER)?;
            let (outcome, note) = if is_basic || weight == 0 {
                (Outcome::NotNeeded, "this value has no effect")
            } else if weight < fair_share.unwrap_or(0) {
                (
                    Outcome::NoEquivalent,
                    "QOS priorities are left out, since they would outweigh fair share",
                )
            } else if self.preemption == Preemption::ByPartition {
                (
                    Outcome::NoEquivalent,
                    "QOS priorities are left out, since they would preempt jobs of the same tier",
                )
            } else {
                (
                    Outcome::Imported,
                    "a higher QOS priority always goes before fair share",
                )
            };
            pair.mark(outcome, note);
            self.counts_qos_priority = outcome == Outcome::Imported;
        }
        let period = |text: &str| {
            let names = [
                "none|now",
                "daily",
                "weekly",
                "monthly",
                "quarterly",
                "yearly",
            ];
            Some(Period::ALL[names.iter().position(|names| is_any(text, names))?].1)
        };
        let expected = "NONE, DAILY, WEEKLY, MONTHLY, QUARTERLY or YEARLY";
        self.budget_period = pairs
            .import("PriorityUsageResetPeriod", (period, expected))?
            .unwrap_or_default();
        Ok(())
    }
}

impl Importer<'_> {
    pub(super) fn read_rules(&mut self, files: &mut Files) -> Result<(), Refusal> {
        if let Some(pair) = files.cluster.take("AccountingStorageEnforce") {
            self.read_enforcement(&pair, files);
        }
        let has_qos = files.has("QOS");
        let (rules, pairs) = (&mut self.rules, &mut files.cluster);
        if let Some(pair) = pairs.take("PreemptType") {
            match pair.import().to_lowercase().trim_start_matches("preempt/") {
                "none" => {}
                "partition_prio" => rules.preemption = Preemption::ByPartition,
                "qos" if has_qos => rules.preemption = Preemption::ByQos,
                _ => {
                    let why = "it is unknown which jobs can be preempted: for preempt/qos, add --qos with the output of `sacctmgr -P show qos`";
                    rules.closes_all |= self.ledger.closes(&pair, ALL_PARTITIONS, why);
                }
            }
        }
        rules.is_preemptible = rules.preemptible(pairs, rules.preemption)? == Some(true);
        rules.min_run_ms = pairs.import("PreemptExemptTime", TIME)?.unwrap_or(0);
        rules.read_priorities(pairs)
    }

    fn read_enforcement(&mut self, pair: &Pair, files: &Files) {
        let (rules, ledger) = (&mut self.rules, &self.ledger);
        pair.import();
        for word in pair
            .words()
            .iter()
            .filter(|word| !is_any(word, "0|none|nojobs|nosteps"))
        {
            rules.enforces_members = true;
            rules.enforces_limits |= is_any(word, "2|limits|safe|all");
            rules.enforces_qos |= is_any(word, "qos|all");
            rules.has_strict_budgets |= is_any(word, "safe|all");
            if is_any(word, "wckeys|all") {
                rules.closes_all |=
                    ledger.word_closes(pair, "wckeys", ALL_PARTITIONS, "jobs can name any WCKey");
            } else if !is_any(word, "1|associations|2|limits|safe|qos") {
                let why =
                    format!("`{word}` is none of associations, limits, qos, safe, wckeys and all");
                rules.closes_all |= ledger.word_closes(pair, word, ALL_PARTITIONS, &why);
            }
        }
        let missing = [
            (rules.enforces_members && !files.has("Cluster")).then_some(NEEDS_ACCOUNTS),
            (rules.enforces_limits && !files.has("QOS")).then_some(NEEDS_QOS),
        ];
        let why = Vec::from_iter(missing.into_iter().flatten()).join("; ");
        rules.closes_all |= !why.is_empty() && ledger.closes(pair, ALL_PARTITIONS, &why);
    }
}
