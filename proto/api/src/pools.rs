//! Pools as the API returns them. Money is in the millionths of [`berth_types::pool`].

use std::collections::BTreeMap;

use berth_types::CalendarPeriod;
use berth_types::pool::{
    InstancePhase, InstanceShape, OfferingId, PoolInstance, PoolPause, PoolSpec, ProviderFailure,
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolView {
    pub name: String,
    pub spec: PoolSpec,
    pub state: PoolState,
    /// Instances of an earlier revision are outdated.
    pub revision: u32,
    pub offerings: Vec<OfferingView>,
    /// By node name.
    pub instances: BTreeMap<String, PoolInstance>,
    pub pause: Option<PoolPause>,
    pub last_error: Option<ProviderFailure>,
    /// The end of the pool's back-off, or 0.
    pub retry_ms: u64,
    /// Launches in a row with a failed boot.
    pub failed_launches: u32,
    /// All nodes that ever failed to boot.
    pub failed_boots: u64,
    pub cost: PoolCost,
    /// Such as a node that is unlike its template.
    pub warnings: Vec<String>,
}

impl PoolView {
    pub fn count_in(&self, phase: InstancePhase) -> usize {
        self.instances
            .values()
            .filter(|instance| instance.phase == phase)
            .count()
    }
}

/// Whether a pool can launch nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolState {
    #[default]
    Active,
    BackingOff,
    Paused,
    AtSpendingLimit,
    /// It has left the configuration, and loses its nodes.
    Removing,
}

impl PoolState {
    /// All states with their names, in declaration order.
    pub const ALL: [(&'static str, Self); 5] = [
        ("active", Self::Active),
        ("backing_off", Self::BackingOff),
        ("paused", Self::Paused),
        ("at_spending_limit", Self::AtSpendingLimit),
        ("removing", Self::Removing),
    ];

    pub fn name(self) -> &'static str {
        let (name, _) = Self::ALL[self as usize];
        name
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferingView {
    pub id: OfferingId,
    /// `None` until the provider has described the instance type.
    pub shape: Option<InstanceShape>,
    /// `None` if unknown.
    pub price_micros: Option<u64>,
    /// The earliest time to retry after a refusal, or 0.
    pub unavailable_until_ms: u64,
}

/// Cost by the configured prices, which may differ from the provider's bill.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolCost {
    /// What the current instances cost per hour.
    pub rate_micros: u64,
    /// The period of the spending limit, or else a month.
    pub period: CalendarPeriod,
    /// In the current period.
    pub spent_micros: u64,
    /// Since the pool was created.
    pub total_micros: u64,
    /// False if the period had instances of unknown price, which the amounts leave out.
    pub is_complete: bool,
}
