//! Elections that follow each other lengthen the timeout, until one holds.
//!
//! On a starved machine, what a new leader has to do first can keep it silent for longer than the timeout, and so its successor.
//! Leaders that die one after the other are no reason to wait longer. So a member needs a sign of its own: it has lost the lead while it
//! was alive, or has seen terms in which nobody won.

/// So many elections in a row change nothing: leaders do die twice.
const FREE: u32 = 2;
/// So many terms in a row without a leader are no chance.
const LEADERLESS: u32 = 2;
/// The timeout doubles up to so many times its length, which stays well within the agents' lease.
const MOST: u64 = 8;
/// An election counts as a repetition within so many timeouts of the last one.
const WITHIN: u64 = 16;
/// After so many timeouts without one, the timeout halves.
const CALM: u64 = 64;

/// By how much the election timeout is stretched. Times are ticks.
#[derive(Debug)]
pub(crate) struct Backoff {
    timeout: u64,
    term: u64,
    /// When the term rose, or the factor fell.
    since: u64,
    in_a_row: u32,
    factor: u64,
    leads: bool,
    /// Terms that have begun since a leader was known.
    leaderless: u32,
    /// There is a sign that the elections in this row are for nothing.
    is_in_vain: bool,
}

impl Backoff {
    pub(crate) fn new(election_ticks: u32, term: u64) -> Self {
        Self {
            timeout: election_ticks.into(),
            term,
            since: 0,
            in_a_row: 0,
            factor: 1,
            leads: false,
            leaderless: 0,
            is_in_vain: false,
        }
    }

    /// True if this tick counts towards the timeout.
    pub(crate) fn counts(&mut self, tick: u64, term: u64, leads: bool, knows_leader: bool) -> bool {
        let timeouts = (tick - self.since) / (self.timeout * self.factor);
        if timeouts >= WITHIN {
            (self.in_a_row, self.is_in_vain) = (0, false);
        }
        self.leaderless = match knows_leader {
            true => 0,
            false => self.leaderless.saturating_add(u32::from(term != self.term)),
        };
        let led = std::mem::replace(&mut self.leads, leads);
        self.is_in_vain |= led && !self.leads || self.leaderless > LEADERLESS;
        if term != self.term {
            (self.term, self.since) = (term, tick);
            self.in_a_row = self.in_a_row.saturating_add(1);
            if self.in_a_row > FREE && self.is_in_vain {
                self.factor = (self.factor * 2).min(MOST);
            }
        } else if timeouts >= CALM && self.factor > 1 {
            (self.since, self.factor) = (tick, self.factor / 2);
        }
        tick.is_multiple_of(self.factor)
    }

    pub(crate) fn factor(&self) -> u64 {
        self.factor
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The factors after elections so many ticks apart, of which this member wins every other one.
    fn factors(backoff: &mut Backoff, apart: u64, elections: u64) -> Vec<u64> {
        let (start, first) = (backoff.since, backoff.term);
        let each = (1..=elections).map(|n| {
            backoff.counts(start + n * apart, first + n, n % 2 == 1, true);
            backoff.factor()
        });
        each.collect()
    }

    #[test]
    fn leaders_that_die_do_not_lengthen_it_and_terms_without_one_do() {
        for (knows_leader, factor) in [(true, 1), (false, MOST)] {
            let mut backoff = Backoff::new(10, 0);
            for term in 1..10 {
                backoff.counts(30 * term, term, false, knows_leader);
            }
            assert_eq!(backoff.factor(), factor);
        }
    }

    #[test]
    fn only_elections_in_a_row_lengthen_it_and_calm_shortens_it() {
        let mut backoff = Backoff::new(10, 0);
        assert_eq!(factors(&mut backoff, 200, 6), [1; 6]);
        assert_eq!(factors(&mut backoff, 30, 6), [1, 2, 4, 8, 8, 8]);
        let (start, term) = (backoff.since, backoff.term);
        let counted = (1..=80).filter(|n| backoff.counts(start + n, term, false, true));
        assert_eq!(counted.count(), 10);
        for tick in start + 81..start + 10 * CALM * 14 + 1 {
            backoff.counts(tick, term, false, true);
        }
        assert_eq!(backoff.factor(), 1);
    }
}
