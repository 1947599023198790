//! `learned`: one policy for every kind of job. A round has two parts.
//!
//! The first decides order, evictions, places and neighbours for jobs of a fixed size, by how long jobs like them have run on this cluster
//! and what they have used. Start reading at `order.rs`, then `ranking.rs`, [`urgency`] and `durations.rs`.
//!
//! The second gives elastic jobs, and those that report their speed, their sizes and GPU models: [`flow`](crate::flow) says what every
//! configuration is worth.
//!
//! Where GPUs differ, [`placement`] chooses those of each start.
//!
//! Three [`network`]s were trained in the simulator. They score jobs ([`urgency`]), configurations ([`features`]) and placements; an
//! urgency, a worth or a speed is multiplied by e to the power of the score. Their last layers begin at zero, so that the rules alone decide then.
//! [`artifact`] is the file that they come in. They are trained by `berth-train`.

pub mod artifact;
mod backlog;
mod durations;
pub mod explain;
mod families;
pub mod feature_stats;
pub mod features;
mod fifo_wait;
pub mod network;
mod order;
pub mod placement;
mod rank_cache;
mod ranking;
mod runtimes;
mod start_estimates;
mod timers;
pub mod urgency;
mod victims;

use berth_planner::policy::{
    Action, Backfill, ByPriority, Duty, Foreseen, Note, Policy, Proposal, ProposedBundle, Rest,
    View,
};
use berth_planner::{CapacityCache, Job, JobIndex, Notes, Placer};
use berth_types::{JobId, MILLI};
use rand_chacha::ChaCha8Rng;

pub use artifact::{Artifact, ArtifactError, Card};
pub use feature_stats::Usual;
pub use network::Network;
pub use order::Order;
pub use placement::Placement;

use crate::fleet::Fleet;
use crate::flow::{Flow, FlowConfig, Prospect, carry_out, choose};
use crate::options::{NameError, Options};
use crate::packing::{LearnedPacking, Packer, Typical, Weights};
use crate::priors::Priors;
use backlog::Backlog;
use network::MOST;
pub(crate) use order::Weighed;
use ranking::Ranking;
use start_estimates::Starts;
use std::collections::BTreeSet;
use std::sync::Arc;
use urgency::Scales;

/// The artifact that comes with the program.
const SHIPPED: &[u8] = include_bytes!("shipped.safetensors");
/// What features count for the order stays for so long: it must not change with every job, or jobs would evict each other.
const WEIGHTS_MS: u64 = 600_000;
/// Most jobs that the network sees for that.
const MAX_ROWS: usize = 64;

/// The policy, with all that it has learned of its cluster.
#[derive(Debug)]
pub struct Learned {
    backlog: Backlog,
    cache: CapacityCache,
    index: JobIndex,
    packer: Packer<LearnedPacking>,
    flow: Flow,
    /// There were jobs for `flow` when it looked last.
    had_sized: bool,
    /// Reviews have learned in the place of `flow` and `starts`.
    has_stale_sizes: bool,
    network: Network,
    order_network: Network,
    placement_network: Network,
    /// How whole GPUs are placed.
    pub placement: Placement,
    /// What the features of a placement count, and when that was found.
    placement_weights: ([f32; placement::features::COUNT], Option<u64>),
    scales: Scales,
    /// When their weights were found.
    weighed_ms: Option<u64>,
    starts: Starts,
    /// Those that the newest round has started.
    started: BTreeSet<JobId>,
    /// For sizes, for the order, and for placement.
    pub probes: [Probe; 3],
}

/// Where a trainer reaches into one of the networks.
#[derive(Clone, Debug, Default)]
pub struct Probe {
    /// Is added to what the network says that features count.
    pub offset: Vec<f32>,
    /// The rows that it saw last, with how many each job has. They are kept only while there is an offset.
    pub seen: Option<(Vec<f32>, Vec<usize>)>,
}

impl Probe {
    fn weights(&mut self, network: &Network, rows: &[f32], jobs: &[usize]) -> Vec<f32> {
        let mut weights = network.weights(rows, jobs);
        weights
            .iter_mut()
            .zip(&self.offset)
            .for_each(|(weight, more)| *weight += more);
        if !self.offset.is_empty() && !rows.is_empty() {
            self.seen = Some((rows.to_vec(), jobs.to_vec()));
        }
        weights
    }
}

/// A round before it is decided: what the heuristic makes of it, and what the network says of that.
#[derive(Clone, Debug)]
pub struct Examined<'v> {
    /// All jobs.
    pub fleet: Fleet<'v>,
    /// What those that are free to change may be given, and what the heuristic thinks that is worth.
    pub prospects: Vec<Prospect>,
    /// What the network sees: rows of [`features::COUNT`] numbers, one for each configuration.
    pub rows: Vec<f32>,
    /// How many rows each job has.
    pub jobs: Vec<usize>,
    /// What it says of each row.
    pub scores: Vec<f32>,
}

