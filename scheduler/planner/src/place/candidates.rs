//! The legal placements that a [`Placer`] chooses from.
//!
//! Beside the tightest fit, which is also the closest in the network, there is the tightest fit on each GPU model. Each of these
//! may have a variant that avoids [`Suspects`], and one on nodes that have the job's datasets. All have the same number of workers.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;

use berth_state::{Job, State};
use berth_types::{GpuShare, MILLI, NodeId, Rank, TaskPlacement};

use crate::capacity::models::GpuModel;
use crate::capacity::shape::{GpuMatch, Shape};
use crate::capacity::{Capacity, Leeway};
use crate::place::locality::{has_datasets, near_datasets};
use crate::place::{Placed, place, slots};
use crate::policy::View;

/// Most jobs in a round that wait although they fit. With more of them, no GPU should stay idle.
pub const MAX_DECLINED: usize = 64;

/// Chooses among placements. A policy hands one to the planner with its [proposal](crate::Proposal::placer).
///
/// It must give the same answer to the same question.
pub trait Placer: Debug + Send + Sync {
    /// The hardware that offers should avoid.
    fn suspects(&self) -> &Suspects;

    /// True if a round is to follow each start at once. A job that ends before the next round leaves no trace of where it ran.
    fn follows_starts(&self) -> bool;

    /// The choice for a job. `offers` has at least one placement.
    fn choose(&self, view: &View, job: &Job, offers: &Offers, explain: bool) -> Choice;
}

/// By identity, so that proposals can be compared.
impl PartialEq for dyn Placer {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::addr_eq(self, other)
    }
}

/// A node as a whole, or one of its GPUs.
pub type Hardware = (NodeId, Option<u16>);

/// Hardware that is in service, but slow or likely to fail.
#[derive(Clone, Debug, Default)]
pub struct Suspects {
    worst_first: Vec<Hardware>,
    all: BTreeSet<Hardware>,
}

impl Suspects {
    /// Where not all can be avoided, the first ones are.
    pub fn new(worst_first: Vec<Hardware>) -> Self {
        Self {
            all: worst_first.iter().copied().collect(),
            worst_first,
        }
    }

    /// True if there is nothing to avoid.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    fn are_among(&self, gpus: &[(NodeId, u16)]) -> bool {
        let is_suspect = |&(node, gpu): &(NodeId, u16)| {
            self.all.contains(&(node, None)) || self.all.contains(&(node, Some(gpu)))
        };
        !self.is_empty() && gpus.iter().any(is_suspect)
    }
}

/// One legal placement.
#[derive(Clone, Debug)]
pub struct Offer {
    /// The tasks.
    pub placed: Placed,
    /// The GPUs that the job may get, ascending. Where a device plugin picks them, that is all GPUs of its nodes.
    pub gpus: Vec<(NodeId, u16)>,
    /// Their models, as indexes into [`Offers::supply`], ascending.
    pub models: Vec<usize>,
    /// The nodes, ascending.
    pub nodes: Vec<NodeId>,
    /// The share of those nodes' GPUs that stays free.
    pub slack: f64,
    /// True if a node would have to fetch a dataset first.
    pub fetches: bool,
}

impl Offer {
    /// How far apart its tasks are: 0 on one node, and one more for each layer of the network.
    pub fn distance(&self) -> u8 {
        self.placed.spread.distance()
    }
}

/// What there is of a GPU model for a job.
#[derive(Clone, Debug)]
pub struct Supply {
    /// The model.
    pub model: GpuModel,
    /// GPUs in service that suit the job.
    pub gpus: u32,
    /// Those that are free.
    pub free: u32,
}

/// What a job may choose from.
#[derive(Clone, Debug)]
pub struct Offers {
    /// The tightest fit first, or a running job's present placement.
    pub placements: Vec<Offer>,
    /// For each model of the cluster.
    pub supply: Vec<Supply>,
    /// If the job may wait for a better placement: the thousandths of GPUs that jobs ahead of it wait for in the same way.
    pub waiting_ahead: Option<u64>,
}

