//! Generates the candidate placements that a [`PlacementScorer`] chooses from.
//!
//! The candidates are the tightest fit overall, which is also the closest in the network, and the tightest fit on each
//! GPU model. Each may have a variant that avoids [`SuspectHardware`], and one on nodes that have the job's datasets.
//! All have the same number of workers.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;

use berth_state::{Job, JobKind, State, milligpu_of};
use berth_types::{GpuShare, JobId, MILLI, NodeId, Rank, TaskPlacement};

use crate::capacity::models::GpuModel;
use crate::capacity::shape::{GpuMatch, RequestShape};
use crate::capacity::{BackfillMask, ClusterCapacity};
use crate::place::locality::has_datasets;
use crate::place::{JobPlacement, place, slots};
use crate::policy::ClusterSnapshot;

/// Maximum number of jobs per round that may wait although they fit. With a longer backlog, no GPU should stay idle.
pub const MAX_DECLINED: usize = 64;
/// Per node class, so that the count does not grow with the cluster.
const MAX_COUNTED_IDLE_NODES: usize = 8;

/// Chooses among candidate placements. A policy passes one to the planner in its [proposal](crate::Proposal::scorer).
///
/// Implementations must be deterministic.
pub trait PlacementScorer: Debug + Send + Sync {
    /// Returns the hardware that candidates should avoid.
    fn suspects(&self) -> &SuspectHardware;

    /// True if each start should trigger another round at once. A job that ends before the next round leaves no trace
    /// of where it ran.
    fn needs_round_after_start(&self) -> bool;

    /// True if the job should also be offered the models that it [avoids](crate::Proposal::avoided_models), which then
    /// only limit its backfill reservation.
    fn considers_avoided_models(&self, job: &Job) -> bool;

    /// Chooses a job's placement. There is always at least one candidate.
    fn choose(
        &self,
        view: &ClusterSnapshot,
        job: &Job,
        candidates: &PlacementCandidates,
        explain: bool,
    ) -> PlacementChoice;
}

/// Compares by identity, so that proposals can be compared.
impl PartialEq for dyn PlacementScorer {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::addr_eq(self, other)
    }
}

/// A node as a whole, or one of its GPUs.
pub type HardwareId = (NodeId, Option<u16>);

/// Hardware that is in service, but slow or likely to fail.
#[derive(Clone, Debug, Default)]
pub struct SuspectHardware {
    worst_first: Vec<HardwareId>,
    all: BTreeSet<HardwareId>,
}

