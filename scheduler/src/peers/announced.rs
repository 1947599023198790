//! The listen addresses that peers have announced. Only a fallback: addresses in the log take precedence.

use std::collections::VecDeque;

use berth_proto::channel;
use berth_types::MasterId;

/// The oldest entry is evicted beyond this size, which exceeds that of any cluster with its replacements.
const CAPACITY: usize = 16;

#[derive(Debug, Default)]
pub(super) struct AnnouncedAddresses(VecDeque<(MasterId, String)>);

impl AnnouncedAddresses {
    /// Returns false if the address is already recorded, or invalid.
    pub(super) fn record(&mut self, from: MasterId, address: String) -> bool {
        if self.address_of(from) == Some(&address) || !channel::is_valid_address(&address) {
            return false;
        }
        self.0.retain(|(id, _)| *id != from);
        if self.0.len() == CAPACITY {
            self.0.pop_front();
        }
        self.0.push_back((from, address));
        true
    }

    pub(super) fn address_of(&self, id: MasterId) -> Option<&str> {
        let (_, address) = self.0.iter().find(|(other, _)| *other == id)?;
        Some(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_valid_address_wins() {
        let mut addresses = AnnouncedAddresses::default();
        let peer = MasterId(9);
        assert!(addresses.record(peer, "127.0.0.1:7109".to_owned()));
        assert!(!addresses.record(peer, "127.0.0.1:7109".to_owned()));
        for invalid in [
            "", "nowhere", "host:", ":1", "a b:1", "a/b:1", "h:70000", "h:0",
        ] {
            assert!(!addresses.record(peer, invalid.to_owned()), "{invalid}");
        }
        assert!(!addresses.record(peer, format!("{}:1", "h".repeat(300))));
        assert_eq!(addresses.address_of(peer), Some("127.0.0.1:7109"));
        assert!(addresses.record(peer, "[::1]:7110".to_owned()));
        assert_eq!(addresses.address_of(peer), Some("[::1]:7110"));
    }

    #[test]
    fn oldest_entries_are_evicted_at_capacity() {
        let mut addresses = AnnouncedAddresses::default();
        for id in 1..=100 {
            assert!(addresses.record(MasterId(id), format!("127.0.0.1:{id}")));
        }
        assert_eq!(addresses.0.len(), CAPACITY);
        assert_eq!(addresses.address_of(MasterId(100)), Some("127.0.0.1:100"));
        assert_eq!(addresses.address_of(MasterId(1)), None);
    }
}
