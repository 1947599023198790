//! Shares value tables among jobs and offerings with similar terms, and limits the work of a round.

use crate::table::{TableTerms, ValueTable};

/// A table takes about 450 KiB.
pub(crate) const MAX_TABLES: usize = 64;
pub(crate) const MAX_BUILDS_PER_ROUND: usize = 2;
/// A table serves terms that differ from its own by at most these factors.
const RATE_FACTOR: f32 = 1.15;
const RESTART_FACTOR: f32 = 1.2;
const PRICE_FACTOR: f32 = 1.1;
/// Added to restart times before they are compared, since very short ones are all alike.
const RESTART_OFFSET: f32 = 0.5;

fn is_similar(a: &TableTerms, b: &TableTerms) -> bool {
    let is_within = |factor: f32, a: f32, b: f32| a.max(b) <= factor * a.min(b);
    is_within(
        RESTART_FACTOR,
        a.restart + RESTART_OFFSET,
        b.restart + RESTART_OFFSET,
    ) && is_within(
        RESTART_FACTOR,
        a.spot_restart + RESTART_OFFSET,
        b.spot_restart + RESTART_OFFSET,
    ) && is_within(PRICE_FACTOR, a.spot_price, b.spot_price)
        && a.rates.reclaim.is_within(RATE_FACTOR, &b.rates.reclaim)
        && a.rates.recovery.is_within(RATE_FACTOR, &b.rates.recovery)
}

#[derive(Clone, Debug, Default)]
pub(crate) struct TableCache {
    /// The most recently used is last.
    pub tables: Vec<ValueTable>,
    round_ms: u64,
    builds: usize,
}

impl TableCache {
    /// Returns `None` if the table is missing and this round has built enough.
    pub(crate) fn get(&mut self, terms: TableTerms, now_ms: u64) -> Option<&ValueTable> {
        if let Some(index) = self
            .tables
            .iter()
            .rposition(|table| is_similar(&table.terms, &terms))
        {
            self.tables[index..].rotate_left(1);
            return self.tables.last();
        }
        if self.round_ms != now_ms {
            self.round_ms = now_ms;
            self.builds = 0;
        }
        if self.builds == MAX_BUILDS_PER_ROUND {
            return None;
        }
        self.builds += 1;
        if self.tables.len() == MAX_TABLES {
            self.tables.remove(0);
        }
        self.tables.push(ValueTable::build(terms));
        self.tables.last()
    }
}
