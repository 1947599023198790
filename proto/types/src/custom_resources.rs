//! Node resources that are counted but not enforced: scratch space, network bandwidth, and those that the operator
//! declares.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ValidationError;
use crate::validation::ErrorList;

/// The name of scratch space, in bytes.
pub const SCRATCH: &str = "scratch";
/// The name of network bandwidth, in Mbit/s.
pub const BANDWIDTH: &str = "bandwidth";
/// Maximum number of resources in one node spec or request.
const MAX_NAMES: usize = 16;
const MAX_NAME_BYTES: usize = 64;
/// Keeps sums over the largest job from overflowing.
const MAX_AMOUNT: u64 = 1 << 50;

/// Amounts by resource name. Zero amounts are not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ResourceCounts(BTreeMap<String, u64>);

/// Empty counts, for callers that need a reference.
pub static NO_COUNTS: ResourceCounts = ResourceCounts(BTreeMap::new());

impl FromIterator<(String, u64)> for ResourceCounts {
    fn from_iter<I: IntoIterator<Item = (String, u64)>>(amounts: I) -> Self {
        let nonzero = amounts.into_iter().filter(|(_, amount)| *amount > 0);
        Self(nonzero.collect())
    }
}

impl ResourceCounts {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The amount of a resource; 0 if it is absent.
    pub fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    pub fn as_map(&self) -> &BTreeMap<String, u64> {
        &self.0
    }

    /// Adds `other` multiplied by `times`.
    pub fn add(&mut self, other: &Self, times: u32) {
        // Going on would store zero amounts.
        if times == 0 {
            return;
        }
        for (name, amount) in &other.0 {
            let total = self.0.entry(name.clone()).or_default();
            *total = total.saturating_add(amount.saturating_mul(times.into()));
        }
    }

    /// Subtracts `other`, saturating at 0.
    pub fn remove(&mut self, other: &Self) {
        if !other.is_empty() {
            self.0.retain(|name, amount| {
                *amount = amount.saturating_sub(other.get(name));
                *amount > 0
            });
        }
    }

    /// The larger amount of each resource.
    #[must_use]
    pub fn elementwise_max(&self, other: &Self) -> Self {
        let names = self.0.keys().chain(other.0.keys());
        let larger = |name: &String| (name.clone(), self.get(name).max(other.get(name)));
        names.map(larger).collect()
    }

    /// How many times this request fits into `offered` minus `used`; `u64::MAX` for an empty request.
    pub fn fit_count(&self, offered: &Self, used: &Self) -> u64 {
        let times = |(name, amount): (&String, &u64)| {
            let free = offered.get(name).saturating_sub(used.get(name));
            free.checked_div(*amount)
        };
        self.0.iter().filter_map(times).min().unwrap_or(u64::MAX)
    }

    /// The first requested resource that no node offers enough of, with the largest amount offered.
    pub fn first_unsatisfiable<'o>(
        &self,
        offers: impl Iterator<Item = &'o Self> + Clone,
    ) -> Option<(&str, u64)> {
        self.0.iter().find_map(|(name, amount)| {
            let offered = offers.clone().map(|offer| offer.get(name));
            let largest = offered.max().unwrap_or(0);
            (largest < *amount).then_some((name.as_str(), largest))
        })
    }

    /// A human-readable text for each amount.
    pub fn descriptions(&self) -> impl Iterator<Item = String> {
        self.0
            .iter()
            .map(|(name, amount)| format_amount(name, *amount))
    }

    pub(crate) fn collect_errors(&self, field: &str, errors: &mut Vec<ValidationError>) {
        if self.0.len() > MAX_NAMES {
            let problem = format!("{} resources", self.0.len());
            let hint = format!("at most {MAX_NAMES}");
            errors.reject(field, problem, hint);
            return;
        }
        for (name, amount) in &self.0 {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
            if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.chars().all(is_allowed) {
                let problem = format!("`{}` is no name of a resource", name.escape_debug());
                let hint = format!("up to {MAX_NAME_BYTES} letters, digits, `-`, `_`, `.` and `/`");
                errors.reject(field, problem, hint);
            } else if *amount > MAX_AMOUNT {
                let problem = format_amount(name, *amount);
                let hint = format!("at most {}", format_amount(name, MAX_AMOUNT));
                errors.reject(field, problem, hint);
            }
        }
    }
}

/// Formats an amount, such as `100 GiB of scratch` or `2 fpga`.
pub fn format_amount(name: &str, amount: u64) -> String {
    // Converts to multiples of `unit`, rounded to three decimal places.
    let rounded = |unit: u64| (amount as f64 / unit as f64 * 1e3).round() / 1e3;
    match name {
        SCRATCH => format!("{} GiB of {name}", rounded(1 << 30)),
        BANDWIDTH => format!("{} Gbit/s of {name}", rounded(1_000)),
        _ => format!("{amount} {name}"),
    }
}
