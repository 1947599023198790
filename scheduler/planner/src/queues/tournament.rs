//! Whose turn it is among lanes: what a quota covers, then the higher class, then fair share down the tree of teams, then between queues.
//!
//! Each team has a heap of its own lanes and of the teams below it, and enters its parent's heap with its best lane. A start changes only
//! the teams above its lane, so a turn costs the depth of the tree.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use berth_state::{Job, State};
use berth_types::TeamId;

use super::{QueueIndex, Queues, Turn};
use crate::teams::models::UsableModels;

/// A lane's next job.
#[derive(Clone, Debug, Default)]
pub(crate) struct Head<'a> {
    pub(crate) lane: (QueueIndex, TeamId),
    pub(crate) job: Option<&'a Job>,
    pub(crate) milligpu: u64,
    pub(crate) models: UsableModels<'a>,
}

/// The least goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    /// Shares of different models do not compare. So a job that can take no free GPU is passed early, to get at those behind it.
    may_fit: bool,
    borrows: bool,
    class: Reverse<(i32, i32)>,
    served: u128,
    turn: Option<Turn>,
    /// Among equals, the oldest job goes first.
    job: berth_types::JobId,
    lane: usize,
}

pub(crate) struct Tournament<'a> {
    state: &'a State,
    heads: Vec<Head<'a>>,
    /// By team.
    heaps: Vec<BinaryHeap<Reverse<Entry>>>,
}

impl<'a> Tournament<'a> {
    /// With the head of each lane that has one.
    pub(crate) fn new(state: &'a State, queues: &Queues<'a>, heads: Vec<Option<Head<'a>>>) -> Self {
        let tree = &state.teams.tree;
        let mut all = Self {
            state,
            heads: vec![Head::default(); heads.len()],
            heaps: vec![BinaryHeap::new(); tree.id_count()],
        };
        let mut teams = BTreeSet::new();
        for (lane, head) in heads
            .into_iter()
            .enumerate()
            .filter_map(|(lane, head)| Some((lane, head?)))
        {
            teams.insert((tree.lineage(head.lane.1).count(), head.lane.1));
            all.enter_lane(queues, lane, head);
        }
        while let Some((depth @ 1.., team)) = teams.pop_last() {
            teams.extend(
                all.enter_team(queues, team)
                    .map(|parent| (depth - 1, parent)),
            );
        }
        all
    }

    /// Jobs of a preemptible class have no claim to a quota.
    fn claimed_milligpu(&self, head: &Head<'_>) -> u64 {
        let is_preemptible = head
            .job
            .is_some_and(|job| self.state.is_preemptible(&job.spec) == Some(true));
        if is_preemptible { 0 } else { head.milligpu }
    }

    fn enter_lane(&mut self, queues: &Queues<'a>, lane: usize, head: Head<'a>) {
        let ((queue, team), teams) = (head.lane, queues.teams.as_ref());
        let turn = (!queues.is_empty()).then(|| queues.turn(queue, head.milligpu));
        let entry = Entry {
            may_fit: !head.models.are_busy,
            borrows: turn.is_none_or(|turn| turn.borrows)
                || teams.is_some() && self.claimed_milligpu(&head) == 0,
            class: Reverse(
                teams
                    .and(head.job)
                    .map_or((0, 0), |job| self.state.class_of(&job.spec)),
            ),
            served: teams.map_or(0, |teams| teams.served_itself(team, &head.models).total),
            turn,
            job: head.job.map(|job| job.id).unwrap_or_default(),
            lane,
        };
        self.heap(team).push(Reverse(entry));
        self.heads[lane] = head;
    }

    /// Returns its parent.
    fn enter_team(&mut self, queues: &Queues<'a>, team: TeamId) -> Option<TeamId> {
        let (team, teams) = self.state.teams.tree.get(team).zip(queues.teams.as_ref())?;
        if let Some(Reverse(mut entry)) = self.heap(team.id).peek().copied() {
            let head = &self.heads[entry.lane];
            let is_usable = |model: &str| head.models.all.contains(&model);
            entry.borrows =
                entry.borrows && !teams.covers(team, self.claimed_milligpu(head), is_usable);
            (entry.served, entry.turn) = (
                teams.rank(team, head.lane.1, &head.models, &queues.passed),
                None,
            );
            self.heap(team.parent).push(Reverse(entry));
        }
        Some(team.parent)
    }

    fn heap(&mut self, team: TeamId) -> &mut BinaryHeap<Reverse<Entry>> {
        &mut self.heaps[self
            .state
            .teams
            .tree
            .get(team)
            .map_or(0, |team| team.id.index())]
    }

    /// The lane whose turn it is. [`put_back`](Self::put_back) must follow.
    pub(crate) fn take(&mut self) -> Option<usize> {
        let Reverse(Entry { lane, .. }) = self.heap(TeamId::ROOT).pop()?;
        for team in self.state.teams.tree.lineage(self.heads[lane].lane.1) {
            self.heap(team.id).pop();
        }
        Some(lane)
    }

    /// With the lane's next job, if it has one.
    pub(crate) fn put_back(&mut self, queues: &Queues<'a>, lane: usize, head: Option<Head<'a>>) {
        let mut team = self.heads[lane].lane.1;
        if let Some(head) = head {
            self.enter_lane(queues, lane, head);
        }
        while let Some(parent) = self.enter_team(queues, team) {
            team = parent;
        }
    }

    /// Which other team or queue goes before a job, and why, if one does.
    pub(crate) fn who_goes_first(
        state: &'a State,
        queues: &Queues<'a>,
        job: &'a Job,
    ) -> Option<String> {
        let own = queues.lane_of(&job.spec);
        let heads = state
            .lines
            .values()
            .filter_map(|line| state.job(line.get_min()?.job))
            .map(AsRef::as_ref);
        let rivals = heads.filter(|other: &&Job| {
            queues.lane_of(&other.spec) != own
                && state.suspension(&other.spec).is_none()
                && queues
                    .teams
                    .as_ref()
                    .is_none_or(|teams| teams.least_excess(other).is_none())
        });
        let best = |jobs: &[&'a Job]| {
            let heads = jobs.iter().map(|job| Some(Head::of(state, queues, job)));
            Self::new(state, queues, heads.collect()).heaps[0]
                .pop()
                .map(|Reverse(entry)| entry)
        };
        let jobs = Vec::from_iter([job].into_iter().chain(rivals));
        let (alone, first) = (
            best(&jobs[..1])?,
            best(&jobs).filter(|first| first.lane > 0)?,
        );
        let why = if alone.borrows && !first.borrows {
            "whose quota covers what it asks for"
        } else if first.class < alone.class {
            "whose next job has a higher QOS or queue tier"
        } else {
            "which has used less of its fair share"
        };
        let other = &jobs[first.lane].spec;
        let level = crate::teams::branch(state, other.team(), own.1).last();
        Some(
            match level.or(state
                .teams
                .tree
                .get(other.team())
                .filter(|team| team.id != own.1))
            {
                Some(team) => format!("behind team {}, {why}", team.name),
                None => format!("behind queue {}, {why}", queues.name_of(other)),
            },
        )
    }
}

impl<'a> Head<'a> {
    /// By what the job names, without a look at nodes.
    pub(crate) fn of(state: &'a State, queues: &Queues<'a>, job: &'a Job) -> Self {
        Self {
            lane: queues.lane_of(&job.spec),
            job: Some(job),
            milligpu: job.spec.min_milligpu(),
            models: UsableModels::named(state, &job.spec),
        }
    }
}
