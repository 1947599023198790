//! Tracks which card each roster entry belongs to, so that a new card or partition takes its predecessor's slot.

use std::collections::BTreeMap;

use berth_types::GpuInfo;

use super::{devices_in_order, is_found};
use crate::telemetry::GpuIdentity;

/// The address of entries that no card will bring back.
const RETIRED: &str = "";

/// What the driver lists now.
#[derive(Clone, Copy, Debug)]
pub struct DriverListing<'a> {
    /// The identified GPUs, with their MIG instances.
    pub cards: &'a [GpuIdentity],
    /// Whether every listed GPU is identified.
    pub is_complete: bool,
}

/// The address at which each UUID was last seen. Rosters that were saved before 0.5 have none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CardAddresses(pub BTreeMap<String, String>);

/// Without a PCI address, the UUID at least ties a card to its instances.
fn address(card: &GpuIdentity) -> &String {
    card.pci_bus_id.as_ref().unwrap_or(&card.uuid)
}

fn is_listed(roster: &[GpuInfo], uuid: &str) -> bool {
    roster.iter().any(|entry| entry.uuid == uuid)
}

impl CardAddresses {
    /// Writes the UUIDs of new devices into their predecessors' slots, and removes the obsolete slots that remain.
    /// Devices in the first `pinned` slots never move. [`build_roster`](super::build_roster) then fills in the rest.
    pub fn reassign(
        &mut self,
        roster: &mut Vec<GpuInfo>,
        listing: DriverListing<'_>,
        pinned: usize,
    ) {
        self.record(roster, listing);
        let found = devices_in_order(listing.cards);
        for device in &found {
            if !is_listed(roster, &device.uuid)
                && let Some(slot) = self.predecessor(roster, device, &found)
            {
                roster[slot].uuid.clone_from(&device.uuid);
            }
        }
        if !listing.is_complete {
            return;
        }
        for slot in (0..roster.len()).rev() {
            if is_found(&roster[slot], &found) || !self.is_obsolete(&roster[slot], listing.cards) {
                continue;
            }
            let card = self.0.get(&roster[slot].uuid);
            let is_sibling = |entry: &GpuInfo| self.0.get(&entry.uuid) == card;
            let last_sibling = roster
                .iter()
                .rposition(|entry| is_sibling(entry) && is_found(entry, &found));
            // The card's last partition fills the gap, so that the other cards keep their indices.
            let last = last_sibling.unwrap_or(slot).max(slot);
            if last >= pinned {
                roster.swap(slot, last);
                roster.remove(last);
            }
        }
    }

    /// Whether an entry that the driver no longer lists was replaced or repartitioned, rather than lost.
    pub fn is_obsolete(&self, entry: &GpuInfo, cards: &[GpuIdentity]) -> bool {
        match self.0.get(&entry.uuid) {
            Some(at) => at == RETIRED || cards.iter().any(|card| address(card) == at),
            None => entry.uuid.starts_with("MIG-"),
        }
    }

    fn record(&mut self, roster: &[GpuInfo], listing: DriverListing<'_>) {
        let mut current = BTreeMap::new();
        for card in listing.cards {
            current.insert(card.uuid.clone(), address(card).clone());
            for instance in &card.instances {
                current.insert(instance.uuid.clone(), address(card).clone());
            }
        }
        let is_known = |uuid: &String| self.0.contains_key(uuid) || is_listed(roster, uuid);
        // On another host, the addresses and the number of cards may differ too.
        let is_new_host =
            listing.is_complete && !current.is_empty() && !current.keys().any(is_known);

        let mut addresses = current.clone();
        for entry in roster {
            if current.contains_key(&entry.uuid) {
                continue;
            }
            if is_new_host {
                addresses.insert(entry.uuid.clone(), RETIRED.to_owned());
            } else if let Some(at) = self.0.get(&entry.uuid) {
                // Firmware may renumber the bus when a card fails. A known card at its address does not replace it.
                let was_elsewhere =
                    |uuid: &String| self.0.get(uuid).is_some_and(|before| before != at);
                if !current
                    .iter()
                    .any(|(uuid, now)| now == at && was_elsewhere(uuid))
                {
                    addresses.insert(entry.uuid.clone(), at.clone());
                }
            }
        }
        self.0 = addresses;
    }

