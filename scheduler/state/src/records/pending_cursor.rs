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

type RequestGroup<'s> = (&'s RequestKey, &'s OrdSet<PendingKey>);

/// A k-way merge of request groups.
#[derive(Default)]
pub struct PendingCursor<'s> {
    groups: Vec<GroupCursor<'s>>,
    /// The next job of each group, with the group's index.
    heads: BinaryHeap<Reverse<(PendingKey, usize)>>,
}

struct GroupCursor<'s> {
    request: &'s RequestKey,
    jobs: &'s OrdSet<PendingKey>,
    first: PendingKey,
    /// The jobs after `first`. Created lazily, since most groups never advance.
    rest: Option<Box<RangedIter<'s, PendingKey, DefaultSharedPtr>>>,
}

impl<'s> GroupCursor<'s> {
    /// Starts at `from`, if it is given. Returns `None` if that leaves no job.
    fn new((request, jobs): RequestGroup<'s>, from: Option<PendingKey>) -> Option<Self> {
        let mut first = *jobs.get_min()?;
        if let Some(from) = from
            && first < from
        {
            first = *jobs.get_next(&from)?;
        }
        Some(Self {
            request,
            jobs,
            first,
            rest: None,
        })
    }
}

impl<'s> PendingCursor<'s> {
    /// Creates a cursor over these groups, starting at `from` if it is given.
    pub fn new(groups: impl Iterator<Item = RequestGroup<'s>>, from: Option<PendingKey>) -> Self {
        let groups = Vec::from_iter(groups.filter_map(|group| GroupCursor::new(group, from)));
        let heads = groups
            .iter()
            .enumerate()
            .map(|(index, group)| Reverse((group.first, index)));
        Self {
            heads: heads.collect(),
            groups,
        }
    }

    pub fn push(&mut self, group: RequestGroup<'s>) {
        if let Some(cursor) = GroupCursor::new(group, None) {
            self.heads.push(Reverse((cursor.first, self.groups.len())));
            self.groups.push(cursor);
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