impl SuspectHardware {
    /// If not all hardware can be avoided, earlier entries take precedence.
    pub fn new(worst_first: Vec<HardwareId>) -> Self {
        Self {
            all: worst_first.iter().copied().collect(),
            worst_first,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    fn contains_any(&self, gpus: &[(NodeId, u16)]) -> bool {
        let is_suspect = |&(node, gpu): &(NodeId, u16)| {
            self.all.contains(&(node, None)) || self.all.contains(&(node, Some(gpu)))
        };
        !self.is_empty() && gpus.iter().any(is_suspect)
    }
}

/// A valid placement, with the features that a scorer needs.
#[derive(Clone, Debug)]
pub struct CandidatePlacement {
    pub placement: JobPlacement,
    /// The GPUs that the job may get, sorted. Where a device plugin picks them, these are all GPUs of the node.
    pub gpus: Vec<(NodeId, u16)>,
    /// The GPU models used, as sorted indexes into [`PlacementCandidates::supply`].
    pub models: Vec<usize>,
    /// The nodes used, sorted.
    pub nodes: Vec<NodeId>,
    /// The fraction of these nodes' GPUs that stays free.
    pub slack: f64,
    /// True if the job takes only a part of an idle node.
    pub splits_node: bool,
    /// True if a node would have to fetch a dataset first.
    pub fetches_datasets: bool,
}

impl CandidatePlacement {
    /// Returns the network distance between the tasks: 0 on one node, plus 1 for each layer.
    pub fn distance(&self) -> u8 {
        self.placement.spread.distance()
    }
}

/// The GPUs of one model that a job could use.
#[derive(Clone, Debug)]
pub struct GpuSupply {
    pub model: GpuModel,
    /// Number of matching GPUs on schedulable nodes.
    pub gpus: u32,
    /// Number of matching GPUs that are free.
    pub free: u32,
    /// Number of nodes whose GPUs are all free, counted only up to a few.
    pub idle_nodes: u32,
}

/// The placements available to one job.
#[derive(Clone, Debug)]
pub struct PlacementCandidates {
    /// The candidates. The first is the tightest fit, or a running job's current placement.
    pub placements: Vec<CandidatePlacement>,
    /// One entry per GPU model of the cluster.
    pub supply: Vec<GpuSupply>,
    /// Milli-GPUs requested by earlier jobs that wait for a better placement. `None` if this job may not wait.
    pub waiting_ahead: Option<u64>,
    /// True if the job may wait by [avoiding models](PlacementChoice::avoided_models), even without `waiting_ahead`.
    pub may_avoid_models: bool,
}

impl PlacementCandidates {
    pub fn forbid_waiting(&mut self) {
        self.waiting_ahead = None;
        self.may_avoid_models = false;
    }

    /// Returns the index that is chosen without a scorer: the tightest fit, or an equally good one on nodes with the
    /// job's datasets.
    pub fn default_choice(&self) -> usize {
        let tightest = &self.placements[0];
        let is_as_good = |candidate: &CandidatePlacement| {
            !candidate.fetches_datasets
                && candidate.models == tightest.models
                && candidate.distance() <= tightest.distance()
        };
        self.placements.iter().position(is_as_good).unwrap_or(0)
    }
}

/// The decision of a [`PlacementScorer`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementChoice {
    /// Index of the best of [`PlacementCandidates::placements`].
    pub index: usize,
    /// True if the job should wait for a better placement instead.
    pub waits: bool,
    /// If the job waits and this is not empty, it queues for the other models like a job that does not fit.
    pub avoided_models: Vec<GpuModel>,
    /// True if the job waits only for the end of the round, and then starts if the other jobs have left room. This
    /// would override fair share, so it is only for rounds in which all pending jobs have the same user.
    pub yields: bool,
    /// The alternatives and the deciding measurements, if an explanation was requested.
    pub reason: String,
}

/// True if a job may leave free GPUs of [some models](crate::Proposal::avoided_models) to others. It keeps its backfill
/// reservation on the remaining models, so even an overdue job may do so until its backfill window closes. It must not
/// outrank any pending job, since those may overtake it.
pub fn may_avoid_models(view: &ClusterSnapshot, job: &Job) -> bool {
    let state = &view.state;
    let now_ms = view.now_ms;
    let has_lowest_priority = || {
        let last = state.pending.get_max();
        last.is_none_or(|key| key.priority.0 >= job.spec.priority)
    };
    job.is_pending()
        && job.kind().can_wait_for_better_gpus()
        && !job.spec.start_now
        && has_lowest_priority()
        && (!state.is_overdue(job, now_ms)
            || state.backfill_phase(job, now_ms).trusts_predictions())
}

/// The jobs of a round that fit but wait for a better placement.
#[derive(Clone, Debug, Default)]
pub struct DeclinedJobs {
    pub(crate) jobs: BTreeSet<JobId>,
    milligpu: u64,
}

impl DeclinedJobs {
    /// Computes [`PlacementCandidates::waiting_ahead`]. A waiting job lets others overtake it, so it must not be
    /// overdue or outrank any of them.
    pub fn milligpu_ahead_of(&self, view: &ClusterSnapshot, job: &Job) -> Option<u64> {
        let may_wait = self.jobs.len() < MAX_DECLINED
            && may_avoid_models(view, job)
            && !view.state.is_overdue(job, view.now_ms);
        may_wait.then_some(self.milligpu)
    }

    /// A job that yields counts towards [`MAX_DECLINED`], but does not queue for better GPUs.
    pub fn add_yielded(&mut self, job: &Job) {
        self.jobs.insert(job.id);
    }

