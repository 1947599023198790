//! Deterministic election timeouts that avoid split votes.
//!
//! raft-rs draws timeouts from the thread's RNG. Here each voter except the last leader gets a separate slot, in an
//! order that changes with the term, so two voters of a small group never campaign at once. The seed adds jitter within
//! the slot. The first slot starts one tick after `election_ticks`, because until then the other members still trust
//! the leader and would ignore the vote request.

use crate::PeerId;

/// Ticks between slots. Two ticks of 20 ms cover both rounds of an election with their flushes, and the third absorbs
/// the phase offset between two clocks.
const SLOT_TICKS: u64 = 3;

/// The inputs that determine a member's election timeout.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ElectionContext<'a> {
    pub(crate) id: PeerId,
    pub(crate) seed: u64,
    pub(crate) election_ticks: u32,
    pub(crate) term: u64,
    /// 0 if no leader is known.
    pub(crate) leader: PeerId,
    pub(crate) voters: &'a [PeerId],
}

impl ElectionContext<'_> {
    /// Ticks of silence after which this member campaigns, in `[election_ticks, 2 * election_ticks)`.
    pub(crate) fn timeout_ticks(self) -> usize {
        let base = u64::from(self.election_ticks);
        let max_offset = base - 1;
        let candidates = self.candidates().count().max(1) as u64;
        // Slots shrink if they would not all fit below twice the base.
        let spacing = (max_offset / candidates).clamp(1, SLOT_TICKS);
        let slot = self.slot().min(max_offset / spacing);
        // The jitter stays within the first half of the slot.
        let random = mix(self.seed ^ mix(self.term) ^ mix(self.id.rotate_left(32)));
        let jitter = random % spacing.div_ceil(2);
        let offset = 1 + slot * spacing + jitter;
        (base + offset.min(max_offset)) as usize
    }

    fn candidates(&self) -> impl Iterator<Item = PeerId> {
        let leader = self.leader;
        self.voters.iter().copied().filter(move |id| *id != leader)
    }

    /// This member's rank among the possible candidates, in a permutation that changes with the term.
    fn slot(self) -> u64 {
        let key = |id: PeerId| (mix(mix(self.term).wrapping_add(id)), id);
        let local_key = key(self.id);
        self.candidates().filter(|id| key(*id) < local_key).count() as u64
    }
}

/// A bijective scrambler (the finaliser of splitmix64; Steele, Lea, Flood 2014).
fn mix(mut x: u64) -> u64 {
    x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn timeout(
        id: PeerId,
        term: u64,
        leader: PeerId,
        voters: &[PeerId],
        election_ticks: u32,
    ) -> usize {
        ElectionContext {
            id,
            seed: id * 77,
            election_ticks,
            term,
            leader,
            voters,
        }
        .timeout_ticks()
    }

    #[test]
    fn timeouts_stay_in_range() {
        for ticks in 2..40 {
            let range = ticks as usize..2 * ticks as usize;
            for n in 1..8u64 {
                let voters: Vec<u64> = (1..=n).collect();
                for term in 0..50 {
                    for id in 1..=n {
                        // Cycle through every voter as the leader, and 0 for none.
                        let leader = term % (n + 1);
                        let actual = timeout(id, term, leader, &voters, ticks);
                        assert!(range.contains(&actual), "{actual} is not in {range:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn followers_time_out_at_least_two_ticks_apart() {
        for ticks in [10, 12, 15] {
            for term in 1..2_000 {
                for leader in 1..=3 {
                    let mut others: Vec<usize> = (1..=3)
                        .filter(|id| *id != leader)
                        .map(|id| timeout(id, term, leader, &[1, 2, 3], ticks))
                        .collect();
                    others.sort_unstable();
                    assert!(others[1] - others[0] >= 2, "{others:?} in term {term}");
                }
            }
        }
    }

    #[test]
    fn first_candidate_changes_with_the_term() {
        let first = |term| {
            (1..=3)
                .min_by_key(|id| timeout(*id, term, raft::INVALID_ID, &[1, 2, 3], 12))
                .unwrap()
        };
        let first_candidates: BTreeSet<u64> = (1..100).map(first).collect();
        assert_eq!(first_candidates.len(), 3);
    }
}
