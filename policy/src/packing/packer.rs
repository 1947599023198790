//! The loop that all packing policies share: jobs in queue order, each worker on the node with the highest score.
//!
//! A job's workers are placed all or none, and an elastic job at the largest size that fits. Whole-GPU workers are
//! placed in batches as large as any node holds, so that gangs stay compact.
//!
//! A job that does not fit is left to the planner, whose backfill reservation keeps large jobs from starving. A job
//! that asked to start now or never is rejected. A job with a topology constraint stays in the domain of its first
//! worker, and is left to the planner if the best few domains are too full.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::policy::{
    BackfillMode, ClusterSnapshot, Policy, PolicyAction, Proposal, ProposedBundle, RemainingJobs,
};
use berth_planner::{Job, PendingCursor};
use berth_types::{
    Epoch, GpuShare, JobId, MILLI, NodeSpec, Rank, TaskPlacement, TopologyScope, WorkerResources,
};
use rand_chacha::ChaCha8Rng;

use super::cluster::{NodeScale, PackingCluster};
use super::node::PackingNode;
use super::request::PackingRequest;

/// Limit on jobs placed per round, equal to the starts in one plan.
const MAX_PLACED: usize = 512;
/// Limit per round on unplaced jobs with several groups or with `within`, each of which costs a search of its own.
const MAX_FAILED_SEARCHES: usize = 512;
/// Limit on distinct requests cached between rounds, so that memory stays bounded whatever users submit.
const MAX_CACHED_REQUESTS: usize = 512;
/// Limit on distinct requests within a round, during which none is evicted. Each takes 16 bytes per node.
const MAX_REQUESTS_PER_ROUND: usize = 2_048;
/// Limit on a job's workers that are tried on one node together.
const MAX_BATCH: u32 = 16;

/// Limit on the topology domains tried for a job with `within`.
const MAX_DOMAINS: usize = 8;

/// Scores nodes for a request, and picks the GPUs on the chosen node.
pub trait PackingRule: Send {
    /// The policy's name, as configured and displayed.
    fn name(&self) -> &'static str;

    /// Called before each round. Returns true if cached scores are now invalid.
    fn observe(&mut self, _view: &ClusterSnapshot, _cluster: &PackingCluster) -> bool {
        false
    }

    /// True if a round's starts should be placed again, largest first.
    fn repacks(&self) -> bool {
        false
    }

    /// Scores a node on which `request` fits. Higher is better.
    fn score(&self, node: &PackingNode, request: &PackingRequest, scale: NodeScale) -> i32;

    /// Returns the indices of the GPUs that `request` gets, ascending.
    fn pick_gpus(
        &self,
        node: &PackingNode,
        request: &PackingRequest,
        _rng: &mut ChaCha8Rng,
    ) -> Vec<u16> {
        node.tightest_gpus(request)
    }

    /// Returns the index of the chosen node: by default the highest score, with ties to the node that registered first.
    fn pick_node(&self, scores: &[CachedScore], _rng: &mut ChaCha8Rng) -> Option<usize> {
        let mut best: Option<(i32, usize)> = None;
        for (index, cached) in scores.iter().enumerate() {
            if let Some(score) = cached.score()
                && best.is_none_or(|(top, _)| score > top)
            {
                best = Some((score, index));
            }
        }
        best.map(|(_, index)| index)
    }
}

/// A node's score, valid for one version of that node.
#[derive(Clone, Copy, Debug)]
pub struct CachedScore {
    version: u64,
    score: i32,
}

/// The score of a node on which the request does not fit.
const DOES_NOT_FIT: i32 = i32::MIN;

impl CachedScore {
    /// Returns `None` if the request does not fit on the node.
    pub fn score(&self) -> Option<i32> {
        (self.score != DOES_NOT_FIT).then_some(self.score)
    }
}

/// A request, with its score on every node.
#[derive(Debug)]
struct ScoreRow {
    request: PackingRequest,
    scores: Vec<CachedScore>,
    /// The smallest worker count that is known not to fit in this round.
    min_unplaceable: Option<u32>,
}