impl Learned {
    /// With these weights, and what is known of families of jobs.
    pub fn new(config: FlowConfig, network: Network, priors: Priors) -> Self {
        Self {
            backlog: Backlog::default(),
            cache: CapacityCache::default(),
            index: JobIndex::default(),
            has_stale_sizes: false,
            packer: Packer::new(LearnedPacking::new(Weights::shipped(), Typical::default())),
            flow: Flow::new(config, priors),
            had_sized: false,
            network,
            order_network: Network::zeros(urgency::COUNT),
            placement_network: Network::zeros(placement::features::COUNT),
            placement: Placement::default(),
            placement_weights: Default::default(),
            scales: Scales::default(),
            weighed_ms: None,
            starts: Starts::default(),
            started: BTreeSet::new(),
            probes: Default::default(),
        }
    }

    /// With the weights of an artifact, and what is known of families of jobs.
    pub fn of(artifact: &Artifact, priors: Priors) -> Self {
        let mut learned = Self::new(FlowConfig::default(), artifact.network.clone(), priors);
        learned.set_weights(artifact);
        learned
    }

    /// With settings: `artifact` (a file; without it, the one that comes with the program), `weights` (`no` for the rules alone),
    /// `placement` (`learned`, `tightest` or `fastest`) and those of `flow`.
    ///
    /// # Errors
    /// If one does not hold.
    pub fn with(options: &mut Options) -> Result<Self, NameError> {
        let artifact = options.file("artifact", Artifact::read)?;
        let artifact = match options.flag("weights", true)? {
            true => artifact.unwrap_or_else(shipped),
            false => Artifact::untrained(),
        };
        let modes = [
            ("learned", Placement::Learned),
            ("tightest", Placement::Tightest),
            ("fastest", Placement::Fastest),
        ];
        let placement = options.choice("placement", &modes)?;
        let config = FlowConfig::with(options)?;
        Ok(Self {
            packer: Packer::new(LearnedPacking::new(Weights::shipped(), options.typical())),
            order_network: artifact.order,
            placement_network: artifact.placement,
            placement,
            ..Self::new(config, artifact.network, Priors::default())
        })
    }

    /// The weights.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Decides by other weights from now on, and remembers what it knows.
    pub fn set_weights(&mut self, artifact: &Artifact) {
        self.network = artifact.network.clone();
        self.order_network = artifact.order.clone();
        self.placement_network = artifact.placement.clone();
        (self.weighed_ms, self.placement_weights.1) = (None, None);
    }

    /// What each feature counts for placement now.
    pub(crate) fn placement_weights(&self) -> &[f32] {
        &self.placement_weights.0
    }

    /// The agent that places this round's starts.
    fn agent(&mut self, view: &View) -> Option<placement::Agent> {
        let (weights, at_ms) = &mut self.placement_weights;
        let agent = |weights| {
            self.backlog.placement.agent(
                self.placement,
                weights,
                view,
                self.backlog.waiting_milligpu,
            )
        };
        if at_ms.is_some_and(|at_ms| view.now_ms.abs_diff(at_ms) < WEIGHTS_MS) {
            return agent(*weights);
        }
        let (rows, counts) = self.backlog.placement.recent_rows();
        weights.copy_from_slice(&self.probes[2].weights(&self.placement_network, &rows, &counts));
        *at_ms = Some(view.now_ms);
        agent(*weights)
    }

    /// What each feature counts for the order now.
    pub(crate) fn order_weights(&self) -> &[f32] {
        &self.scales.weights
    }

    /// True if the second part has anything to decide.
    pub(crate) fn has_sized(&self) -> bool {
        !self.backlog.sized().is_empty()
    }

    /// True if some jobs start only in the second part.
    pub(crate) fn starts_sized(&self) -> bool {
        self.has_sized() && self.backlog.duty == Duty::All
    }

    fn weigh(&mut self, view: &View) {
        let is_due = self
            .weighed_ms
            .is_none_or(|at_ms| view.now_ms.abs_diff(at_ms) >= WEIGHTS_MS);
        if !is_due || view.state.pending.is_empty() || self.backlog.has_only_sized() {
            return;
        }
        self.weighed_ms = Some(view.now_ms);
        let gpus: u64 = view
            .state
            .shapes
            .iter()
            .map(|(shape, nodes)| u64::from(shape.gpu_count()) * u64::from(*nodes))
            .sum();
        self.scales.queue =
            self.backlog.waiting_milligpu as f64 / (gpus.max(1) * u64::from(MILLI)) as f64;
        let rows = Ranking::new(&mut self.backlog, view, self.scales, &|_| true).rows(MAX_ROWS);
        let weights = self.probes[1].weights(
            &self.order_network,
            &rows,
            &vec![1; rows.len() / urgency::COUNT],
        );
        self.scales.weights.copy_from_slice(&weights);
    }

