//! Limits and budgets of teams, QOS and queues.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::units::counted;
use crate::{Fault, MILLI, Period, gpu_model};

/// Most resources in one [`Amounts`].
const MAX_RESOURCES: usize = 64;

/// By the [name](Resource::parse) of a resource. What is absent has no limit, or no quota.
pub type Amounts = BTreeMap<String, u64>;

/// What can be limited, like Slurm's TRES.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource<'a> {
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

impl<'a> Resource<'a> {
    /// All names, for hints.
    pub const NAMES: &'static str = "gpus, gpus:MODEL, cpus, memory, nodes, jobs, submitted";

    /// From its name.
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

    /// The entries of `amounts`.
    pub fn each(amounts: &'a Amounts) -> impl Iterator<Item = (Self, u64)> {
        (amounts.iter()).filter_map(|(name, amount)| Some((Self::parse(name)?, *amount)))
    }

    /// Such as `4 h100 GPUs`.
    pub fn text(self, amount: u64) -> String {
        let whole = amount as f64 / f64::from(MILLI);
        match self {
            Self::Gpus => counted(whole, "GPU"),
            Self::Model(model) => counted(whole, &format!("{model} GPU")),
            Self::Cpus => counted(whole, "CPU"),
            Self::Memory => format!("{} MiB of memory", amount >> 20),
            Self::Nodes => counted(amount, "node"),
            Self::Jobs => counted(amount, "running job"),
            Self::Submitted => counted(amount, "unfinished job"),
        }
    }
}

/// True if the model in a limit means the one that a node reports. Variants such as `h100-sxm` and `h100-pcie` stay apart.
pub fn names_model(name: &str, model: &str) -> bool {
    let is_generic =
        || gpu_model::is_long(name) || gpu_model::short(name).eq_ignore_ascii_case(name);
    name.eq_ignore_ascii_case(model)
        || gpu_model::names_instance(name, model)
        || is_generic() && gpu_model::is_same(name, model)
}

/// What the jobs of a team or a QOS may hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageLimits {
    /// All jobs together.
    pub total: Amounts,
    /// The jobs of each user.
    pub per_user: Amounts,
    /// Each job.
    pub per_job: Amounts,
    /// The longest time limit, which jobs without one get; 0 if there is none.
    pub time_limit_ms: u64,
}

/// GPU time that a team may use in a period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Budget {
    /// GPUs times milliseconds.
    pub gpu_ms: u64,
    /// After which it is renewed.
    pub period: Period,
    /// A job starts only if the rest covers its time limit, and those of the running jobs.
    pub is_strict: bool,
}

impl UsageLimits {
    pub(crate) fn faults(&self, at: &str, faults: &mut Vec<Fault>) {
        amount_faults(&format!("{at}.limit"), &self.total, |_| true, faults);
        amount_faults(
            &format!("{at}.user_limit"),
            &self.per_user,
            |_| true,
            faults,
        );
        job_limit_faults(&format!("{at}.job_limit"), &self.per_job, faults);
    }
}

pub(crate) fn job_limit_faults(field: &str, amounts: &Amounts, faults: &mut Vec<Fault>) {
    let applies =
        |resource: Resource<'_>| !matches!(resource, Resource::Jobs | Resource::Submitted);
    amount_faults(field, amounts, applies, faults);
}

pub(crate) fn amount_faults(
    field: &str,
    amounts: &Amounts,
    applies: fn(Resource<'_>) -> bool,
    faults: &mut Vec<Fault>,
) {
    if amounts.len() > MAX_RESOURCES {
        let what = format!("{} resources", amounts.len());
        return faults.push(Fault::new(field, what, format!("at most {MAX_RESOURCES}")));
    }
    let is_valid = |name: &&str| Resource::parse(name).is_some_and(applies);
    for name in amounts.keys() {
        crate::job::name_faults(field, name, faults);
        if !is_valid(&name.as_str()) {
            let valid = Vec::from_iter(Resource::NAMES.split(", ").filter(is_valid));
            let what = format!(
                "`{:.64}` cannot be set here",
                name.escape_debug().to_string()
            );
            faults.push(Fault::new(field, what, format!("use {}", valid.join(", "))));
        }
    }
}