/// The policy that packs by rule `R`.
#[derive(Debug)]
pub struct BinPacker<R> {
    rule: R,
    cluster: PackingCluster,
    rows: Vec<ScoreRow>,
    row_by_request: BTreeMap<PackingRequest, usize>,
}

struct PackedJob {
    tasks: Vec<TaskPlacement>,
    /// Workers by group.
    sizes: Vec<u32>,
    /// Score of the last node chosen.
    score: i32,
}

/// Restricts the nodes that a job's next workers may use.
#[derive(Default)]
struct NodeFilter {
    /// A gang needs a rendezvous port, and any of its nodes may get rank 0.
    needs_port: bool,
    within: Option<TopologyScope>,
    /// The first worker's node, if the others must stay in its domain.
    anchor: Option<Arc<NodeSpec>>,
    /// Nodes whose domains had too little capacity.
    failed_anchors: Vec<Arc<NodeSpec>>,
}

impl NodeFilter {
    fn allows(&self, node: &PackingNode) -> bool {
        let is_near = |anchor: &Arc<NodeSpec>| {
            self.within
                .is_some_and(|within| within.is_same_domain(anchor, &node.record.spec))
        };
        if self.needs_port && !node.has_port() {
            return false;
        }
        match &self.anchor {
            Some(anchor) => is_near(anchor),
            None => !self.failed_anchors.iter().any(is_near),
        }
    }
}

impl<R: PackingRule> BinPacker<R> {
    pub fn new(rule: R) -> Self {
        Self {
            rule,
            cluster: PackingCluster::default(),
            rows: Vec::new(),
            row_by_request: BTreeMap::new(),
        }
    }

    /// Proposes a start, with a placement if the job fits beside those placed since the last
    /// [`refresh`](Self::refresh).
    pub(crate) fn propose_start(&mut self, job: &Job, rng: &mut ChaCha8Rng) -> ProposedBundle {
        match self.place_job(job, None, rng) {
            Some(packed) => start_at(job.id, packed, self.rule.name()),
            None => unplaced_bundle(job),
        }
    }

    /// Begins a round.
    pub(crate) fn refresh(&mut self, view: &ClusterSnapshot) {
        let renumbered = self.cluster.refresh(&view.state);
        let rescored = self.rule.observe(view, &self.cluster);
        if self.rows.len() > MAX_CACHED_REQUESTS {
            self.rows.clear();
            self.row_by_request.clear();
        }
        for row in &mut self.rows {
            row.min_unplaceable = None;
            if renumbered || rescored {
                row.scores.clear();
            }
        }
    }

    /// Places `requests` one by one, and returns which of them fit. Nothing queues or ends, which makes this the
    /// quickest way to evaluate a rule.
    pub fn fill(
        &mut self,
        view: &ClusterSnapshot,
        requests: &[&PackingRequest],
        rng: &mut ChaCha8Rng,
    ) -> Vec<bool> {
        self.refresh(view);
        let mut place = |request: &PackingRequest| {
            let row = self.row_index(request);
            let Some(node) = self.pick_node(row, &NodeFilter::default(), rng) else {
                return false;
            };
            let gpus = self
                .rule
                .pick_gpus(&self.cluster.nodes()[node], request, rng);
            self.cluster.allocate(node, request, &gpus);
            true
        };
        requests.iter().map(|request| place(request)).collect()
    }

    /// Returns the row for `request`, adding one if needed.
    fn row_index(&mut self, request: &PackingRequest) -> usize {
        if let Some(&row) = self.row_by_request.get(request) {
            return row;
        }
        let row = self.rows.len();
        self.rows.push(ScoreRow {
            request: request.clone(),
            scores: Vec::new(),
            min_unplaceable: None,
        });
        self.row_by_request.insert(request.clone(), row);
        row
    }