    pub fn add(&mut self, job: &Job) {
        self.jobs.insert(job.id);
        self.milligpu += job.spec.min_milligpu();
    }
}

/// The search for a job's candidate placements. It leaves the capacity unchanged.
pub struct CandidateSearch<'s> {
    pub capacity: &'s mut ClusterCapacity,
    /// The state that `capacity` was built from.
    pub state: &'s State,
    pub job: &'s Job,
    /// The backfill reservations whose resources the job may use.
    pub mask: BackfillMask,
    /// Counter of the nodes examined.
    pub checks: &'s mut u64,
}

impl CandidateSearch<'_> {
    /// Returns the tightest fit and its alternatives, without the option to wait.
    pub fn run(
        mut self,
        shape: &RequestShape<'_>,
        tightest: JobPlacement,
        suspects: &SuspectHardware,
    ) -> PlacementCandidates {
        let supply = self.capacity.gpu_supply(shape);
        let sizes = tightest.sizes.clone();
        let first = self.to_candidate(tightest);
        let mut placements = vec![first.clone()];
        for model in (0..supply.len()).filter(|model| supply[*model].gpus > 0) {
            let narrowed = self
                .capacity
                .restrict_to_models(shape, &|other| other == model);
            let base = if first.models == [model] {
                Some(first.clone())
            } else {
                self.tightest_candidate(&narrowed, &sizes)
            };
            if let Some(base) = base {
                self.add_variants(&narrowed, base, suspects, &mut placements);
            }
        }

        let is_mixed = first.models.len() > 1;
        // A gang is as slow as its slowest GPU, and only the scorer knows which that is, so leave out each model in
        // turn. With only two models, the loop above has already done that.
        if is_mixed && supply.len() > 2 {
            for excluded in &first.models {
                let narrowed = self
                    .capacity
                    .restrict_to_models(shape, &|other| other != *excluded);
                if let Some(base) = self.tightest_candidate(&narrowed, &sizes) {
                    self.add_variants(&narrowed, base, suspects, &mut placements);
                }
            }
        }
        if is_mixed {
            self.add_variants(shape, first, suspects, &mut placements);
        }
        PlacementCandidates {
            placements,
            supply,
            waiting_ahead: None,
            may_avoid_models: false,
        }
    }

    /// Returns a running job's current placement and its alternatives, or `None` if the job could not start where it
    /// is.
    pub fn run_for_running(
        self,
        shape: &RequestShape<'_>,
        suspects: &SuspectHardware,
    ) -> Option<PlacementCandidates> {
        let groups = &self.job.spec.groups;
        let tasks = crate::live_placements(self.job);
        self.capacity.dry_run(|capacity| {
            capacity.release(groups, &tasks);
            let current = slots::validate(capacity, shape, &tasks, self.mask);
            let search = CandidateSearch { capacity, ..self };
            let candidates = current.map(|current| search.run(shape, current, suspects));
            capacity.allocate(groups, &tasks, BackfillMask::ALL);
            candidates
        })
    }

    fn tightest_candidate(
        &mut self,
        shape: &RequestShape<'_>,
        sizes: &[u32],
    ) -> Option<CandidatePlacement> {
        let placement = place(self.capacity, shape, sizes, self.mask, self.checks)?;
        Some(self.to_candidate(placement))
    }

    /// Adds `base`, its variants that avoid suspects, and its variant on nodes that have the datasets. Skips
    /// duplicates.
    fn add_variants(
        &mut self,
        shape: &RequestShape<'_>,
        base: CandidatePlacement,
        suspects: &SuspectHardware,
        candidates: &mut Vec<CandidatePlacement>,
    ) {
        let mut variants = Vec::new();
        let sizes = &base.placement.sizes;
        if suspects.contains_any(&base.gpus)
            && let Some(healthiest) = self.place_avoiding_worst(shape, sizes, suspects, &|_| true)
        {
            let is_as_close = |placement: &JobPlacement| {
                placement.spread <= base.placement.spread
                    && nodes_of(placement).len() <= base.nodes.len()
            };
            // Avoiding every suspect may spread the job out, so also offer a compromise that does not.
            if !is_as_close(&healthiest)
                && let Some(close) = self.place_avoiding_worst(shape, sizes, suspects, &is_as_close)
            {
                variants.push(close);
            }
            variants.push(healthiest);
        }
        if base.fetches_datasets
            && let Some(near) = self.place_near_datasets(shape, &base.placement)
        {
            variants.push(near);
        }

        let variants = variants
            .into_iter()
            .map(|placement| self.to_candidate(placement));
        for candidate in std::iter::once(base).chain(variants) {
            if candidates
                .iter()
                .all(|existing| existing.placement.tasks != candidate.placement.tasks)
            {
                candidates.push(candidate);
            }
        }
    }

    /// Finds an acceptable placement that avoids as many of the worst suspects as possible.
    fn place_avoiding_worst(
        &mut self,
        shape: &RequestShape<'_>,
        sizes: &[u32],
        suspects: &SuspectHardware,
        accepts: &dyn Fn(&JobPlacement) -> bool,
    ) -> Option<JobPlacement> {
        // Try to avoid all suspects first, then bisect their number.
        let ranked = &suspects.worst_first;
        let mut max_avoided = 0;
        let mut min_failed = ranked.len() + 1;
        let mut count = ranked.len();
        let mut best = None;
        while count > max_avoided {
            match self
                .place_excluding(shape, sizes, &ranked[..count])
                .filter(accepts)
            {
                Some(placement) => (max_avoided, best) = (count, Some(placement)),
                None => min_failed = count,
            }
            count = usize::midpoint(max_avoided, min_failed);
        }
        best
    }

    /// Places a shape while the avoided nodes are closed, and the avoided GPUs are taken by placeholder tasks. Where a
    /// device plugin picks the GPUs, avoiding one means closing its node.
    fn place_excluding(
        &mut self,
        shape: &RequestShape<'_>,
        sizes: &[u32],
        avoided: &[HardwareId],
    ) -> Option<JobPlacement> {
        *self.checks += avoided.len() as u64;
        let mut nodes = Vec::new();
        let mut placeholders = Vec::new();
        for &(node, gpu) in avoided {
            let Some(node_index) = self.capacity.node_index(node) else {
                continue;
            };
            let entry = &self.capacity.nodes[node_index as usize];
            if let Some(gpu) = gpu
                && self.can_pick_gpus(node)
            {
                if gpu < entry.gpu_count
                    && self.capacity.free.amounts.gpus[entry.gpu_offset(gpu)] > 0
                {
                    let shares = vec![GpuShare {
                        gpu,
                        milligpu: MILLI,
                    }];
                    placeholders.push(TaskPlacement {
                        rank: Rank(0),
                        group: 0,
                        node,
                        gpus: shares,
                        slice_milligpu: 0,
                    });
                }
            } else if !entry.closed {
                // Nodes that are already closed must not be reopened below.
                nodes.push(node);
            }
        }

        let mask = self.mask;
        let checks = &mut *self.checks;
        self.capacity.dry_run(|capacity| {
            capacity.set_closed(&nodes, true);
            capacity.allocate(&[], &placeholders, BackfillMask::ALL);
            let placement = place(capacity, shape, sizes, mask, checks);
            capacity.release(&[], &placeholders);
            capacity.set_closed(&nodes, false);
            placement
        })
    }

    /// False where a device plugin picks the GPUs.
    fn can_pick_gpus(&self, node: NodeId) -> bool {
        self.job.kind() != JobKind::Pods
            || self
                .state
                .nodes
                .get(&node)
                .is_none_or(|node| !node.spec.admission.only_pods)
    }

    fn to_candidate(&self, placement: JobPlacement) -> CandidatePlacement {
        let capacity = &*self.capacity;
        let index_of = |node| capacity.node_index(node).map(|index| index as usize);
        let nodes = nodes_of(&placement);
        let mut gpus = Vec::new();
        let mut models = Vec::new();
        for task in &placement.tasks {
            let Some(entry) = index_of(task.node).map(|index| &capacity.nodes[index]) else {
                continue;
            };
            let by_gpu = &capacity.models.by_class[entry.class as usize];
            models.extend(
                task.gpus
                    .iter()
                    .filter_map(|share| by_gpu.get(usize::from(share.gpu))),
            );
            if self.can_pick_gpus(task.node) || task.gpus.is_empty() {
                gpus.extend(task.gpus.iter().map(|share| (task.node, share.gpu)));
            } else {
                gpus.extend((0..entry.gpu_count).map(|gpu| (task.node, gpu)));
            }
        }
        gpus.sort_unstable();
        gpus.dedup();
        models.sort_unstable();
        models.dedup();

        let indexes = || nodes.iter().filter_map(|node| index_of(*node));
        let total: f64 = indexes()
            .map(|node_index| f64::from(capacity.nodes[node_index].gpu_count))
            .sum();
        let free: f64 = indexes()
            .map(|node_index| f64::from(capacity.free.whole_gpus[node_index]))
            .sum();
        let taken = milligpu_of(&placement.tasks) as f64 / f64::from(MILLI);
        CandidatePlacement {
            splits_node: free == total && taken < total,
            slack: (free - taken).max(0.0) / total.max(1.0),
            fetches_datasets: nodes
                .iter()
                .any(|node| !has_datasets(self.state, self.job, *node)),
            placement,
            gpus,
            models,
            nodes,
        }
    }
}

