//! What a simulated pool can rent, and when its provider has capacity.

use std::sync::Arc;

use berth_types::pool::{CapacityType, CloudFacts, OfferingId, to_micros};

#[derive(Clone, Debug, PartialEq)]
pub struct SimOffering {
    pub id: OfferingId,
    pub price_per_hour: f64,
    /// `None` if there is always capacity.
    pub availability: Option<AvailabilitySeries>,
}

/// Starts at time 0, and repeats. A step has capacity for any number of nodes, or for none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AvailabilitySeries {
    /// More than 0.
    pub step_ms: u64,
    pub has_capacity: Arc<[bool]>,
}

impl SimOffering {
    pub fn on_demand(zone: &str, price_per_hour: f64) -> Self {
        Self {
            id: OfferingId {
                zone: zone.to_owned(),
                ..OfferingId::default()
            },
            price_per_hour,
            availability: None,
        }
    }

    pub fn spot(zone: &str, price_per_hour: f64, availability: Option<AvailabilitySeries>) -> Self {
        let mut offering = Self::on_demand(zone, price_per_hour);
        offering.id.capacity_type = CapacityType::Spot;
        offering.availability = availability;
        offering
    }

    pub(super) fn cloud_facts(&self) -> CloudFacts {
        CloudFacts {
            offering: self.id.clone(),
            price_micros: Some(to_micros(self.price_per_hour)),
        }
    }

    /// The first time without capacity, from `now_ms` on.
    pub(super) fn next_shortage_ms(&self, now_ms: u64) -> Option<u64> {
        let series = self.availability.as_ref()?;
        let first = now_ms / series.step_ms;
        let steps = series.has_capacity.len() as u64;
        let step =
            (first..first + steps).find(|step| !series.has_capacity[(step % steps) as usize])?;
        Some(now_ms.max(step.saturating_mul(series.step_ms)))
    }
}