    /// Places a job at `sizes`, or without them at the largest size that fits.
    fn place_job(
        &mut self,
        job: &Job,
        sizes: Option<&[u32]>,
        rng: &mut ChaCha8Rng,
    ) -> Option<PackedJob> {
        let groups = &job.spec.groups;
        if self.is_unplaceable(job) {
            return None;
        }
        let mut filter = NodeFilter {
            needs_port: groups.len() > 1 || groups.iter().any(|group| group.max_workers > 1),
            within: job.spec.within(),
            ..NodeFilter::default()
        };
        while filter.failed_anchors.len() < MAX_DOMAINS {
            if let Some(packed) = self.place_groups(job, sizes, &mut filter, rng) {
                return Some(packed);
            }
            // Try another domain. Without an anchor, no domain was chosen, so a retry would fail too.
            let anchor = filter.anchor.take()?;
            filter.failed_anchors.push(anchor);
        }
        None
    }

    /// Places all of a job's groups, or none.
    fn place_groups(
        &mut self,
        job: &Job,
        sizes: Option<&[u32]>,
        filter: &mut NodeFilter,
        rng: &mut ChaCha8Rng,
    ) -> Option<PackedJob> {
        let groups = &job.spec.groups;
        let requests: Vec<PackingRequest> = groups.iter().map(PackingRequest::for_worker).collect();
        let savepoint = self.cluster.savepoint();
        let mut packed = PackedJob {
            tasks: Vec::new(),
            sizes: Vec::new(),
            score: 0,
        };
        for (index, (group, request)) in groups.iter().zip(&requests).enumerate() {
            let max_workers = sizes.map_or(group.max_workers, |sizes| sizes[index]);
            let min_workers = sizes.map_or(group.min_workers, |sizes| sizes[index]);
            let size = self.place_group(index, request, max_workers, filter, &mut packed, rng);
            if size < min_workers {
                self.cluster.roll_back(savepoint);
                // The failure applies to other jobs only if neither another group nor the filter caused it.
                if groups.len() == 1 && self.allows_all(filter) {
                    let row = self.row_index(request);
                    self.rows[row].min_unplaceable = Some(size + 1);
                }
                return None;
            }
            packed.sizes.push(size);
        }
        Some(packed)
    }

    /// True if an equal request has already failed in this round with no more workers. Nothing is freed within a round.
    fn is_unplaceable(&self, job: &Job) -> bool {
        job.spec.groups.iter().any(|group| {
            self.row_by_request
                .get(&PackingRequest::for_worker(group))
                .and_then(|&row| self.rows[row].min_unplaceable)
                .is_some_and(|workers| group.min_workers >= workers)
        })
    }

    /// Places up to `max_workers` of a group in node-sized batches, and returns how many it placed.
    fn place_group(
        &mut self,
        group: usize,
        request: &PackingRequest,
        max_workers: u32,
        filter: &mut NodeFilter,
        packed: &mut PackedJob,
        rng: &mut ChaCha8Rng,
    ) -> u32 {
        let mut size = 0;
        let node_gpus = self.cluster.scale().milligpu / MILLI;
        let mut batch = if request.is_fraction() || request.gpus == 0 {
            1
        } else {
            (node_gpus / request.gpus).clamp(1, MAX_BATCH)
        };
        while size < max_workers {
            batch = batch.min(max_workers - size);
            let combined = request.for_workers(batch);
            let row = self.row_index(&combined);
            let Some(node) = self.pick_node(row, filter, rng) else {
                if batch == 1 {
                    break;
                }
                batch -= 1;
                continue;
            };

            let chosen = &self.cluster.nodes()[node];
            if filter.within.is_some() && filter.anchor.is_none() {
                filter.anchor = Some(Arc::clone(&chosen.record.spec));
            }
            let gpus = self.rule.pick_gpus(chosen, &combined, rng);
            packed.score = self.rows[row].scores[node].score;
            let mut gpus_by_worker = gpus.chunks((request.gpus as usize).max(1));
            for _ in 0..batch {
                let worker_gpus = gpus_by_worker.next().unwrap_or_default();
                let share = |&gpu: &u16| GpuShare {
                    gpu,
                    milligpu: request.milligpu_each,
                };
                packed.tasks.push(TaskPlacement {
                    rank: Rank(u32::try_from(packed.tasks.len()).unwrap_or(u32::MAX)),
                    group: u16::try_from(group).unwrap_or(u16::MAX),
                    node: chosen.id,
                    gpus: worker_gpus.iter().map(share).collect(),
                    slice_milligpu: 0,
                });
            }
            self.cluster.allocate(node, &combined, &gpus);
            size += batch;
        }
        size
    }