    /// The first missing entry at the new device's address, or else the first that has no address.
    fn predecessor(
        &self,
        roster: &[GpuInfo],
        device: &GpuIdentity,
        found: &[GpuIdentity],
    ) -> Option<usize> {
        let mut fallback = None;
        for (slot, entry) in roster.iter().enumerate() {
            if is_found(entry, found) {
                continue;
            }
            let is_vacant = match self.0.get(&entry.uuid) {
                Some(at) if Some(at) == self.0.get(&device.uuid) => return Some(slot),
                Some(at) => at == RETIRED,
                None => device.profile.is_none() && !entry.uuid.is_empty(),
            };
            if is_vacant && fallback.is_none() {
                fallback = Some(slot);
            }
        }
        fallback
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::roster::build_roster;
    use crate::telemetry::MigDevice;

    #[derive(Default)]
    struct TestRoster {
        roster: Vec<GpuInfo>,
        addresses: CardAddresses,
        pinned: usize,
    }

    impl TestRoster {
        /// `a1 b2xy` is card a at address 1, and card b at address 2 with the instances x and y. Returns the UUIDs.
        fn discover(&mut self, text: &str) -> String {
            let instance = |uuid: char| MigDevice {
                uuid: uuid.into(),
                ..MigDevice::default()
            };
            let mut cards = Vec::new();
            for (index, word) in (0..).zip(text.split_whitespace()) {
                cards.push(GpuIdentity {
                    index,
                    uuid: word[..1].to_owned(),
                    pci_bus_id: Some(word[1..2].to_owned()),
                    instances: word[2..].chars().map(instance).collect(),
                    ..GpuIdentity::default()
                });
            }
            let listing = DriverListing {
                cards: &cards,
                is_complete: true,
            };
            self.addresses
                .reassign(&mut self.roster, listing, self.pinned);
            self.roster = build_roster(&self.roster, &devices_in_order(&cards), &[], None);
            self.roster.iter().map(|gpu| gpu.uuid.as_str()).collect()
        }
    }

    #[test]
    fn roster_follows_cards() {
        for (before, after, expected, case) in [
            ("a1 b2", "c1 d2", "cd", "another host"),
            ("a1 b2 c3", "d2 e7", "de", "another kind of host"),
            ("a1 b2 c3", "a1 d3", "abd", "one lost, one replaced"),
            ("a1 b2", "a1 c3", "abc", "one lost, one added"),
            ("a1 b2", "b1", "ab", "one lost, and the bus renumbered"),
            ("a1 b2", "", "ab", "all lost"),
            ("a1xy b2", "b2", "xby", "a partitioned one lost"),
            ("a1 b2", "a1xyz b2", "xbyz", "MIG on"),
            ("a1xyz b2", "a1 b2", "ab", "MIG off"),
            ("a1xyz b2", "a1yz b2", "zby", "first instance destroyed"),
            ("a1 b2x", "b2y", "ay", "one lost, one repartitioned"),
            ("a1 b2", "b2 p1 q1", "pbq", "AMD partitions on"),
            ("p1 q1 b2", "b2 a1", "ab", "AMD partitions off"),
        ] {
            let mut node = TestRoster::default();
            node.discover(before);
            assert_eq!(node.discover(after), expected, "{case}");
            assert_eq!(node.discover(after), expected, "{case}, again");
        }
    }

    #[test]
    fn pinned_devices_never_move() {
        let mut node = TestRoster::default();
        node.discover("a1xy b2");
        node.pinned = 3;
        assert_eq!(node.discover("a1y c2"), "xcy");
        node.pinned = 2;
        assert_eq!(node.discover("a1y c2"), "yc");
    }

    #[test]
    fn roster_without_addresses_takes_a_replacement() {
        let mut node = TestRoster::default();
        node.discover("a1 b2");
        node.addresses = CardAddresses::default();
        assert_eq!(node.discover("c1 b2"), "cb");
    }
}
