//! Finds the nodes that jobs need, by planning on a cluster with hypothetical nodes.
//!
//! The planner decides what would start, so every kind of work counts, and no job that a hold or a limit keeps waiting.

use std::collections::{BTreeMap, BTreeSet};

use berth_planner::policy::{
    BackfillMode, ClusterSnapshot, LaunchRequest, NodePool, PolicyAction, Proposal, RemainingJobs,
};
use berth_planner::{
    Job, Node, Plan, PlanLimits, State, WhatIfCluster, deadline_slack_ms, is_evictable,
    live_placements,
};
use berth_types::{JobId, NodeId, TaskPlacement};

use super::offerings::PricedOffering;

/// Limit on the nodes that are imagined only to reach the names that a job lists.
const MAX_NAMED_NODES: u32 = 1_024;

/// A copy of the cluster in which the launches so far have arrived, and their jobs have started.
#[derive(Clone)]
pub(super) struct NodeDemand<'v> {
    pub(super) view: &'v ClusterSnapshot,
    proposal: &'v Proposal,
    pub(super) offerings: &'v [PricedOffering<'v>],
    pub(super) what_if: WhatIfCluster,
    /// How many more nodes each pool may launch.
    pub(super) headroom: BTreeMap<&'v str, u32>,
    /// The pools that lack room for all waiting jobs, so that a job which gives up its turn may not get another.
    pub(super) crowded: BTreeSet<&'v str>,
    /// The offering of each hypothetical node.
    imagined: BTreeMap<NodeId, usize>,
    /// Hypothetical nodes that are neither booting nor part of a launch.
    unclaimed: BTreeSet<NodeId>,
    pub(super) launches: Vec<LaunchRequest>,
    pub(super) waits_for_spot: BTreeMap<JobId, String>,
}