impl ClusterCapacity {
    /// Restricts each group of a shape to the allowed GPU models, unless it can use none of them.
    pub(crate) fn restrict_to_models<'a>(
        &self,
        shape: &RequestShape<'a>,
        is_allowed: &dyn Fn(usize) -> bool,
    ) -> RequestShape<'a> {
        let by_class = &self.models.by_class;
        let narrow = |(gpu_match, gpus): (&GpuMatch, &Vec<usize>)| {
            let accepted = gpus
                .iter()
                .enumerate()
                .map(|(gpu, model)| is_allowed(*model) && gpu_match.accepts(gpu));
            match accepted.clone().filter(|is_accepted| *is_accepted).count() {
                0 => GpuMatch::No,
                count if count == gpus.len() => GpuMatch::All,
                _ => GpuMatch::Some(accepted.collect()),
            }
        };
        let matches = shape
            .groups
            .iter()
            .zip(shape.matches.iter())
            .map(|(group, original)| {
                let narrowed: Vec<_> = original.iter().zip(by_class).map(narrow).collect();
                if group.resources.milligpu > 0
                    && narrowed.iter().any(|gpu_match| *gpu_match != GpuMatch::No)
                {
                    narrowed
                } else {
                    original.clone()
                }
            });
        RequestShape {
            matches: Arc::new(matches.collect()),
            cache_id: None,
            ..shape.clone()
        }
    }

    /// Returns the matching and free GPUs of each model for a shape.
    pub fn gpu_supply(&self, shape: &RequestShape<'_>) -> Vec<GpuSupply> {
        let models = self.models.all.iter();
        let mut supply = Vec::from_iter(models.map(|model| GpuSupply {
            model: model.clone(),
            gpus: 0,
            free: 0,
            idle_nodes: 0,
        }));
        for (class, gpus) in self.models.by_class.iter().enumerate() {
            let groups = shape.groups.iter().zip(shape.matches.iter());
            let with_gpus = groups.filter(|(group, _)| group.resources.milligpu > 0);
            // Free GPUs are not counted by model, so those of a class with several models are shared out evenly.
            // Adding `gpu` before the division distributes the remainder.
            let free = self.free.whole_in_class[class] as usize;
            let count = gpus.len();
            for (gpu, model) in gpus.iter().enumerate() {
                if with_gpus
                    .clone()
                    .any(|(_, matches)| matches[class].accepts(gpu))
                {
                    supply[*model].gpus += self.classes[class].node_count;
                    supply[*model].free += ((free + gpu) / count) as u32;
                    if gpu == 0 {
                        let idle = self.free.nodes_with(class as u32, count as u16, 0);
                        supply[*model].idle_nodes +=
                            idle.take(MAX_COUNTED_IDLE_NODES).count() as u32;
                    }
                }
            }
        }
        supply
    }
}

fn nodes_of(placement: &JobPlacement) -> Vec<NodeId> {
    let mut nodes: Vec<_> = placement.tasks.iter().map(|task| task.node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}