impl Offers {
    /// The placement that a job gets without a placer: the tightest fit, on nodes with its datasets if those are as good.
    pub fn without_placer(&self) -> usize {
        let tightest = &self.placements[0];
        let is_as_good = |offer: &Offer| {
            !offer.fetches
                && offer.models == tightest.models
                && offer.distance() <= tightest.distance()
        };
        self.placements.iter().position(is_as_good).unwrap_or(0)
    }
}

/// A [`Placer`]'s answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Choice {
    /// The best of [`Offers::placements`].
    pub placement: usize,
    /// True if the job would rather wait.
    pub waits: bool,
    /// The alternatives and the readings that decided, if an explanation was asked for.
    pub reason: String,
}

/// True if a job may leave free GPUs of [some models](crate::Proposal::avoided_models) to others. It keeps its backfill reservation on
/// the remaining models, so it may do so until its window closes.
pub fn may_avoid_models(view: &View, job: &Job) -> bool {
    let (state, now_ms) = (&view.state, view.now_ms);
    job.is_pending()
        && job.kind().can_wait_for_better_gpus()
        && !job.spec.start_now
        && (state.pending.get_max()).is_none_or(|key| key.priority.0 >= job.spec.priority)
        && (!state.is_overdue(job, now_ms)
            || state.backfill_phase(job, now_ms).trusts_predictions())
}

/// Jobs of a round that fit, and wait for a better placement.
#[derive(Clone, Debug, Default)]
pub struct Declined {
    pub(crate) jobs: BTreeSet<berth_types::JobId>,
    milligpu: u64,
}

impl Declined {
    /// See [`Offers::waiting_ahead`]. A job that waits lets others pass, so it must not be overdue or outrank any of them.
    pub fn ahead_of(&self, view: &View, job: &Job) -> Option<u64> {
        let may_wait = self.jobs.len() < MAX_DECLINED
            && may_avoid_models(view, job)
            && !view.state.is_overdue(job, view.now_ms);
        may_wait.then_some(self.milligpu)
    }

    /// One more waits.
    pub fn add(&mut self, job: &Job) {
        self.jobs.insert(job.id);
        self.milligpu += job.spec.min_milligpu();
    }
}

/// The search for a job's offers. It leaves the capacity as it was.
pub struct OfferSearch<'s> {
    /// What is free.
    pub capacity: &'s mut Capacity,
    /// The state that `capacity` is of.
    pub state: &'s State,
    /// The job.
    pub job: &'s Job,
    /// What it may borrow from backfill reservations.
    pub leeway: Leeway,
    /// Counts the nodes looked at.
    pub checks: &'s mut u64,
}

