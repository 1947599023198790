//! Resources of a node that are counted and not enforced: scratch space, network bandwidth, and what its operator declares.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Fault;

/// The name of scratch space, in bytes.
pub const SCRATCH: &str = "scratch";
/// The name of network bandwidth, in Mbit/s.
pub const BANDWIDTH: &str = "bandwidth";
/// Most names in one offer or request.
const MAX_NAMES: usize = 16;
const MAX_NAME_BYTES: usize = 64;
/// Sums over the largest job stay in range.
const MAX_AMOUNT: u64 = 1 << 50;

/// Amounts by name. None is 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Counts(BTreeMap<String, u64>);

/// Nothing of anything.
pub static NO_COUNTS: Counts = Counts(BTreeMap::new());

impl FromIterator<(String, u64)> for Counts {
    fn from_iter<I: IntoIterator<Item = (String, u64)>>(amounts: I) -> Self {
        Self(
            amounts
                .into_iter()
                .filter(|(_, amount)| *amount > 0)
                .collect(),
        )
    }
}

impl Counts {
    /// True if there is nothing.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The amount of one resource.
    pub fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    /// All amounts.
    pub fn as_map(&self) -> &BTreeMap<String, u64> {
        &self.0
    }

    /// Adds `other` so many times.
    pub fn add(&mut self, other: &Self, times: u32) {
        for (name, amount) in other.0.iter().filter(|_| times > 0) {
            let own = self.0.entry(name.clone()).or_default();
            *own = own.saturating_add(amount.saturating_mul(times.into()));
        }
    }

    /// Takes `other` away.
    pub fn remove(&mut self, other: &Self) {
        if !other.is_empty() {
            self.0.retain(|name, own| {
                *own = own.saturating_sub(other.get(name));
                *own > 0
            });
        }
    }

    /// The larger amount of each resource.
    #[must_use]
    pub fn most(&self, other: &Self) -> Self {
        let names = self.0.keys().chain(other.0.keys());
        let most = |name: &String| (name.clone(), self.get(name).max(other.get(name)));
        names.map(most).collect()
    }

    /// How many times this request fits into what is offered and not used; `u64::MAX` if it is for nothing.
    pub fn times_in(&self, offered: &Self, used: &Self) -> u64 {
        let times = |(name, amount): (&String, &u64)| {
            let free = offered.get(name).saturating_sub(used.get(name));
            free.checked_div(*amount)
        };
        self.0.iter().filter_map(times).min().unwrap_or(u64::MAX)
    }

    /// The first resource of this request that some of these offers must have more of, and the most that one has.
    pub fn beyond<'o>(
        &self,
        offers: impl Iterator<Item = &'o Self> + Clone,
    ) -> Option<(&str, u64)> {
        self.0.iter().find_map(|(name, amount)| {
            let most = offers
                .clone()
                .map(|offer| offer.get(name))
                .max()
                .unwrap_or(0);
            (most < *amount).then_some((name.as_str(), most))
        })
    }

    /// Each amount, for people.
    pub fn texts(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(name, amount)| text(name, *amount))
    }

    pub(crate) fn faults(&self, field: &str, faults: &mut Vec<Fault>) {
        if self.0.len() > MAX_NAMES {
            let what = format!("{} resources", self.0.len());
            return faults.push(Fault::new(field, what, format!("at most {MAX_NAMES}")));
        }
        for (name, amount) in &self.0 {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
            if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.chars().all(is_plain) {
                let what = format!("`{}` is no name of a resource", name.escape_debug());
                let hint = format!("up to {MAX_NAME_BYTES} letters, digits, `-`, `_`, `.` and `/`");
                faults.push(Fault::new(field, what, hint));
            } else if *amount > MAX_AMOUNT {
                let hint = format!("at most {}", text(name, MAX_AMOUNT));
                faults.push(Fault::new(field, text(name, *amount), hint));
            }
        }
    }
}

/// An amount for people, such as `100 GiB of scratch` or `2 fpga`.
pub fn text(name: &str, amount: u64) -> String {
    let rounded = |unit: u64| (amount as f64 / unit as f64 * 1e3).round() / 1e3;
    match name {
        SCRATCH => format!("{} GiB of {name}", rounded(1 << 30)),
        BANDWIDTH => format!("{} Gbit/s of {name}", rounded(1_000)),
        _ => format!("{amount} {name}"),
    }
}