    /// The next round is due at once.
    pub fn hurry(&mut self) {
        self.flow.hurry();
    }

    /// The same, if these are more starts than a plan takes.
    pub fn hurry_after(&mut self, bundles: &[ProposedBundle]) {
        self.flow.hurry_after(bundles);
    }

    /// When the next round is due.
    pub fn wake_ms(&self) -> Option<u64> {
        self.flow.wake_ms().filter(|_| !self.backlog.only_starts())
    }

    /// The first part of a round: order, evictions and places. Who is not free keeps what it has.
    pub fn order(
        &mut self,
        view: &View,
        is_free: impl Fn(&Job) -> bool,
        rng: &mut ChaCha8Rng,
    ) -> Order {
        self.backlog.observe(view);
        self.index.follow(&view.state, view.now_ms);
        let only_starts = self.backlog.only_starts();
        if std::mem::replace(&mut self.has_stale_sizes, only_starts) && !only_starts {
            self.starts.recall(&view.state.notes);
            self.flow.recall(&view.state.notes);
        }
        self.weigh(view);
        let agent = self.agent(view);
        let mut order = order::decide(
            &mut self.backlog,
            (&mut self.cache, &self.index),
            view,
            (self.scales, agent),
            &is_free,
        );
        order
            .scored
            .drain(..)
            .for_each(|rows| self.backlog.placement.on_decision(rows));
        self.started.clone_from(&order.started);
        self.pack(view, &mut order, rng);
        order
    }

    /// Parts of GPUs, and jobs that start now or never, go where they leave most to others.
    fn pack(&mut self, view: &View, order: &mut Order, rng: &mut ChaCha8Rng) {
        let is_packed = |job: &Job| {
            let mut groups = job.spec.groups.iter();
            job.spec.start_now || groups.any(|group| (1..MILLI).contains(&group.resources.milligpu))
        };
        let mut has_begun = false;
        for bundle in order.first.iter_mut().chain(&mut order.last) {
            if let [
                Action::Start {
                    job, slots: None, ..
                },
            ] = bundle.actions.as_slice()
                // The packer looks at all nodes, which a job that does not fit is not worth on a large cluster.
&& (self.backlog.duty == Duty::All || order.started.contains(job))
&& let Some(job) = view.state.jobs.get(job).filter(|job| is_packed(job))
            {
                if !std::mem::replace(&mut has_begun, true) {
                    self.packer.refresh(view);
                }
                *bundle = self.packer.start(job, rng);
            }
        }
    }

    /// The second part, if it is due: sizes and GPU models, beside what the first has decided.
    pub fn examine<'v>(
        &mut self,
        view: &'v View,
        order: &Order,
        is_free: impl Fn(&Job) -> bool,
    ) -> Option<Examined<'v>> {
        if self.backlog.only_starts() {
            return None;
        }
        let sized = self.backlog.sized();
        let is_free = |job: &Job| {
            // Seats are found in the view, which does not have this round's starts yet.
            let may_displace = order.started.is_empty() && order.blocked.contains(&job.id);
            // Rounds start the pending ones, so a review needs only those that are next and do not fit.
            let is_in_reach = self.backlog.duty == Duty::All
                || !job.is_pending()
                || order.blocked.contains(&job.id);
            let is_open = sized.contains(&job.id) && is_in_reach || may_displace;
            is_open && !order.started.contains(&job.id) && is_free(job)
        };
        let (fleet, prospects) = self.flow.look(view, is_free, &order.taken)?;
        let (rows, jobs) = features::rows(&fleet, view.now_ms, &prospects);
        let scores = network::scores(&self.probes[0].weights(&self.network, &rows, &jobs), &rows);
        Some(Examined {
            fleet,
            prospects,
            rows,
            jobs,
            scores,
        })
    }

    /// Both parts as one proposal.
    pub fn join(&self, view: &View, order: &Order, mut sizes: Vec<ProposedBundle>) -> Proposal {
        let sized = self.backlog.sized();
        if self.backlog.has_only_sized() {
            return Proposal {
                bundles: sizes,
                sizes_jobs: true,
                backfill: Backfill::Greedy,
                by_priority: ByPriority::IfCheap,
                ..Proposal::default()
            };
        }
        // Of the others, only that they may take the place of these is decided in the second part.
        sizes.retain(|bundle| {
            bundle
                .actions
                .iter()
                .any(|action| sized.contains(&action.job()))
        });
        let waits = |id: &JobId| view.state.jobs.get(id).is_some_and(|job| job.is_pending());
        let resizes = sizes.iter().filter(|bundle| {
            self.backlog.duty == Duty::Review
                && bundle
                    .actions
                    .iter()
                    .any(|action| matches!(action, Action::Stop(_) | Action::Resize { .. }))
        });
        let reviewed = order
            .moves
            .iter()
            .filter(|_| self.backlog.duty == Duty::Review);
        Proposal {
            resizes: resizes.chain(reviewed).cloned().collect(),
            bundles: [&order.first[..], &sizes, &order.last, &order.moves].concat(),
            rest: if !self.backlog.only_starts() && sized.iter().rev().any(waits) {
                Rest::Nothing
            } else {
                Rest::InTurn
            },
            backfill: Backfill::BehindReservation,
            by_priority: ByPriority::IfCheap,
            wake_ms: order.wake_ms,
            sizes_jobs: !sized.is_empty(),
            runtimes: Some(order.runtimes.clone()),
            expedited: order.expedited.clone(),
            avoided_models: order.avoided_models.clone(),
            placer: order
                .agent
                .clone()
                .map(|agent| Arc::new(agent) as Arc<dyn Placer>),
            ..Proposal::default()
        }
    }
}