impl OfferSearch<'_> {
    /// The alternatives to the tightest fit, without the choice to wait.
    pub fn run(mut self, shape: &Shape<'_>, tightest: Placed, suspects: &Suspects) -> Offers {
        let supply = self.capacity.supply(shape);
        let sizes = tightest.sizes.clone();
        let first = self.offer(tightest);
        let is_mixed = first.models.len() > 1;
        let own_model = first.models.first().copied().filter(|_| !is_mixed);
        let mut placements = vec![first.clone()];
        for model in (0..supply.len()).filter(|model| supply[*model].gpus > 0) {
            let narrowed = self.capacity.narrowed(shape, &|own| own == model);
            let base = match own_model == Some(model) {
                true => Some(first.clone()),
                false => place(self.capacity, &narrowed, &sizes, self.leeway, self.checks)
                    .map(|placed| self.offer(placed)),
            };
            if let Some(base) = base {
                self.add_variants(&narrowed, base, suspects, &mut placements);
            }
        }
        if is_mixed {
            // A gang is as slow as its slowest GPU, and only the placer knows which that is.
            for left_out in first.models.iter().filter(|_| supply.len() > 2) {
                let narrowed = self.capacity.narrowed(shape, &|own| own != *left_out);
                if let Some(placed) =
                    place(self.capacity, &narrowed, &sizes, self.leeway, self.checks)
                {
                    let base = self.offer(placed);
                    self.add_variants(&narrowed, base, suspects, &mut placements);
                }
            }
            self.add_variants(shape, first, suspects, &mut placements);
        }
        Offers {
            placements,
            supply,
            waiting_ahead: None,
        }
    }

    /// For a running job: its present placement first, then the alternatives. `None` if it could not start where it is.
    pub fn run_for_running(self, shape: &Shape<'_>, suspects: &Suspects) -> Option<Offers> {
        let (groups, tasks) = (&self.job.spec.groups, crate::held(self.job));
        self.capacity.undone(|capacity| {
            capacity.give(groups, &tasks);
            let present = slots::check(capacity, shape, &tasks, self.leeway);
            let search = OfferSearch { capacity, ..self };
            let offers = present.map(|present| search.run(shape, present, suspects));
            capacity.take(groups, &tasks, Leeway::ALL);
            offers
        })
    }

    /// Adds a placement, its healthier variants, and the one that has the datasets.
    fn add_variants(
        &mut self,
        shape: &Shape<'_>,
        base: Offer,
        suspects: &Suspects,
        all: &mut Vec<Offer>,
    ) {
        let mut found = Vec::new();
        if suspects.are_among(&base.gpus) {
            let is_as_close = |placed: &Placed| {
                placed.spread <= base.placed.spread && nodes_of(placed).len() <= base.nodes.len()
            };
            let widest = self.avoiding(shape, &base.placed.sizes, suspects, &|_| true);
            if widest.as_ref().is_some_and(|placed| !is_as_close(placed)) {
                found.extend(self.avoiding(shape, &base.placed.sizes, suspects, &is_as_close));
            }
            found.extend(widest);
        }
        if base.fetches {
            let search = (&mut *self.capacity, self.leeway, &mut *self.checks);
            found.extend(near_datasets(
                search,
                self.state,
                self.job,
                shape,
                &base.placed,
            ));
        }
        let found = found.into_iter().map(|placed| self.offer(placed));
        for offer in std::iter::once(base).chain(found) {
            if all
                .iter()
                .all(|known| known.placed.tasks != offer.placed.tasks)
            {
                all.push(offer);
            }
        }
    }

    /// An acceptable placement that avoids as many of the worst suspects as possible.
    fn avoiding(
        &mut self,
        shape: &Shape<'_>,
        sizes: &[u32],
        suspects: &Suspects,
        accepts: &dyn Fn(&Placed) -> bool,
    ) -> Option<Placed> {
        let all = &suspects.worst_first;
        let (mut fits, mut fails, mut count, mut best) = (0, all.len() + 1, all.len(), None);
        while count > fits {
            match self.without(shape, sizes, &all[..count]).filter(accepts) {
                Some(placed) => (fits, best) = (count, Some(placed)),
                None => fails = count,
            }
            count = usize::midpoint(fits, fails);
        }
        best
    }

    fn without(
        &mut self,
        shape: &Shape<'_>,
        sizes: &[u32],
        avoided: &[Hardware],
    ) -> Option<Placed> {
        *self.checks += avoided.len() as u64;
        let (mut nodes, mut gpus) = (Vec::new(), Vec::new());
        for &(node, gpu) in avoided {
            let Some(seat) = self.capacity.seat_of(node) else {
                continue;
            };
            let seat = &self.capacity.seats[seat as usize];
            match gpu.filter(|_| self.picks_gpus(node)) {
                Some(gpu)
                    if gpu < seat.gpu_count
                        && self.capacity.now.amounts.gpus[seat.gpu(gpu)] > 0 =>
                {
                    let gpus_of_task = vec![GpuShare {
                        gpu,
                        milligpu: MILLI,
                    }];
                    gpus.push(TaskPlacement {
                        rank: Rank(0),
                        group: 0,
                        node,
                        gpus: gpus_of_task,
                        slice_milligpu: 0,
                    });
                }
                None if !seat.closed => nodes.push(node),
                Some(_) | None => {}
            }
        }
        let (leeway, checks) = (self.leeway, &mut *self.checks);
        self.capacity.undone(|capacity| {
            capacity.set_closed(&nodes, true);
            capacity.take(&[], &gpus, Leeway::ALL);
            let placed = place(capacity, shape, sizes, leeway, checks);
            capacity.give(&[], &gpus);
            capacity.set_closed(&nodes, false);
            placed
        })
    }

    /// False where a device plugin picks the GPUs.
    fn picks_gpus(&self, node: NodeId) -> bool {
        self.job.spec.pods.is_none()
            || self
                .state
                .nodes
                .get(&node)
                .is_none_or(|node| !node.spec.admission.only_pods)
    }

    fn offer(&self, placed: Placed) -> Offer {
        let capacity = &*self.capacity;
        let seat_of = |node| capacity.seat_of(node).map(|seat| seat as usize);
        let nodes = nodes_of(&placed);
        let (mut gpus, mut models) = (Vec::new(), Vec::new());
        for task in &placed.tasks {
            let Some(seat) = seat_of(task.node).map(|seat| &capacity.seats[seat]) else {
                continue;
            };
            let by_gpu = &capacity.models.by_class[seat.class as usize];
            models.extend(
                task.gpus
                    .iter()
                    .filter_map(|share| by_gpu.get(usize::from(share.gpu))),
            );
            match self.picks_gpus(task.node) || task.gpus.is_empty() {
                true => gpus.extend(task.gpus.iter().map(|share| (task.node, share.gpu))),
                false => gpus.extend((0..seat.gpu_count).map(|gpu| (task.node, gpu))),
            }
        }
        gpus.sort_unstable();
        gpus.dedup();
        models.sort_unstable();
        models.dedup();
        let seats = || nodes.iter().filter_map(|node| seat_of(*node));
        let all: f64 = seats()
            .map(|seat| f64::from(capacity.seats[seat].gpu_count))
            .sum();
        let free: f64 = seats()
            .map(|seat| f64::from(capacity.now.whole[seat]))
            .sum();
        let taken = berth_state::milligpu_of(&placed.tasks) as f64 / f64::from(MILLI);
        Offer {
            slack: (free - taken).max(0.0) / all.max(1.0),
            fetches: nodes
                .iter()
                .any(|node| !has_datasets(self.state, self.job, *node)),
            placed,
            gpus,
            models,
            nodes,
        }
    }
}

