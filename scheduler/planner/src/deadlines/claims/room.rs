//! Makes room for an urgent job in a pool at `max_nodes`. Only urgent jobs are evicted for it.

use std::collections::BTreeSet;

use berth_state::{Job, Node, State};
use berth_types::NodeId;

use super::{ClaimOption, ClaimOutcome, ClaimSearch, NodeClaims};

/// The nodes that a job could have given back.
#[derive(Default)]
struct ReplaceableNodes<'a> {
    idle: Vec<NodeId>,
    /// Those on which it runs, alone or with other urgent jobs of its user.
    occupied: Vec<&'a Node>,
}

impl<'a> ClaimSearch<'a> {
    /// Gives back nodes if that makes all the room that the job needs.
    pub(super) fn make_room(
        &mut self,
        job: &'a Job,
        option: ClaimOption,
        claims: &mut NodeClaims,
    ) -> ClaimOutcome {
        let ReplaceableNodes { idle, occupied } = self.replaceable_nodes(job, &option, claims);
        let missing = option.excess as usize - idle.len();
        if occupied.len() < missing {
            self.blocked.push((job, option));
            return ClaimOutcome::Blocked;
        }
        self.promise(&option, claims);
        let pool = self.supplies[option.supply].pool;
        // Even an empty entry keeps the policy from filling the room that there is.
        claims
            .surplus
            .entry(pool.name.clone())
            .or_default()
            .extend(idle);
        if missing == 0 {
            return ClaimOutcome::Blocked;
        }
        let jobs = occupied[..missing].iter().flat_map(|node| node.jobs.keys());
        ClaimOutcome::MustVacate(jobs.copied().collect())
    }

    /// Collects room for the blocked jobs as other jobs end. This comes last, so that they make no other urgent job late.
    pub(in crate::deadlines) fn collect_room(mut self, claims: &mut NodeClaims) {
        for (job, option) in std::mem::take(&mut self.blocked) {
            let pool = self.supplies[option.supply].pool;
            let mut nodes = self.view.state.nodes.values();
            // With no end to wait for, jobs would hold each other's nodes for ever.
            if pool.provisioning == 0 && !nodes.any(|node| !node.is_idle() && pool.owns(&node.spec))
            {
                continue;
            }
            self.promise(&option, claims);
            let idle = self.replaceable_nodes(job, &option, claims).idle;
            let above_minimum = (pool.nodes + pool.provisioning).saturating_sub(pool.min_nodes);
            let surplus = claims.surplus.entry(pool.name.clone()).or_default();
            for node in idle {
                if surplus.len() < above_minimum as usize {
                    surplus.insert(node);
                } else {
                    claims.held.insert(node);
                }
            }
        }
    }

    /// Returns no more idle nodes than the option's excess.
    fn replaceable_nodes(
        &self,
        job: &Job,
        option: &ClaimOption,
        claims: &NodeClaims,
    ) -> ReplaceableNodes<'a> {
        let view = self.view;
        let pool = self.supplies[option.supply].pool;
        let mut needed = sole_checkpoint_holders(&view.state);
        needed.extend(&self.taken);
        needed.extend(option.tasks.iter().map(|task| task.node));
        let mut found = ReplaceableNodes::default();
        for node in view.state.nodes.values() {
            if !node.is_schedulable()
                || !pool.owns(&node.spec)
                || needed.contains(&node.id)
                || claims.held.contains(&node.id)
                || claims.is_surplus(node.id)
                || !self.precedence.goes_first(job, &node.spec)
            {
                continue;
            }
            if node.is_idle() {
                found.idle.push(node.id);
            } else if node.jobs.contains_key(&job.id)
                && node
                    .jobs
                    .keys()
                    .all(|id| self.precedence.is_urgent_for(*id, &job.spec.user))
            {
                found.occupied.push(node);
            }
        }
        found.idle.truncate(option.excess as usize);
        found
    }
}

/// The nodes that a leader does not release, because a job's newest checkpoint is nowhere else.
fn sole_checkpoint_holders(state: &State) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    let mut last_job = None;
    // In reverse key order, each job's newest checkpoint comes first.
    for (key, copies) in state.checkpoint_copies.iter().rev() {
        if last_job != Some(key.job)
            && !state.job_stores.contains_key(&key.job)
            && copies.holders().count() == 1
        {
            nodes.extend(copies.holders());
        }
        last_job = Some(key.job);
    }
    nodes
}
