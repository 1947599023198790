//! The simulated network: delay, loss, duplication, reordering and one-way or two-way partitions.

use std::collections::BTreeSet;

use crate::rng::SimRng;

/// One end of a link, identified by its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum NetworkEndpoint {
    Master(usize),
    Machine(usize),
    Client(usize),
}

/// Message latencies and fault probabilities.
#[derive(Clone, Copy, Debug)]
pub struct NetworkRates {
    pub delay_min_ms: u64,
    /// Upper bound on the latency of a message that is not late.
    pub delay_max_ms: u64,
    pub loss_per_mille: u32,
    pub duplicate_per_mille: u32,
    /// Probability that a message is held up, so that later ones overtake it.
    pub late_per_mille: u32,
    /// Maximum extra latency of a late message.
    pub late_ms: u64,
}

/// Counts of what the network did to messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetworkCounts {
    pub sent: u64,
    /// Messages dropped at random.
    pub lost: u64,
    /// Messages dropped by a partition.
    pub cut: u64,
    pub duplicated: u64,
    /// Messages held up beyond the normal latency.
    pub late: u64,
}

#[derive(Debug)]
pub(crate) struct SimNetwork {
    pub(crate) rates: NetworkRates,
    /// Additional loss while a storm lasts.
    pub(crate) storm_per_mille: u32,
    pub(crate) counts: NetworkCounts,
    cut_links: BTreeSet<(NetworkEndpoint, NetworkEndpoint)>,
}

/// Milliseconds until a message, and its duplicate, arrive. Both are `None` if it is lost.
pub(crate) type DeliveryDelays = [Option<u64>; 2];

impl SimNetwork {
    pub(crate) fn new(rates: NetworkRates) -> Self {
        Self {
            rates,
            storm_per_mille: 0,
            counts: NetworkCounts::default(),
            cut_links: BTreeSet::new(),
        }
    }

    /// Blocks messages from `from` to `to`, in that direction only.
    pub(crate) fn cut(&mut self, from: NetworkEndpoint, to: NetworkEndpoint) {
        self.cut_links.insert((from, to));
    }

    /// Restores every link from or to `endpoint`.
    pub(crate) fn heal(&mut self, endpoint: NetworkEndpoint) {
        self.cut_links
            .retain(|(from, to)| *from != endpoint && *to != endpoint);
    }

    /// Restores all links and ends any loss storm.
    pub(crate) fn heal_all(&mut self) {
        self.cut_links.clear();
        self.storm_per_mille = 0;
    }

    pub(crate) fn can_reach(&self, from: NetworkEndpoint, to: NetworkEndpoint) -> bool {
        self.cut_links.is_empty() || !self.cut_links.contains(&(from, to))
    }

    /// True if messages pass both ways.
    pub(crate) fn are_connected(&self, one: NetworkEndpoint, other: NetworkEndpoint) -> bool {
        self.can_reach(one, other) && self.can_reach(other, one)
    }

    /// Draws the normal latency of one message.
    pub(crate) fn delay(&self, rng: &mut SimRng) -> u64 {
        rng.between(self.rates.delay_min_ms, self.rates.delay_max_ms)
    }

    /// Decides whether and when a datagram is delivered.
    pub(crate) fn send(
        &mut self,
        from: NetworkEndpoint,
        to: NetworkEndpoint,
        rng: &mut SimRng,
    ) -> DeliveryDelays {
        self.counts.sent += 1;
        if !self.can_reach(from, to) {
            self.counts.cut += 1;
            return [None, None];
        }
        if rng.chance(self.rates.loss_per_mille + self.storm_per_mille) {
            self.counts.lost += 1;
            return [None, None];
        }
        let mut first = self.delay(rng);
        if rng.chance(self.rates.late_per_mille) {
            self.counts.late += 1;
            first += rng.between(1, self.rates.late_ms.max(1));
        }
        if !rng.chance(self.rates.duplicate_per_mille) {
            return [Some(first), None];
        }
        self.counts.duplicated += 1;
        let second = first + rng.between(0, self.rates.late_ms.max(1));
        [Some(first), Some(second)]
    }
}

#[cfg(test)]
mod tests {
    use super::{NetworkEndpoint, NetworkRates, SimNetwork};
    use crate::rng::SimRng;

    #[test]
    fn cuts_are_one_way_until_healed() {
        let rates = NetworkRates {
            delay_min_ms: 1,
            delay_max_ms: 2,
            loss_per_mille: 0,
            duplicate_per_mille: 0,
            late_per_mille: 0,
            late_ms: 0,
        };
        let a = NetworkEndpoint::Master(0);
        let b = NetworkEndpoint::Machine(0);
        let mut network = SimNetwork::new(rates);
        let mut rng = SimRng::new(3, 1);
        network.cut(a, b);
        assert_eq!(network.send(a, b, &mut rng), [None, None]);
        assert!(network.send(b, a, &mut rng)[0].is_some());
        assert!(!network.are_connected(a, b));
        network.heal(b);
        assert!(network.send(a, b, &mut rng)[0].is_some());
        assert_eq!((network.counts.cut, network.counts.sent), (1, 3));
    }
}
