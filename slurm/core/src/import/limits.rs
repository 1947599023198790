//! Imports the limits of associations and QOS.

use berth_types::{GpuBudget, MILLI, ResourceAmounts, UsageLimits};

use super::SiteImporter;
use super::ledger::{ConfigPair, ImportOutcome, PairList, matches_any};
use super::parser::TIME;
use crate::SlurmError;
use crate::partition::is_unlimited;

/// GPU types that can mean only the model of the same name.
const UNAMBIGUOUS_MODELS: &str = "k80|p100|v100|t4|a30|a40|a100|l4|l40s|h100|h200|gh200|b200";
const UNSUPPORTED_LIMITS: &str = "GrpTRESMins GrpTRESRunMins GrpWall MaxTRESMins|MaxTRESMinsPerJob MaxTRESRunMins MaxTRESPerNode MinTRES|MinTRESPerJob LimitFactor
    MaxTRESRunMinsPA|MaxTRESRunMinsPerAccount MaxTRESRunMinsPU|MaxTRESRunMinsPerUser UsageThres|UsageThreshold";

/// The keys that limit TRES, running jobs and submitted jobs.
type LimitKeys = [&'static str; 3];
const TOTAL: LimitKeys = ["GrpTRES", "GrpJobs", "GrpSubmit|GrpSubmitJobs"];
const PER_USER: LimitKeys = [
    "MaxTRESPU|MaxTRESPerUser",
    "MaxJobs|MaxJobsPU|MaxJobsPerUser",
    "MaxSubmitJobs|MaxSubmitPU|MaxSubmitJobsPU|MaxSubmitJobsPerUser",
];
pub(super) const PER_TEAM: LimitKeys = [
    "MaxTRESPA|MaxTRESPerAccount",
    "MaxJobsPA|MaxJobsPerAccount",
    "MaxSubmitPA|MaxSubmitJobsPA|MaxSubmitJobsPerAccount",
];

pub(super) fn deny_all_jobs(amounts: &mut ResourceAmounts) {
    amounts.insert("submitted".to_owned(), 0);
}

/// Merges `others` into `amounts`, keeping the lower limit for each resource.
pub(super) fn tighten(
    amounts: &mut ResourceAmounts,
    others: impl IntoIterator<Item = (String, u64)>,
) {
    for (name, other) in others {
        let amount = amounts.entry(name).or_insert(other);
        *amount = other.min(*amount);
    }
}

/// Parses a list such as `cpu=8,mem=62.50G`. Memory is returned in bytes, and unlimited amounts are skipped.
fn parse_tres(pair: &ConfigPair) -> Result<Vec<(String, u64)>, SlurmError> {
    let parse_item = |word: &String| {
        let (name, text) = word.split_once('=')?;
        let (digits, power) = match "kmgtp".find(text.chars().last()?) {
            Some(index) => (&text[..text.len() - 1], index + 1),
            None => (text, if name == "mem" { 2 } else { 0 }),
        };
        let amount = digits
            .parse::<f64>()
            .ok()
            .filter(|amount| (0.0..1e19).contains(amount))?;
        Some((
            name.to_owned(),
            (amount * (1u64 << (10 * power)) as f64) as u64,
        ))
    };
    let is_finite = |word: &&String| {
        !word
            .split_once('=')
            .is_some_and(|(_, text)| is_unlimited(text))
    };
    let items: Option<_> = pair
        .list_items()
        .iter()
        .filter(is_finite)
        .map(parse_item)
        .collect();
    items.ok_or_else(|| pair.error("expected TRES, such as cpu=8,gres/gpu=2"))
}

/// An account, user or QOS whose line is being imported.
pub(super) struct AccountingEntity {
    /// The name used in reports, such as `team vision`.
    pub(super) name: String,
    pub(super) pairs: PairList,
    pub(super) is_closed: bool,
}

impl AccountingEntity {
    pub(super) fn new(name: String, pairs: PairList) -> Self {
        Self {
            name,
            pairs,
            is_closed: false,
        }
    }
}

impl SiteImporter<'_> {
    pub(super) fn record_unenforceable(
        &self,
        pair: &ConfigPair,
        entity: &mut AccountingEntity,
        reason: &str,
    ) {
        entity.is_closed |= self.ledger.must_close(pair, &entity.name, reason);
    }

    /// Takes a limit, and returns it if Slurm enforces it.
    fn take_limit(
        &self,
        entity: &mut AccountingEntity,
        keys: &str,
    ) -> Option<std::rc::Rc<ConfigPair>> {
        let pair = entity.pairs.take(keys)?;
        let is_neutral = pair.value.is_empty()
            || is_unlimited(&pair.value)
            || pair.has_key("MinTRES|MinTRESPerJob")
                && pair
                    .list_items()
                    .iter()
                    .all(|word| matches_any(word, "cpu=1|node=1"));
        if is_neutral {
            pair.mark(ImportOutcome::NotNeeded, "this value has no effect");
        } else if self.rules.enforces_limits {
            pair.import_value();
            return Some(pair);
        } else {
            pair.mark(
                ImportOutcome::NotNeeded,
                "AccountingStorageEnforce does not enforce limits",
            );
        }
        None
    }

    /// Berth's name and unit for a TRES, or why it has none.
    fn map_tres(&self, tres: &str) -> Result<(String, u32), String> {
        let (name, unit) = match (tres, tres.strip_prefix("gres/gpu:")) {
            ("cpu", _) => ("cpus", MILLI),
            ("gres/gpu", _) => ("gpus", MILLI),
            ("mem", _) => ("memory", 1),
            ("node", _) => ("nodes", 1),
            (_, None) => return Err(format!("Berth does not count {tres}")),
            (_, Some(name)) => {
                let mapping = self
                    .request
                    .gpu_types
                    .iter()
                    .rfind(|(gpu_type, _)| gpu_type.eq_ignore_ascii_case(name));
                let is_model = matches_any(name, UNAMBIGUOUS_MODELS) || name.starts_with("nvidia_");
                return match mapping
                    .map(|(_, model)| model.as_str())
                    .or(is_model.then_some(name))
                {
                    Some(model) => Ok((format!("gpus:{model}"), MILLI)),
                    None => Err(format!(
                        "the model of the GPU type {name} is unknown: add --gpu-type {name}=MODEL, with a model of `berth nodes`"
                    )),
                };
            }
        };
        Ok((name.to_owned(), unit))
    }

    fn take_tres_limit(
        &self,
        entity: &mut AccountingEntity,
        keys: &str,
    ) -> Result<ResourceAmounts, SlurmError> {
        let mut amounts = ResourceAmounts::new();
        if let Some(pair) = self.take_limit(entity, keys) {
            for (name, amount) in parse_tres(&pair)? {
                match self.map_tres(&name) {
                    Ok((name, unit)) => {
                        tighten(&mut amounts, [(name, amount.saturating_mul(unit.into()))])
                    }
                    Err(reason) => self.record_unenforceable(&pair, entity, &reason),
                }
            }
        }
        Ok(amounts)
    }

    pub(super) fn take_amounts(
        &self,
        entity: &mut AccountingEntity,
        [tres, jobs, submitted]: LimitKeys,
    ) -> Result<ResourceAmounts, SlurmError> {
        let mut amounts = self.take_tres_limit(entity, tres)?;
        for (name, keys) in [("jobs", jobs), ("submitted", submitted)] {
            if let Some(pair) = self.take_limit(entity, keys) {
                amounts.insert(
                    name.to_owned(),
                    pair.parse((|text| text.parse().ok(), "a number"))?,
                );
            }
        }
        Ok(amounts)
    }

    /// Consumes all limits. For an account, call `take_budget` first, or its `GrpTRESMins` counts as unsupported.
    pub(super) fn take_limits(
        &self,
        entity: &mut AccountingEntity,
    ) -> Result<UsageLimits, SlurmError> {
        let mut time_limit_ms = 0;
        if let Some(pair) = self.take_limit(entity, "MaxWall|MaxWallDurationPerJob") {
            time_limit_ms = pair.parse(TIME)?;
            if time_limit_ms == 0 {
                self.record_unenforceable(&pair, entity, "it allows no time");
            }
        }
        for keys in UNSUPPORTED_LIMITS.split_whitespace() {
            if let Some(pair) = self.take_limit(entity, keys) {
                let reason = if pair.has_key("GrpTRESMins") {
                    "only teams have budgets"
                } else {
                    "Berth has no such limit"
                };
                self.record_unenforceable(&pair, entity, reason);
            }
        }
        Ok(UsageLimits {
            total: self.take_amounts(entity, TOTAL)?,
            per_user: self.take_amounts(entity, PER_USER)?,
            per_job: self.take_tres_limit(entity, "MaxTRES|MaxTRESPerJob")?,
            time_limit_ms,
        })
    }

    pub(super) fn take_budget(
        &self,
        entity: &mut AccountingEntity,
    ) -> Result<Option<GpuBudget>, SlurmError> {
        let mut budget = None;
        if let Some(pair) = self.take_limit(entity, "GrpTRESMins") {
            pair.mark(
                ImportOutcome::Imported,
                "the budget starts unspent: lower it by what Slurm has counted",
            );
            for (name, minutes) in parse_tres(&pair)? {
                if name == "gres/gpu" {
                    budget = Some(GpuBudget {
                        gpu_ms: minutes.saturating_mul(60_000),
                        period: self.rules.budget_period,
                        is_strict: self.rules.has_strict_budgets,
                    });
                } else {
                    self.record_unenforceable(&pair, entity, "budgets count only gres/gpu");
                }
            }
        }
        Ok(budget)
    }
}