impl<'v> NodeDemand<'v> {
    pub(super) fn new(
        view: &'v ClusterSnapshot,
        proposal: &'v Proposal,
        offerings: &'v [PricedOffering<'v>],
    ) -> Self {
        let mut demand = Self {
            view,
            proposal,
            offerings,
            what_if: WhatIfCluster::new(view),
            headroom: BTreeMap::new(),
            crowded: BTreeSet::new(),
            imagined: BTreeMap::new(),
            unclaimed: BTreeSet::new(),
            launches: Vec::new(),
            waits_for_spot: BTreeMap::new(),
        };
        demand
            .what_if
            .assume_builds(view.state.nodes.keys().copied());
        for pool in view.pools.iter() {
            // A size that the inner policy has set stands.
            if !proposal.pools.contains_key(&pool.name) {
                let room = pool
                    .max_nodes
                    .saturating_sub(pool.nodes + pool.provisioning);
                demand.headroom.insert(&pool.name, room);
            }
            for (index, priced) in offerings.iter().enumerate() {
                if priced.pool.name == pool.name {
                    demand.imagine(index, priced.offering.booting);
                }
            }
        }
        demand.unclaimed.clear();
        demand
    }

    pub(super) fn state(&self) -> &State {
        &self.what_if.view().state
    }

    pub(super) fn headroom_of(&self, pool: &NodePool) -> u32 {
        self.headroom.get(pool.name.as_str()).copied().unwrap_or(0)
    }

    pub(super) fn is_imagined(&self, node: NodeId) -> bool {
        self.imagined.contains_key(&node)
    }

    /// True if the job has got a place that it lacks in the real cluster.
    pub(super) fn is_served(&self, job: &Job) -> bool {
        let state = self.state();
        let has_started = job.is_pending() && state.active.contains(&job.id);
        has_started || state.nominations.contains_key(&job.id)
    }

    /// Returns the nodes that would have a job.
    pub(super) fn used_nodes(&self) -> BTreeSet<NodeId> {
        let state = self.state();
        let busy = state.nodes.values().filter(|node| !node.jobs.is_empty());
        let mut used: BTreeSet<NodeId> = busy.map(|node| node.id).collect();
        for (job, nomination) in &state.nominations {
            if self.must_move(*job) {
                used.extend(nomination.placements.iter().map(|task| task.node));
            }
        }
        used
    }

    /// Returns the running jobs that a drain or a scaling request has to move, and that have no place yet.
    pub(super) fn displaced_jobs(&self) -> Vec<&'v Job> {
        let real = &self.view.state;
        let mut ids: BTreeSet<JobId> = real.next_specs.keys().copied().collect();
        if real.index.nodes.evicting > 0 {
            for node in real.nodes.values().filter(|node| is_evicting(node)) {
                ids.extend(node.jobs.keys());
            }
        }
        let jobs = ids.iter().filter_map(|id| real.job(*id)).map(|job| &**job);
        jobs.filter(|job| is_evictable(real, job) && !self.is_served(job))
            .collect()
    }

    /// True if a drain, a scaling request or its deadline needs a running job elsewhere.
    fn must_move(&self, id: JobId) -> bool {
        let real = &self.view.state;
        let Some(job) = real.job(id) else {
            return false;
        };
        let is_urgent = deadline_slack_ms(self.view, job) == Some(0);
        let tasks = live_placements(job);
        let mut nodes = tasks.iter().filter_map(|task| real.nodes.get(&task.node));
        real.next_specs.contains_key(&id)
            || nodes.any(|node| is_evicting(node) || (is_urgent && node.spec.admission.spot))
    }

    /// Adds nodes that jobs may claim: `count`, or all that the pool may have if jobs ask for them by name.
    pub(super) fn imagine_for(&mut self, offering: usize, mut count: u32) {
        let priced = &self.offerings[offering];
        let mut listed = self.view.state.node_references.keys();
        if listed.any(|name| priced.has_name(name)) {
            count = count.max(MAX_NAMED_NODES);
        }
        self.imagine(offering, count.min(self.headroom_of(priced.pool)));
    }

    fn imagine(&mut self, offering: usize, count: u32) {
        if count == 0 {
            return;
        }
        let priced = &self.offerings[offering];
        for id in self
            .what_if
            .add_pool_nodes(priced.pool, &priced.offering.template, count)
        {
            self.imagined.insert(id, offering);
            self.unclaimed.insert(id);
        }
    }

    /// Removes the hypothetical nodes that no job has taken, which frees their names.
    pub(super) fn drop_unclaimed(&mut self) {
        for id in std::mem::take(&mut self.unclaimed) {
            self.imagined.remove(&id);
            self.what_if.lose_node(id);
        }
    }

    /// Launches what `jobs` need of up to `count` nodes of an offering. `None` stands for all jobs.
    pub(super) fn offer(&mut self, offering: usize, count: u32, jobs: Option<&BTreeSet<JobId>>) {
        let priced = &self.offerings[offering];
        // Even in a full pool, chosen jobs may take the idle nodes that they had declined.
        let has_room = self.headroom_of(priced.pool) > 0 || jobs.is_some();
        let limit = priced
            .pool
            .max_launch_size(priced.offering, self.view.now_ms);
        let count = count.min(limit);
        if count > 0 && has_room {
            self.imagine_for(offering, count);
            self.start_jobs(jobs, &BTreeMap::new());
        }
    }

    /// Offers each pool to all jobs, cheapest first. A gang may span pools.
    pub(super) fn offer_all(&mut self) {
        for offering in 0..self.offerings.len() {
            let state = self.state();
            let pending = state.pending.iter().filter_map(|key| state.job(key.job));
            let mut workers: u32 = 0;
            for job in pending {
                workers = workers.saturating_add(job.spec.min_workers());
            }
            for job in self.displaced_jobs() {
                workers = workers.saturating_add(state.next_spec(job).min_workers());
            }
            self.offer(offering, workers, None);
        }
    }

    /// Starts the jobs that fit on present and booting nodes. Those that have waited for spot take no on-demand node
    /// until they are advised to.
    pub(super) fn use_present_nodes(&mut self, waited_for_spot: &BTreeMap<JobId, String>) {
        if !self.state().pending.is_empty() || !self.displaced_jobs().is_empty() {
            self.start_jobs(None, waited_for_spot);
        }
    }

    fn start_jobs(&mut self, jobs: Option<&BTreeSet<JobId>>, waiting: &BTreeMap<JobId, String>) {
        let mut bundles = self.plan_starts(jobs, waiting).bundles;
        bundles.retain(|bundle| {
            bundle.starts.iter().all(|start| {
                // No node is rented to lend it to a running job, or to preempt.
                let is_demand = bundle.evictions.is_empty() || self.must_move(start.job);
                !is_demand || self.claim(start.job, &start.placements)
            })
        });
        self.what_if.apply_bundles(bundles);
    }

    /// Plans in proposal order, and then in queue order.
    fn plan_starts(
        &self,
        jobs: Option<&BTreeSet<JobId>>,
        waiting: &BTreeMap<JobId, String>,
    ) -> Plan {
        let mut greedy = Proposal {
            remaining: RemainingJobs::InQueueOrder,
            backfill: BackfillMode::Greedy,
            ..Proposal::default()
        };
        for (job, pool) in waiting.iter().chain(&self.waits_for_spot) {
            if !self.state().active.contains(job) {
                greedy.waits_for_spot.insert(*job, pool.clone());
            }
        }
        for bundle in &self.proposal.bundles {
            if let [PolicyAction::Start { job, .. }] = bundle.actions.as_slice()
                && jobs.is_none_or(|jobs| jobs.contains(job))
            {
                greedy.bundles.push(bundle.clone());
            }
        }
        let limits = PlanLimits {
            max_starts: usize::MAX,
            explain: false,
            lend_idle_gpus: jobs.is_none(),
            ..PlanLimits::default()
        };
        match jobs {
            Some(jobs) => berth_planner::plan(&self.what_if.with_queue_of(jobs), &greedy, &limits),
            None => berth_planner::plan(self.what_if.view(), &greedy, &limits),
        }
    }

    /// Launches the new nodes of a placement, with one request for each offering. Returns false if a pool lacks room.
    pub(super) fn claim(&mut self, job: JobId, tasks: &[TaskPlacement]) -> bool {
        let offerings = self.offerings;
        let nodes: BTreeSet<NodeId> = tasks.iter().map(|task| task.node).collect();
        let mut counts: BTreeMap<usize, u32> = BTreeMap::new();
        let mut by_pool: BTreeMap<&str, u32> = BTreeMap::new();
        for node in nodes.intersection(&self.unclaimed) {
            let offering = self.imagined[node];
            *counts.entry(offering).or_default() += 1;
            let pool = offerings[offering].pool;
            let total = by_pool.entry(&pool.name).or_default();
            *total += 1;
            if *total > self.headroom_of(pool) {
                return false;
            }
        }
        for (offering, count) in counts {
            self.launch(offerings[offering].request(job, count));
        }
        for node in &nodes {
            self.unclaimed.remove(node);
        }

        // A job whose spot nodes are coming must not take the on-demand nodes that come for another.
        let state = self.state();
        let is_all_spot = nodes
            .iter()
            .all(|node| state.nodes[node].spec.admission.spot);
        if is_all_spot
            && !self.view.state.active.contains(&job)
            && let Some(&offering) = nodes.iter().find_map(|node| self.imagined.get(node))
        {
            self.waits_for_spot
                .insert(job, offerings[offering].pool.name.clone());
        }
        true
    }

    /// Probes an offering, unless a launch will show the same.
    pub(super) fn probe(&mut self, offering: usize, job: JobId, count: u32) {
        if self.needs_probe(offering, count) {
            self.launch(LaunchRequest {
                probe: true,
                ..self.offerings[offering].request(job, count)
            });
        }
    }

    pub(super) fn needs_probe(&self, offering: usize, count: u32) -> bool {
        let PricedOffering { pool, offering, .. } = &self.offerings[offering];
        let mut launches = self.launches.iter();
        offering.booting == 0
            && count <= self.headroom_of(pool)
            && !launches.any(|launch| launch.pool == pool.name && launch.offering == offering.id)
    }

    fn launch(&mut self, request: LaunchRequest) {
        if let Some(headroom) = self.headroom.get_mut(request.pool.as_str()) {
            *headroom -= request.count;
        }
        self.launches.push(request);
    }
}

fn is_evicting(node: &Node) -> bool {
    !node.lost && node.drain.as_ref().is_some_and(|drain| drain.evict)
}
