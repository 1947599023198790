//! Limits and budgets of teams, QOS and queues.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::job::validate_name;
use crate::units::pluralise;
use crate::validation::ErrorList;
use crate::{CalendarPeriod, MILLI, ValidationError, gpu_model};

/// Maximum number of entries in one [`ResourceAmounts`].
const MAX_RESOURCES: usize = 64;

/// Amounts by resource [name](TrackedResource::parse). An absent resource has no limit, or no quota.
pub type ResourceAmounts = BTreeMap<String, u64>;

/// A resource that can be limited, like a TRES in Slurm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrackedResource<'a> {
    /// `gpus`, in thousandths.
    Gpus,
    /// `gpus:MODEL`, in thousandths.
    Model(&'a str),
    /// `cpus`, in thousandths.
    Cpus,
    /// `memory`, in bytes.
    Memory,
    /// `nodes`. Each worker counts as one, and a script has a worker on each of its nodes.
    Nodes,
    /// `jobs` that run.
    Jobs,
    /// `submitted`: unfinished jobs, with all elements of arrays.
    Submitted,
}

impl<'a> TrackedResource<'a> {
    /// All names, for hints.
    pub const NAMES: &'static str = "gpus, gpus:MODEL, cpus, memory, nodes, jobs, submitted";

    pub fn parse(name: &'a str) -> Option<Self> {
        Some(match name {
            "gpus" => Self::Gpus,
            "cpus" => Self::Cpus,
            "memory" => Self::Memory,
            "nodes" => Self::Nodes,
            "jobs" => Self::Jobs,
            "submitted" => Self::Submitted,
            _ => Self::Model(name.strip_prefix("gpus:").filter(|rest| !rest.is_empty())?),
        })
    }

    /// Parses the entries of `amounts`, skipping unknown names.
    pub fn entries(amounts: &'a ResourceAmounts) -> impl Iterator<Item = (Self, u64)> {
        amounts
            .iter()
            .filter_map(|(name, amount)| Some((Self::parse(name)?, *amount)))
    }

    /// Formats an amount, such as `4 h100 GPUs`.
    pub fn format_amount(self, amount: u64) -> String {
        let units = amount as f64 / f64::from(MILLI);
        match self {
            Self::Gpus => pluralise(units, "GPU"),
            Self::Model(model) => pluralise(units, &format!("{model} GPU")),
            Self::Cpus => pluralise(units, "CPU"),
            Self::Memory => format!("{} MiB of memory", amount >> 20),
            Self::Nodes => pluralise(amount, "node"),
            Self::Jobs => pluralise(amount, "running job"),
            Self::Submitted => pluralise(amount, "unfinished job"),
        }
    }
}

/// True if `name`, from a limit, refers to the `model` that a node reports.
pub fn matches_model(name: &str, model: &str) -> bool {
    // Only driver names and short names match loosely, so that a site's `h100-sxm` and `h100-pcie` stay apart.
    let is_generic =
        || gpu_model::has_brand(name) || gpu_model::short_name(name).eq_ignore_ascii_case(name);
    name.eq_ignore_ascii_case(model)
        || gpu_model::matches_mig_model(name, model)
        || (is_generic() && gpu_model::is_same(name, model))
}

/// Limits on the resources allocated to the jobs of a team or QOS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageLimits {
    /// The limit for all jobs together.
    pub total: ResourceAmounts,
    pub per_user: ResourceAmounts,
    pub per_job: ResourceAmounts,
    /// The maximum time limit, which is also the default; 0 means unlimited.
    pub time_limit_ms: u64,
}

/// GPU time that a team may use in a period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuBudget {
    /// GPUs times milliseconds.
    pub gpu_ms: u64,
    /// The budget resets at the start of each period.
    pub period: CalendarPeriod,
    /// A job starts only if the remaining budget covers its time limit, and those of the running jobs.
    pub is_strict: bool,
}

impl UsageLimits {
    pub(crate) fn collect_errors(&self, path: &str, errors: &mut Vec<ValidationError>) {
        validate_limit(&format!("{path}.limit"), &self.total, errors);
        validate_limit(&format!("{path}.user_limit"), &self.per_user, errors);
        validate_job_limit(&format!("{path}.job_limit"), &self.per_job, errors);
    }
}

/// Validates a limit that may name any resource.
pub(crate) fn validate_limit(
    field: &str,
    amounts: &ResourceAmounts,
    errors: &mut Vec<ValidationError>,
) {
    validate_amounts(field, amounts, |_| true, errors);
}

/// Validates a limit on a single job, which cannot name a number of jobs.
pub(crate) fn validate_job_limit(
    field: &str,
    amounts: &ResourceAmounts,
    errors: &mut Vec<ValidationError>,
) {
    let applies = |resource: TrackedResource<'_>| {
        !matches!(resource, TrackedResource::Jobs | TrackedResource::Submitted)
    };
    validate_amounts(field, amounts, applies, errors);
}

/// Checks that `amounts` names only resources for which `applies` holds.
pub(crate) fn validate_amounts(
    field: &str,
    amounts: &ResourceAmounts,
    applies: fn(TrackedResource<'_>) -> bool,
    errors: &mut Vec<ValidationError>,
) {
    if amounts.len() > MAX_RESOURCES {
        let problem = format!("{} resources", amounts.len());
        errors.reject(field, problem, format!("at most {MAX_RESOURCES}"));
        return;
    }
    let is_valid = |name: &str| TrackedResource::parse(name).is_some_and(applies);
    for name in amounts.keys() {
        validate_name(field, name, errors);
        if !is_valid(name) {
            let known = TrackedResource::NAMES.split(", ");
            let valid: Vec<_> = known.filter(|name| is_valid(name)).collect();
            let escaped = name.escape_debug().to_string();
            let problem = format!("`{escaped:.64}` cannot be set here");
            errors.reject(field, problem, format!("use {}", valid.join(", ")));
        }
    }
}
