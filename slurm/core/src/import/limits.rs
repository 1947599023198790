//! The limits of associations and QOS.

use berth_types::{Amounts, Budget, MILLI, UsageLimits};

use super::Importer;
use super::ledger::{Outcome, Pair, Pairs, is_any};
use super::parser::TIME;
use crate::Refusal;
use crate::partition::is_unlimited;

/// GPU types that can mean only the model of the same name.
const PLAIN_MODELS: &str = "k80|p100|v100|t4|a30|a40|a100|l4|l40s|h100|h200|gh200|b200";
/// Limits that Berth does not have.
const UNSUPPORTED: &str = "GrpTRESMins GrpTRESRunMins GrpWall MaxTRESMins|MaxTRESMinsPerJob MaxTRESRunMins MaxTRESPerNode MinTRES|MinTRESPerJob LimitFactor
    MaxTRESRunMinsPA|MaxTRESRunMinsPerAccount MaxTRESRunMinsPU|MaxTRESRunMinsPerUser UsageThres|UsageThreshold";

/// The keys that limit TRES, running jobs and submitted jobs.
type Keys = [&'static str; 3];
const TOTAL: Keys = ["GrpTRES", "GrpJobs", "GrpSubmit|GrpSubmitJobs"];
const PER_USER: Keys = [
    "MaxTRESPU|MaxTRESPerUser",
    "MaxJobs|MaxJobsPU|MaxJobsPerUser",
    "MaxSubmitJobs|MaxSubmitPU|MaxSubmitJobsPU|MaxSubmitJobsPerUser",
];
pub(super) const PER_TEAM: Keys = [
    "MaxTRESPA|MaxTRESPerAccount",
    "MaxJobsPA|MaxJobsPerAccount",
    "MaxSubmitPA|MaxSubmitJobsPA|MaxSubmitJobsPerAccount",
];

/// Refuses all jobs.
pub(super) fn close(amounts: &mut Amounts) {
    amounts.insert("submitted".to_owned(), 0);
}

/// Makes both limits hold.
pub(super) fn tighten(amounts: &mut Amounts, others: impl IntoIterator<Item = (String, u64)>) {
    for (name, other) in others {
        let amount = amounts.entry(name).or_insert(other);
        *amount = other.min(*amount);
    }
}

/// The finite amounts of `cpu=8,mem=62.50G`, with memory in bytes.
fn tres(pair: &Pair) -> Result<Vec<(String, u64)>, Refusal> {
    let item = |word: &String| {
        let (name, text) = word.split_once('=')?;
        let (digits, power) = match "kmgtp".find(text.chars().last()?) {
            Some(at) => (&text[..text.len() - 1], at + 1),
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
    let items: Option<_> = pair.words().iter().filter(is_finite).map(item).collect();
    items.ok_or_else(|| pair.error("expected TRES, such as cpu=8,gres/gpu=2"))
}

/// The line of an account, a user or a QOS while it is read.
pub(super) struct Subject {
    /// Such as `team vision`.
    pub(super) name: String,
    pub(super) pairs: Pairs,
    pub(super) is_closed: bool,
}

impl Subject {
    pub(super) fn new(name: String, pairs: Pairs) -> Self {
        Self {
            name,
            pairs,
            is_closed: false,
        }
    }
}

impl Importer<'_> {
    pub(super) fn lose(&self, pair: &Pair, subject: &mut Subject, why: &str) {
        subject.is_closed |= self.ledger.closes(pair, &subject.name, why);
    }

    /// Takes a limit, and returns it if Slurm enforces it.
    fn limit(&self, subject: &mut Subject, keys: &str) -> Option<std::rc::Rc<Pair>> {
        let pair = subject.pairs.take(keys)?;
        let is_neutral = pair.value.is_empty()
            || is_unlimited(&pair.value)
            || pair.is("MinTRES|MinTRESPerJob")
                && pair.words().iter().all(|word| is_any(word, "cpu=1|node=1"));
        if is_neutral {
            pair.mark(Outcome::NotNeeded, "this value has no effect");
        } else if self.rules.enforces_limits {
            pair.import();
            return Some(pair);
        } else {
            pair.mark(
                Outcome::NotNeeded,
                "AccountingStorageEnforce does not enforce limits",
            );
        }
        None
    }

    /// Berth's name and unit for a TRES, or why it has none.
    fn resource(&self, tres: &str) -> Result<(String, u32), String> {
        let (name, unit) = match (tres, tres.strip_prefix("gres/gpu:")) {
            ("cpu", _) => ("cpus", MILLI),
            ("gres/gpu", _) => ("gpus", MILLI),
            ("mem", _) => ("memory", 1),
            ("node", _) => ("nodes", 1),
            (_, None) => return Err(format!("Berth does not count {tres}")),
            (_, Some(name)) => {
                let given = self
                    .request
                    .gpu_types
                    .iter()
                    .rfind(|(given, _)| given.eq_ignore_ascii_case(name));
                let is_model = is_any(name, PLAIN_MODELS) || name.starts_with("nvidia_");
                return match given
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

    fn resources(&self, subject: &mut Subject, keys: &str) -> Result<Amounts, Refusal> {
        let mut amounts = Amounts::new();
        if let Some(pair) = self.limit(subject, keys) {
            for (name, amount) in tres(&pair)? {
                match self.resource(&name) {
                    Ok((name, unit)) => {
                        tighten(&mut amounts, [(name, amount.saturating_mul(unit.into()))])
                    }
                    Err(why) => self.lose(&pair, subject, &why),
                }
            }
        }
        Ok(amounts)
    }

    pub(super) fn amounts(
        &self,
        subject: &mut Subject,
        [tres, jobs, submitted]: Keys,
    ) -> Result<Amounts, Refusal> {
        let mut amounts = self.resources(subject, tres)?;
        for (name, keys) in [("jobs", jobs), ("submitted", submitted)] {
            if let Some(pair) = self.limit(subject, keys) {
                amounts.insert(
                    name.to_owned(),
                    pair.parse((|text| text.parse().ok(), "a number"))?,
                );
            }
        }
        Ok(amounts)
    }

    /// An account's budget has to be taken first.
    pub(super) fn limits(&self, subject: &mut Subject) -> Result<UsageLimits, Refusal> {
        let mut time_limit_ms = 0;
        if let Some(pair) = self.limit(subject, "MaxWall|MaxWallDurationPerJob") {
            time_limit_ms = pair.parse(TIME)?;
            if time_limit_ms == 0 {
                self.lose(&pair, subject, "it allows no time");
            }
        }
        for keys in UNSUPPORTED.split_whitespace() {
            if let Some(pair) = self.limit(subject, keys) {
                let why = if pair.is("GrpTRESMins") {
                    "only teams have budgets"
                } else {
                    "Berth has no such limit"
                };
                self.lose(&pair, subject, why);
            }
        }
        Ok(UsageLimits {
            total: self.amounts(subject, TOTAL)?,
            per_user: self.amounts(subject, PER_USER)?,
            per_job: self.resources(subject, "MaxTRES|MaxTRESPerJob")?,
            time_limit_ms,
        })
    }

    pub(super) fn budget(&self, subject: &mut Subject) -> Result<Option<Budget>, Refusal> {
        let mut budget = None;
        if let Some(pair) = self.limit(subject, "GrpTRESMins") {
            pair.mark(
                Outcome::Imported,
                "the budget starts unspent: lower it by what Slurm has counted",
            );
            for (name, minutes) in tres(&pair)? {
                if name == "gres/gpu" {
                    budget = Some(Budget {
                        gpu_ms: minutes.saturating_mul(60_000),
                        period: self.rules.budget_period,
                        is_strict: self.rules.has_strict_budgets,
                    });
                } else {
                    self.lose(&pair, subject, "budgets count only gres/gpu");
                }
            }
        }
        Ok(budget)
    }
}