impl Capacity {
    /// The shape with each group that can use one of these models confined to them.
    pub(crate) fn narrowed<'a>(
        &self,
        shape: &Shape<'a>,
        is_kept: &dyn Fn(usize) -> bool,
    ) -> Shape<'a> {
        let by_class = &self.models.by_class;
        let narrow = |(suits, gpus): (&GpuMatch, &Vec<usize>)| {
            let marks = gpus
                .iter()
                .enumerate()
                .map(|(gpu, own)| is_kept(*own) && suits.suits(gpu));
            match marks.clone().filter(|mark| *mark).count() {
                0 => GpuMatch::No,
                count if count == gpus.len() => GpuMatch::All,
                _ => GpuMatch::Some(marks.collect()),
            }
        };
        let matches = shape
            .groups
            .iter()
            .zip(shape.matches.iter())
            .map(|(group, all)| {
                let narrowed = Vec::from_iter(all.iter().zip(by_class).map(narrow));
                match group.resources.milligpu > 0
                    && narrowed.iter().any(|suits| *suits != GpuMatch::No)
                {
                    true => narrowed,
                    false => all.clone(),
                }
            });
        Shape {
            matches: Arc::new(matches.collect()),
            request: None,
            ..shape.clone()
        }
    }

    /// What there is of each GPU model for a shape.
    pub fn supply(&self, shape: &Shape<'_>) -> Vec<Supply> {
        let models = self.models.all.iter();
        let mut supply = Vec::from_iter(models.map(|model| Supply {
            model: model.clone(),
            gpus: 0,
            free: 0,
        }));
        for (class, gpus) in self.models.by_class.iter().enumerate() {
            let groups = shape.groups.iter().zip(shape.matches.iter());
            let with_gpus = groups.filter(|(group, _)| group.resources.milligpu > 0);
            // A class's free GPUs are not counted by model, so those of a node with several models are shared out evenly.
            let (free, count) = (self.now.whole_in_class[class] as usize, gpus.len());
            for (gpu, model) in gpus.iter().enumerate() {
                if with_gpus
                    .clone()
                    .any(|(_, matches)| matches[class].suits(gpu))
                {
                    supply[*model].gpus += self.classes[class].nodes;
                    supply[*model].free += ((free + gpu) / count) as u32;
                }
            }
        }
        supply
    }
}

fn nodes_of(placed: &Placed) -> Vec<NodeId> {
    let mut nodes = Vec::from_iter(placed.tasks.iter().map(|task| task.node));
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}
