//! Iterates over pending jobs in queue order, without visiting each of them.
//!
//! Jobs with equal requests form a [request group](super::State::request_groups). The cursor merges the groups by their
//! heads. A caller that finds that a group cannot start does not advance it, and so skips the rest of its jobs.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Bound;

use imbl::OrdSet;
use imbl::ordset::RangedIter;
use imbl::shared_ptr::DefaultSharedPtr;

use super::{PendingKey, RequestKey};

/// A k-way merge of request groups.
#[derive(Default)]
pub struct PendingCursor<'s> {
    groups: Vec<GroupCursor<'s>>,
    heads: BinaryHeap<Reverse<(PendingKey, usize)>>,
}

struct GroupCursor<'s> {
    request: &'s RequestKey,
    jobs: &'s OrdSet<PendingKey>,
    first: PendingKey,
    /// The jobs after `first`. Created lazily, since most groups never advance.
    rest: Option<Box<RangedIter<'s, PendingKey, DefaultSharedPtr>>>,
}

impl<'s> PendingCursor<'s> {
    /// Creates a cursor over these groups, starting at `from` if it is given.
    pub fn new(
        groups: impl Iterator<Item = (&'s RequestKey, &'s OrdSet<PendingKey>)>,
        from: Option<PendingKey>,
    ) -> Self {
        let groups: Vec<_> = groups
            .filter_map(|(request, jobs)| {
                let first = match (*jobs.get_min()?, from) {
                    (first, Some(from)) if first < from => *jobs.get_next(&from)?,
                    (first, _) => first,
                };
                Some(GroupCursor {
                    request,
                    jobs,
                    first,
                    rest: None,
                })
            })
            .collect();
        let heads = groups
            .iter()
            .enumerate()
            .map(|(index, group)| Reverse((group.first, index)));
        Self {
            heads: heads.collect(),
            groups,
        }
    }

    /// Adds a request group.
    pub fn push(&mut self, (request, jobs): (&'s RequestKey, &'s OrdSet<PendingKey>)) {
        if let Some(&first) = jobs.get_min() {
            self.heads.push(Reverse((first, self.groups.len())));
            self.groups.push(GroupCursor {
                request,
                jobs,
                first,
                rest: None,
            });
        }
    }

    /// Returns the next job without removing it.
    pub fn peek(&self) -> Option<PendingKey> {
        self.heads.peek().map(|Reverse((key, _))| *key)
    }

    /// Returns the next job and the index of its group. The group yields no more jobs until it is
    /// [advanced](Self::advance).
    pub fn pop(&mut self) -> Option<(PendingKey, usize)> {
        self.heads.pop().map(|Reverse(head)| head)
    }

    pub fn request_key(&self, group: usize) -> &'s RequestKey {
        self.groups[group].request
    }

    /// Makes a group's next job available.
    pub fn advance(&mut self, group: usize) {
        let GroupCursor {
            jobs, first, rest, ..
        } = &mut self.groups[group];
        let rest = rest.get_or_insert_with(|| {
            Box::new(jobs.range((Bound::Excluded(*first), Bound::Unbounded)))
        });
        if let Some(next) = rest.next() {
            self.heads.push(Reverse((*next, group)));
        }
    }
}