/// The artifact that comes with the program.
pub fn shipped() -> Artifact {
    Artifact::read(SHIPPED).expect("a test reads it")
}

impl Policy for Learned {
    fn name(&self) -> &str {
        "learned"
    }

    fn recall(&mut self, notes: &Notes) {
        // Jobs that have ended under other leaders are in the notes already.
        self.backlog.forget_jobs();
        (self.cache, self.index) = Default::default();
        self.backlog.durations.recall(notes);
        self.backlog.families.recall(notes);
        self.backlog.placement.recall(notes);
        self.starts.recall(notes);
        self.flow.recall(notes);
    }

    fn set_duty(&mut self, duty: Duty) {
        self.backlog.duty = duty;
    }

    fn note(&mut self, news: &mut Vec<Note>) -> bool {
        // Reviews miss the jobs that come and go between them.
        if self.backlog.duty != Duty::Review {
            self.backlog.durations.note(news);
            self.backlog.families.note(news);
            self.backlog
                .placement
                .note(self.backlog.durations.errors(), news);
        }
        self.starts.note(news);
        self.flow.note(news)
    }

    fn foresee(&mut self, view: &View) -> Option<Foreseen> {
        self.starts.is_due(view).then_some(())?;
        self.starts.settle(view);

        let capacity = self.cache.take(&view.state);
        let foreseen = self.starts.foresee(
            view,
            Ranking::new(&mut self.backlog, view, self.scales, &|_| true),
            &capacity,
            &self.started,
        );
        self.cache.put_back(capacity);
        Some(foreseen)
    }

    fn propose(&mut self, view: &View, rng: &mut ChaCha8Rng) -> Proposal {
        let order = self.order(view, |_| true, rng);
        // It looks once more after the last of its jobs, to learn from that one's end.
        let has_sized = !self.backlog.sized().is_empty();
        let looks = std::mem::replace(&mut self.had_sized, has_sized) || has_sized;
        let examined = looks
            .then(|| self.examine(view, &order, |_| true))
            .flatten();
        let sizes = examined.map(
            |Examined {
                 fleet,
                 mut prospects,
                 scores,
                 ..
             }| {
                correct(&mut prospects, &scores);
                carry_out(&fleet, &prospects, &choose(&fleet, &prospects))
            },
        );
        let sizes = sizes.unwrap_or_default();
        self.hurry_after(&sizes);
        let mut proposal = self.join(view, &order, sizes);
        let next_ms = self.wake_ms().filter(|_| has_sized);
        proposal.wake_ms = proposal.wake_ms.into_iter().chain(next_ms).min();
        proposal
    }
}

/// Multiplies worths by what the network makes of them. A score that is no number changes nothing.
pub fn correct(prospects: &mut [Prospect], scores: &[f32]) {
    let options = prospects.iter_mut().flat_map(|job| &mut job.options);
    for (option, score) in options.zip(scores).filter(|(_, score)| score.is_finite()) {
        option.worth *= f64::from(score.clamp(-MOST, MOST)).exp();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shipped_artifact_can_be_read() {
        assert!(Artifact::read(SHIPPED).is_ok());
    }
}
