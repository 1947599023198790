//! A service's requests, latency misses and ready replicas per minute. Persisted as one learned-state entry per hour.

use std::collections::BTreeMap;

use berth_api::views::ServiceMinute;
use berth_codec::RecordLayout;
use berth_state::State;
use berth_types::ServiceName;

const KEY_PREFIX: &str = "minutes";
const RETENTION_HOURS: u64 = 48;

/// The requests of one autoscaler tick, and how many of them missed the latency target.
#[derive(Clone, Copy, Default)]
pub(super) struct TickCounts {
    pub(super) requests: u64,
    pub(super) missed: u64,
}

/// Minutes count from the Unix epoch.
pub(super) struct MinuteStats {
    by_minute: BTreeMap<u64, ServiceMinute>,
    /// Forecast request counts of future minutes.
    forecasts: BTreeMap<u64, u64>,
}

impl MinuteStats {
    pub(super) fn restore(state: &State, name: &ServiceName) -> Self {
        let prefix = format!("{KEY_PREFIX}/{name}");
        let hours = state
            .learned_state
            .entries_for(&prefix)
            .filter_map(|(_, bytes)| {
                berth_codec::from_slice::<Vec<ServiceMinute>>(RecordLayout::Growing, bytes).ok()
            });
        Self {
            by_minute: hours.flatten().map(|stats| (stats.minute, stats)).collect(),
            forecasts: BTreeMap::new(),
        }
    }

    pub(super) fn record(&mut self, minute: u64, counts: TickCounts, ready_replicas: u32) {
        let stats = self.by_minute.entry(minute).or_default();
        stats.minute = minute;
        stats.ready = ready_replicas;
        stats.requests = stats.requests.saturating_add(counts.requests);
        stats.missed = stats.missed.saturating_add(counts.missed);
        stats.forecast = self.forecasts.get(&minute).copied();

        // Drop past forecasts and expired minutes. The current hour counts as one of those retained.
        self.forecasts = self.forecasts.split_off(&minute);
        let oldest = minute.saturating_sub((RETENTION_HOURS - 1) * 60);
        self.by_minute = self.by_minute.split_off(&oldest);
    }

    /// Only the first forecast for a minute is kept.
    pub(super) fn record_forecast(&mut self, minute: u64, requests: u64) {
        self.forecasts.entry(minute).or_insert(requests);
    }

    /// Returns the completed minutes, excluding `minute` itself.
    pub(super) fn before(&self, minute: u64) -> Vec<ServiceMinute> {
        self.by_minute
            .range(..minute)
            .map(|(_, stats)| *stats)
            .collect()
    }

    /// Returns the learned-state key and value for `hour`, which counts from the Unix epoch.
    pub(super) fn export_hour(&self, name: &ServiceName, hour: u64) -> (String, Vec<u8>) {
        let minutes = self.by_minute.range(hour * 60..(hour + 1) * 60);
        let minutes = Vec::from_iter(minutes.map(|(_, stats)| *stats));
        // Keys wrap around, so that a new hour overwrites the oldest.
        let key = format!("{KEY_PREFIX}/{name}/{}", hour % RETENTION_HOURS);
        (key, berth_codec::to_vec(RecordLayout::Growing, &minutes))
    }
}
