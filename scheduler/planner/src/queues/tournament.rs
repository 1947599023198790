//! Picks the next team queue: jobs within a quota first, then the higher class, then fair share down the team tree,
//! then fair share between queues.
//!
//! Each team has a heap of its own team queues and its child teams, and enters its parent's heap with its best entry. A
//! start affects only the team's ancestors, so each pick costs the depth of the tree.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use berth_state::{Job, State};
use berth_types::{JobId, TeamId};

use super::{FairShareRank, QueueAccounts, QueueIndex};
use crate::teams::diverging_ancestors;
use crate::teams::models::UsableModels;

/// A team queue's next job.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueueHead<'a> {
    pub(crate) queue: QueueIndex,
    pub(crate) team: TeamId,
    pub(crate) job: Option<&'a Job>,
    /// The job's minimum request.
    pub(crate) milligpu: u64,
    pub(crate) models: UsableModels<'a>,
}

/// A heap entry. The smallest goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TournamentEntry {
    /// Shares of different GPU models are not comparable. So a job that can use no free GPU sorts first, which exposes
    /// the jobs behind it.
    may_fit: bool,
    /// True if no quota covers the job: neither its queue's nor that of a team up to this level.
    borrows: bool,
    /// The queue's tier and the QOS priority.
    class: Reverse<(i32, i32)>,
    weighted_usage: u128,
    /// Orders the queues of one team, and is `None` in the heaps of its ancestors.
    queue_rank: Option<FairShareRank>,
    /// Among equals, the oldest job goes first.
    job: JobId,
    /// Index of the team queue.
    index: usize,
}

pub(crate) struct FairShareTournament<'a> {
    state: &'a State,
    heads: Vec<QueueHead<'a>>,
    /// One heap per team, indexed by team id.
    heaps: Vec<BinaryHeap<Reverse<TournamentEntry>>>,
}

impl<'a> FairShareTournament<'a> {
    /// Builds the tournament from each team queue's head, which is `None` for an empty one.
    pub(crate) fn new(
        state: &'a State,
        queues: &QueueAccounts<'a>,
        heads: Vec<Option<QueueHead<'a>>>,
    ) -> Self {
        let tree = &state.teams.tree;
        let mut tournament = Self {
            state,
            heads: vec![QueueHead::default(); heads.len()],
            heaps: vec![BinaryHeap::new(); tree.id_count()],
        };
        let mut teams = BTreeSet::new();
        for (index, head) in heads.into_iter().enumerate() {
            let Some(head) = head else { continue };
            teams.insert((tree.lineage(head.team).count(), head.team));
            tournament.push_team_queue(queues, index, head);
        }
        // The deepest teams go first, so that each heap is complete before its best entry moves up.
        while let Some((depth, team)) = teams.pop_last()
            && depth > 0
        {
            if let Some(parent) = tournament.push_team(queues, team) {
                teams.insert((depth - 1, parent));
            }
        }
        tournament
    }

    /// Returns the milli-GPUs that a head asks of a quota. Jobs of a preemptible class have no claim to one.
    fn claimed_milligpu(&self, head: &QueueHead<'_>) -> u64 {
        let is_preemptible = head
            .job
            .is_some_and(|job| self.state.is_preemptible(&job.spec) == Some(true));
        if is_preemptible { 0 } else { head.milligpu }
    }

    fn push_team_queue(&mut self, queues: &QueueAccounts<'a>, index: usize, head: QueueHead<'a>) {
        let QueueHead { queue, team, .. } = head;
        let teams = queues.teams.as_ref();
        let queue_rank = (!queues.is_empty()).then(|| queues.fair_share_rank(queue, head.milligpu));
        let entry = TournamentEntry {
            may_fit: !head.models.all_busy,
            borrows: queue_rank.is_none_or(|queue_rank| queue_rank.borrows)
                || (teams.is_some() && self.claimed_milligpu(&head) == 0),
            class: Reverse(match head.job {
                Some(job) if teams.is_some() => self.state.priority_class(&job.spec),
                _ => (0, 0),
            }),
            weighted_usage: teams.map_or(0, |teams| teams.direct_usage(team, &head.models).total),
            queue_rank,
            job: head.job.map(|job| job.id).unwrap_or_default(),
            index,
        };
        self.heap(team).push(Reverse(entry));
        self.heads[index] = head;
    }