    /// Places this round's jobs again, largest first. If any no longer fits, the original placements stand.
    fn repack(&mut self, jobs: &mut [(&Job, PackedJob)], rng: &mut ChaCha8Rng) {
        self.cluster.roll_back_all();
        for row in &mut self.rows {
            row.min_unplaceable = None;
        }
        let mut repacked: Vec<Option<PackedJob>> = jobs.iter().map(|_| None).collect();
        for index in largest_first(jobs) {
            let (job, packed) = &jobs[index];
            repacked[index] = self.place_job(job, Some(&packed.sizes), rng);
            if repacked[index].is_none() {
                return;
            }
        }
        for ((_, packed), better) in jobs.iter_mut().zip(repacked.into_iter().flatten()) {
            *packed = better;
        }
    }

    fn allows_all(&self, filter: &NodeFilter) -> bool {
        let mut nodes = self.cluster.nodes().iter();
        filter.within.is_none() && (!filter.needs_port || nodes.all(PackingNode::has_port))
    }

    /// Returns the best node for the request in `row`. Only nodes that have changed are rescored.
    fn pick_node(
        &mut self,
        row: usize,
        filter: &NodeFilter,
        rng: &mut ChaCha8Rng,
    ) -> Option<usize> {
        let allows_all = self.allows_all(filter);
        let row = &mut self.rows[row];
        let nodes = self.cluster.nodes();
        // No node has version 0, so new entries are always scored.
        let stale = CachedScore {
            version: 0,
            score: 0,
        };
        row.scores.resize(nodes.len(), stale);
        let versions = self.cluster.versions();
        for ((cached, node), &version) in row.scores.iter_mut().zip(nodes).zip(versions) {
            if cached.version == version {
                continue;
            }
            let score = if node.fits(&row.request) {
                self.rule.score(node, &row.request, self.cluster.scale())
            } else {
                DOES_NOT_FIT
            };
            *cached = CachedScore { version, score };
        }

        if allows_all {
            return self.rule.pick_node(&row.scores, rng);
        }
        let mut allowed = row.scores.clone();
        for (cached, node) in allowed.iter_mut().zip(nodes) {
            if !filter.allows(node) {
                cached.score = DOES_NOT_FIT;
            }
        }
        self.rule.pick_node(&allowed, rng)
    }
}

