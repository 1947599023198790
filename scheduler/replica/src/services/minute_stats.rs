//! What a service was asked, what it missed and what it had, minute by minute. The log has it as a note for each hour.

use std::collections::BTreeMap;

use berth_api::views::ServiceMinute;
use berth_codec::Layout;
use berth_state::State;
use berth_types::ServiceName;

const SUBJECT: &str = "minutes";
/// That are kept.
const HOURS: u64 = 48;

pub(super) struct Minutes {
    all: BTreeMap<u64, ServiceMinute>,
    /// For minutes to come.
    forecasts: BTreeMap<u64, u64>,
}

impl Minutes {
    pub(super) fn read(state: &State, name: &ServiceName) -> Self {
        let subject = format!("{SUBJECT}/{name}");
        let hours = state.notes.about(&subject).filter_map(|(_, bytes)| {
            berth_codec::from_slice::<Vec<ServiceMinute>>(Layout::Growing, bytes).ok()
        });
        Self {
            all: hours.flatten().map(|one| (one.minute, one)).collect(),
            forecasts: BTreeMap::new(),
        }
    }

    pub(super) fn count(&mut self, minute: u64, (requests, missed): (u64, u64), ready: u32) {
        let own = self.all.entry(minute).or_default();
        (own.minute, own.ready) = (minute, ready);
        own.requests = own.requests.saturating_add(requests);
        own.missed = own.missed.saturating_add(missed);
        own.forecast = self.forecasts.get(&minute).copied();
        self.forecasts = self.forecasts.split_off(&minute);
        self.all = self.all.split_off(&minute.saturating_sub((HOURS - 1) * 60));
    }

    /// The first word about a minute counts.
    pub(super) fn expect(&mut self, minute: u64, requests: u64) {
        self.forecasts.entry(minute).or_insert(requests);
    }

    /// Up to the one before this, which is still being counted.
    pub(super) fn before(&self, minute: u64) -> Vec<ServiceMinute> {
        self.all.range(..minute).map(|(_, one)| *one).collect()
    }

    /// Of the hour that this minute is in.
    pub(super) fn note(&self, name: &ServiceName, minute: u64) -> (String, Vec<u8>) {
        let hour = minute / 60;
        let own = self.all.range(hour * 60..(hour + 1) * 60);
        let own = Vec::from_iter(own.map(|(_, one)| *one));
        let key = format!("{SUBJECT}/{name}/{}", hour % HOURS);
        (key, berth_codec::to_vec(Layout::Growing, &own))
    }
}