    /// Pushes a team's best entry into its parent's heap, and returns the parent.
    fn push_team(&mut self, queues: &QueueAccounts<'a>, team: TeamId) -> Option<TeamId> {
        let team = self.state.teams.tree.get(team)?;
        let teams = queues.teams.as_ref()?;
        if let Some(Reverse(mut entry)) = self.heap(team.id).peek().copied() {
            let head = &self.heads[entry.index];
            let is_usable = |model: &str| head.models.names.contains(&model);
            entry.borrows =
                entry.borrows && !teams.quota_covers(team, self.claimed_milligpu(head), is_usable);
            entry.weighted_usage = teams.rank(team, head.team, &head.models, &queues.skipped);
            entry.queue_rank = None;
            self.heap(team.parent).push(Reverse(entry));
        }
        Some(team.parent)
    }

    /// Returns a team's heap. The root is not a node of the tree, and has the first heap.
    fn heap(&mut self, team: TeamId) -> &mut BinaryHeap<Reverse<TournamentEntry>> {
        let team = self.state.teams.tree.get(team);
        &mut self.heaps[team.map_or(0, |team| team.id.index())]
    }

    /// Returns the index of the next team queue. The caller must then call [`put_back`](Self::put_back).
    pub(crate) fn pop(&mut self) -> Option<usize> {
        let Reverse(TournamentEntry { index, .. }) = self.heap(TeamId::ROOT).pop()?;
        // The winner is also at the top of each heap that it has moved up from.
        for team in self.state.teams.tree.lineage(self.heads[index].team) {
            self.heap(team.id).pop();
        }
        Some(index)
    }

    /// Re-enters a team queue with its next job, if it has one.
    pub(crate) fn put_back(
        &mut self,
        queues: &QueueAccounts<'a>,
        index: usize,
        head: Option<QueueHead<'a>>,
    ) {
        let mut team = self.heads[index].team;
        if let Some(head) = head {
            self.push_team_queue(queues, index, head);
        }
        while let Some(parent) = self.push_team(queues, team) {
            team = parent;
        }
    }

    /// Describes which other team or queue goes before a job and why, if any does.
    pub(crate) fn explain_precedence(
        state: &'a State,
        queues: &QueueAccounts<'a>,
        job: &'a Job,
    ) -> Option<String> {
        let team_queue = queues.team_queue_of(&job.spec);
        let heads = state
            .request_groups
            .values()
            .filter_map(|group| state.job(group.get_min()?.job))
            .map(AsRef::as_ref);
        let competitors = heads.filter(|other: &&Job| {
            queues.team_queue_of(&other.spec) != team_queue
                && state.suspension_reason(&other.spec).is_none()
                && queues
                    .teams
                    .as_ref()
                    .is_none_or(|teams| teams.violation_at_min_size(other).is_none())
        });
        let best = |jobs: &[&'a Job]| {
            let heads = jobs
                .iter()
                .map(|job| Some(QueueHead::for_job(state, queues, job)));
            Self::new(state, queues, heads.collect())
                .heap(TeamId::ROOT)
                .pop()
                .map(|Reverse(entry)| entry)
        };
        // The job itself has index 0.
        let jobs: Vec<_> = [job].into_iter().chain(competitors).collect();
        let job_entry = best(&jobs[..1])?;
        let winner = best(&jobs).filter(|winner| winner.index > 0)?;

        let reason = if job_entry.borrows && !winner.borrows {
            "whose quota covers what it asks for"
        } else if winner.class < job_entry.class {
            "whose next job has a higher QOS or queue tier"
        } else {
            "which has used less of its fair share"
        };
        let other = &jobs[winner.index].spec;
        let other_team = state.teams.tree.get(other.team());
        let competing_team = diverging_ancestors(state, other.team(), job.spec.team())
            .last()
            .or(other_team.filter(|team| team.id != job.spec.team()));
        Some(match competing_team {
            Some(team) => format!("behind team {}, {reason}", team.name),
            None => format!("behind queue {}, {reason}", queues.name_of(other)),
        })
    }
}

impl<'a> QueueHead<'a> {
    /// Builds a head from the job's spec alone, without examining nodes.
    pub(crate) fn for_job(state: &'a State, queues: &QueueAccounts<'a>, job: &'a Job) -> Self {
        let (queue, team) = queues.team_queue_of(&job.spec);
        Self {
            queue,
            team,
            job: Some(job),
            milligpu: job.spec.min_milligpu(),
            models: UsableModels::from_spec(state, &job.spec),
        }
    }
}