impl<R: PackingRule> Policy for BinPacker<R> {
    fn name(&self) -> &str {
        self.rule.name()
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        self.refresh(view);
        let mut admitted: Vec<(&Job, PackedJob)> = Vec::new();
        let mut failed_searches = 0;
        let mut last_decided = None;
        let mut is_complete = true;
        let mut cursor = PendingCursor::new(view.state.request_groups.iter(), None);
        while let Some((key, group)) = cursor.pop() {
            let is_over_budget =
                failed_searches >= MAX_FAILED_SEARCHES || self.rows.len() >= MAX_REQUESTS_PER_ROUND;
            if admitted.len() >= MAX_PLACED || is_over_budget {
                is_complete = false;
                break;
            }
            let job = view.state.jobs.get(&key.job);
            let Some(job) = job.filter(|job| is_startable(job, view)) else {
                cursor.advance(group);
                continue;
            };
            if let Some(packed) = self.place_job(job, None, rng) {
                admitted.push((job, packed));
                last_decided = Some(key);
            } else {
                let has_domain = job.spec.within().is_some();
                if job.spec.groups.len() > 1 || has_domain {
                    failed_searches += 1;
                }
                if is_now_or_never(job) {
                    last_decided = Some(key);
                }
                // Not advancing the cursor skips the remaining jobs with this request, which would fail too.
                if cursor.request_key(group).is_plain() && (has_domain || self.is_unplaceable(job))
                {
                    continue;
                }
            }
            cursor.advance(group);
        }
        if self.rule.repacks() && admitted.len() > 1 {
            self.repack(&mut admitted, rng);
        }

        let mut admitted = admitted.into_iter().peekable();
        let bundle = |job: &Arc<Job>| match admitted.next_if(|(next, _)| next.id == job.id) {
            Some((_, packed)) => start_at(job.id, packed, self.rule.name()),
            // A job is rejected only if the search reached the end of the queue.
            None if is_complete && is_startable(job, view) => unplaced_bundle(job),
            None => ProposedBundle::start(job.id),
        };
        // Jobs after the last placed or rejected one need no bundle, since the planner takes them in queue order.
        let pending = view.state.pending.iter();
        let pending = pending.take_while(|key| last_decided.is_some_and(|last| **key <= last));
        Proposal {
            bundles: pending
                .filter_map(|key| view.state.jobs.get(&key.job))
                .map(bundle)
                .collect(),
            remaining: RemainingJobs::InQueueOrder,
            backfill: BackfillMode::BehindReservation,
            ..Proposal::default()
        }
    }
}

/// True unless the job is deferred or already has a nominated placement.
fn is_startable(job: &Job, view: &ClusterSnapshot) -> bool {
    job.not_before_ms <= view.now_ms && !view.state.nominations.contains_key(&job.id)
}

/// Returns the indices of `jobs` by descending demand.
fn largest_first(jobs: &[(&Job, PackedJob)]) -> Vec<usize> {
    let mut order: Vec<usize> = (0..jobs.len()).collect();
    order.sort_by_cached_key(|&index| {
        let (job, packed) = &jobs[index];
        Reverse(demand(job, &packed.sizes))
    });
    order
}

/// Sort key: total GPUs, then GPUs of the largest worker, then total CPUs.
fn demand(job: &Job, sizes: &[u32]) -> (u64, u32, u64) {
    let groups = &job.spec.groups;
    let total = |amount: fn(&WorkerResources) -> u32| -> u64 {
        groups
            .iter()
            .zip(sizes)
            .map(|(group, &size)| u64::from(amount(&group.resources)) * u64::from(size))
            .sum()
    };
    let largest_worker = groups.iter().map(|group| group.resources.milligpu).max();
    (
        total(|r| r.milligpu),
        largest_worker.unwrap_or(0),
        total(|r| r.millicpu),
    )
}

fn start_at(job: JobId, packed: PackedJob, rule: &str) -> ProposedBundle {
    ProposedBundle {
        actions: vec![PolicyAction::Start {
            job,
            workers: None,
            slots: Some(packed.tasks),
        }],
        score: f64::from(packed.score),
        reason: format!("{rule}, score {}", packed.score),
    }
}

/// `start_now` applies only to a job's first attempt.
fn is_now_or_never(job: &Job) -> bool {
    job.spec.start_now && job.epoch == Epoch(0)
}

/// Rejects a now-or-never job, and leaves any other to the planner.
fn unplaced_bundle(job: &Job) -> ProposedBundle {
    // With `within`, not every domain was tried, so the planner decides.
    if is_now_or_never(job) && job.spec.within().is_none() {
        // The planner rejects a now-or-never job that is told to wait.
        return ProposedBundle {
            actions: vec![PolicyAction::Wait(job.id)],
            score: 0.0,
            reason: "no node has room for it now".to_owned(),
        };
    }
    ProposedBundle::start(job.id)
}
