//! Pending jobs in the order of their turn, without looking at each of them.
//!
//! Jobs that ask for the same stand in one [line](super::State::lines). The earliest of the heads of all lines is next, which
//! is the order of the queue. Whoever finds that nobody of a line can start leaves it standing, and so passes over the rest
//! of it.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Bound;

use imbl::OrdSet;
use imbl::ordset::RangedIter;
use imbl::shared_ptr::DefaultSharedPtr;

use super::{Asked, PendingKey};

/// Lines of pending jobs, one of whose heads is next.
#[derive(Default)]
pub struct Turns<'s> {
    lines: Vec<Line<'s>>,
    heads: BinaryHeap<Reverse<(PendingKey, usize)>>,
}

struct Line<'s> {
    asked: &'s Asked,
    jobs: &'s OrdSet<PendingKey>,
    first: PendingKey,
    /// Made when first needed, since most lines never move.
    rest: Option<Box<RangedIter<'s, PendingKey, DefaultSharedPtr>>>,
}

impl<'s> Turns<'s> {
    /// Of these lines, from this job on if one is named.
    pub fn of(
        lines: impl Iterator<Item = (&'s Asked, &'s OrdSet<PendingKey>)>,
        from: Option<PendingKey>,
    ) -> Self {
        let lines = Vec::from_iter(lines.filter_map(|(asked, jobs)| {
            let first = match (*jobs.get_min()?, from) {
                (first, Some(from)) if first < from => *jobs.get_next(&from)?,
                (first, _) => first,
            };
            Some(Line {
                asked,
                jobs,
                first,
                rest: None,
            })
        }));
        let heads = lines
            .iter()
            .enumerate()
            .map(|(index, line)| Reverse((line.first, index)));
        Self {
            heads: heads.collect(),
            lines,
        }
    }

    /// Adds a line.
    pub fn push(&mut self, (asked, jobs): (&'s Asked, &'s OrdSet<PendingKey>)) {
        if let Some(&first) = jobs.get_min() {
            self.heads.push(Reverse((first, self.lines.len())));
            self.lines.push(Line {
                asked,
                jobs,
                first,
                rest: None,
            });
        }
    }

    /// The next job, which stays where it is.
    pub fn peek(&self) -> Option<PendingKey> {
        self.heads.peek().map(|Reverse((key, _))| *key)
    }

    /// The next job, and the line whose head it was; that line stands still until it [moves up](Self::move_up).
    pub fn pop(&mut self) -> Option<(PendingKey, usize)> {
        self.heads.pop().map(|Reverse(head)| head)
    }

    /// What the jobs of a line ask for.
    pub fn asked(&self, line: usize) -> &'s Asked {
        self.lines[line].asked
    }

    /// The next job of a line may have its turn.
    pub fn move_up(&mut self, line: usize) {
        let Line {
            jobs, first, rest, ..
        } = &mut self.lines[line];
        let rest = rest.get_or_insert_with(|| {
            Box::new(jobs.range((Bound::Excluded(*first), Bound::Unbounded)))
        });
        if let Some(next) = rest.next() {
            self.heads.push(Reverse((*next, line)));
        }
    }
}
