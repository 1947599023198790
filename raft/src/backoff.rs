//! Exponential backoff of the election timeout after repeated elections.
//!
//! On a starved machine, a new leader's start-up work can keep it silent for longer than the timeout, and the same then
//! happens to its successor. Leaders that really die are no reason to wait longer, so a member backs off only on local
//! evidence: it lost the leadership while alive, or it saw terms that nobody won.

/// Consecutive elections that cause no backoff, since two leaders may well die in a row.
const GRACE_ELECTIONS: u32 = 2;
/// More consecutive leaderless terms than this indicate thrashing.
const MAX_LEADERLESS_TERMS: u32 = 2;
/// Keeps the longest timeout well within the agents' lease.
const MAX_FACTOR: u64 = 8;
/// An election continues the streak if it follows the previous one within this many timeouts.
const STREAK_TIMEOUTS: u64 = 16;
/// The factor halves after this many timeouts without an election.
const DECAY_TIMEOUTS: u64 = 64;

/// Who leads, as far as this member knows.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum KnownLeader {
    Local,
    Peer,
    Nobody,
}

/// Tracks the multiplier of the election timeout. Times are in ticks.
#[derive(Debug)]
pub(crate) struct ElectionBackoff {
    base_timeout: u64,
    term: u64,
    /// The tick at which the term last rose or the factor last fell.
    changed_at: u64,
    /// Elections in quick succession; see `STREAK_TIMEOUTS`.
    streak: u32,
    factor: u64,
    is_leader: bool,
    /// Terms that have begun since a leader was known.
    leaderless_terms: u32,
    /// Whether this member lost the leadership, or saw too many leaderless terms, during the streak.
    is_thrashing: bool,
}

impl ElectionBackoff {
    pub(crate) fn new(election_ticks: u32, term: u64) -> Self {
        Self {
            base_timeout: election_ticks.into(),
            term,
            changed_at: 0,
            streak: 0,
            factor: 1,
            is_leader: false,
            leaderless_terms: 0,
            is_thrashing: false,
        }
    }

    /// Updates the factor, and returns whether this tick counts towards the election timeout.
    pub(crate) fn on_tick(&mut self, tick: u64, term: u64, leader: KnownLeader) -> bool {
        let elapsed_timeouts = (tick - self.changed_at) / (self.base_timeout * self.factor);
        if elapsed_timeouts >= STREAK_TIMEOUTS {
            self.streak = 0;
            self.is_thrashing = false;
        }

        let is_new_term = term != self.term;
        if leader != KnownLeader::Nobody {
            self.leaderless_terms = 0;
        } else if is_new_term {
            self.leaderless_terms = self.leaderless_terms.saturating_add(1);
        }
        let lost_leadership = self.is_leader && leader != KnownLeader::Local;
        self.is_leader = leader == KnownLeader::Local;
        if lost_leadership || self.leaderless_terms > MAX_LEADERLESS_TERMS {
            self.is_thrashing = true;
        }

        if is_new_term {
            self.term = term;
            self.changed_at = tick;
            self.streak = self.streak.saturating_add(1);
            if self.streak > GRACE_ELECTIONS && self.is_thrashing {
                self.factor = (self.factor * 2).min(MAX_FACTOR);
            }
        } else if elapsed_timeouts >= DECAY_TIMEOUTS && self.factor > 1 {
            self.changed_at = tick;
            self.factor /= 2;
        }
        tick.is_multiple_of(self.factor)
    }

    pub(crate) fn factor(&self) -> u64 {
        self.factor
    }
}

#[cfg(test)]
mod tests {
    use super::KnownLeader::{Local, Nobody, Peer};
    use super::*;

    /// Runs elections `interval` ticks apart and returns the factor after each. This member wins every other one.
    fn factors(backoff: &mut ElectionBackoff, interval: u64, elections: u64) -> Vec<u64> {
        let start = backoff.changed_at;
        let first_term = backoff.term;
        let factors = (1..=elections).map(|n| {
            let leader = if n % 2 == 1 { Local } else { Peer };
            backoff.on_tick(start + n * interval, first_term + n, leader);
            backoff.factor()
        });
        factors.collect()
    }

    #[test]
    fn leaderless_terms_back_off_but_dead_leaders_do_not() {
        for (leader, factor) in [(Peer, 1), (Nobody, MAX_FACTOR)] {
            let mut backoff = ElectionBackoff::new(10, 0);
            for term in 1..10 {
                backoff.on_tick(30 * term, term, leader);
            }
            assert_eq!(backoff.factor(), factor);
        }
    }

    #[test]
    fn backoff_grows_with_consecutive_elections_and_decays() {
        let mut backoff = ElectionBackoff::new(10, 0);
        // Elections 20 timeouts apart form no streak, but those 3 timeouts apart do.
        assert_eq!(factors(&mut backoff, 200, 6), [1; 6]);
        assert_eq!(factors(&mut backoff, 30, 6), [1, 2, 4, 8, 8, 8]);
        let start = backoff.changed_at;
        let term = backoff.term;
        // At a factor of 8, every eighth tick counts.
        let counted = (1..=80).filter(|n| backoff.on_tick(start + n, term, Peer));
        assert_eq!(counted.count(), 10);
        // Each halving takes `DECAY_TIMEOUTS` timeouts at the current factor.
        let decay_ticks = 10 * DECAY_TIMEOUTS * (8 + 4 + 2);
        for tick in start + 81..=start + decay_ticks {
            backoff.on_tick(tick, term, Peer);
        }
        assert_eq!(backoff.factor(), 1);
    }
}
