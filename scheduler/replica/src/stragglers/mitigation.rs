//! What is worth doing about something slow.
//!
//! Waiting costs rent: the time that every step of the gang takes longer. A cure costs its price at once: the time that the
//! gang does not get on. Nobody knows how long the trouble will last, so rent is paid until it has come to the price of the
//! cheapest cure that helps, and then that cure is bought. This never costs more than twice what somebody would pay who
//! knows the future (Karlin, Manasse, Rudolph and Sleator, "Competitive snoopy caching", Algorithmica 3, 1988).

use super::{Cause, Slow};

/// Something that can be done, from the cheapest on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cure {
    /// Ranks get shares of each batch by their speed.
    Rebalance,
    /// The gang goes on from its checkpoint, with the slow rank on another node.
    Move,
    /// The gang goes on from its checkpoint, on other nodes altogether.
    Restart,
}

impl Cure {
    /// True if it can help with this.
    pub fn helps(self, slow: &Slow) -> bool {
        match (self, slow.rank.is_some()) {
            // The way to others does not get shorter with fewer samples.
            (Cure::Rebalance, true) => slow.cause != Cause::Network,
            // What it has to work on moves with it.
            (Cure::Move, true) => slow.cause != Cause::Data,
            // All ranks that compute longer at once have more to compute.
            (Cure::Restart, false) => matches!(slow.cause, Cause::Network | Cause::Input),
            (Cure::Rebalance | Cure::Move, false) | (Cure::Restart, true) => false,
        }
    }
}

/// A cure that can be had now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offer {
    /// Which.
    pub cure: Cure,
    /// Time that the gang does not get on for it.
    pub price_ms: u64,
}

/// The cure to buy now that waiting has cost `rent_ms`, if it is time for one.
pub fn choose(slow: &Slow, rent_ms: u64, offers: &[Offer]) -> Option<Offer> {
    let helping = offers.iter().filter(|offer| offer.cure.helps(slow));
    let cheapest = helping.min_by_key(|offer| (offer.price_ms, offer.cure));
    cheapest.filter(|offer| offer.price_ms <= rent_ms).copied()
}

#[cfg(test)]
mod tests {
    use super::{Cause, Cure, Offer, Slow, choose};
    use crate::stragglers::Need;

    #[test]
    fn rent_is_paid_until_it_has_come_to_the_price_of_what_helps() {
        let slow = |rank, cause| Slow {
            rank,
            cause,
            need: Need::default(),
            usual: Need::default(),
        };
        let offer = |cure, price_ms| Offer { cure, price_ms };
        let offers = [
            offer(Cure::Move, 900),
            offer(Cure::Rebalance, 100),
            offer(Cure::Restart, 900),
        ];
        let rows = [
            (Some(3), Cause::Compute, 99, None),
            (Some(3), Cause::Compute, 100, Some(Cure::Rebalance)),
            (Some(3), Cause::Network, 899, None),
            (Some(3), Cause::Network, 900, Some(Cure::Move)),
            (Some(3), Cause::Data, 5_000, Some(Cure::Rebalance)),
            (None, Cause::Network, 5_000, Some(Cure::Restart)),
            (None, Cause::Data, 5_000, None),
        ];
        for (rank, cause, rent_ms, cure) in rows {
            let chosen = choose(&slow(rank, cause), rent_ms, &offers);
            assert_eq!(
                chosen.map(|offer| offer.cure),
                cure,
                "{rank:?} {cause} {rent_ms}"
            );
        }
    }
}
