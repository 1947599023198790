//! The page tokens of a list that runs through the unfinished jobs and on into the history.
//!
//! A job that finishes between two pages would be listed in both parts. So the token remembers where the history ended
//! at the first page, and jobs that finish later keep their place among the unfinished ones.

use berth_types::JobId;

/// The top three bits of such a token. The first two mark the other kinds of token.
const TAG: u64 = 0b001;
const ID_BITS: u32 = 36;
/// Only the low bits of the count fit, which is enough until 33 million more jobs have finished.
const COUNT_BITS: u32 = 25;
const COUNT_MASK: u64 = (1 << COUNT_BITS) - 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AnchoredCursor {
    /// A page of jobs has ids below this one, and a page of allocations begins with it.
    pub(super) bound: JobId,
    /// The number of finished jobs at the first page.
    pub(super) finished: u64,
}

impl AnchoredCursor {
    /// An id that does not fit gives a plain token, which skips nothing but may repeat a job.
    pub(super) fn encode(self) -> u64 {
        let JobId(id) = self.bound;
        if id >> ID_BITS != 0 {
            return id;
        }
        (((TAG << COUNT_BITS) | (self.finished & COUNT_MASK)) << ID_BITS) | id
    }

    /// Returns `None` for other kinds of token.
    pub(super) fn decode(token: u64, finished_now: u64) -> Option<Self> {
        if token >> (ID_BITS + COUNT_BITS) != TAG {
            return None;
        }
        let finished_since = finished_now.wrapping_sub(token >> ID_BITS) & COUNT_MASK;
        Some(Self {
            bound: JobId(token & ((1 << ID_BITS) - 1)),
            // A restore can set the count back.
            finished: finished_now
                .checked_sub(finished_since)
                .unwrap_or(finished_now),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_keeps_counts_beyond_its_bits() {
        for finished in [0, 7, COUNT_MASK, 5 * COUNT_MASK] {
            let cursor = AnchoredCursor {
                bound: JobId(3_000_000_000),
                finished,
            };
            for since in [0, 1, COUNT_MASK] {
                assert_eq!(
                    AnchoredCursor::decode(cursor.encode(), finished + since),
                    Some(cursor)
                );
            }
        }
        for other in [42, 0b011 << 61, 1 << 63] {
            assert_eq!(AnchoredCursor::decode(other, 9), None);
        }
    }
}
