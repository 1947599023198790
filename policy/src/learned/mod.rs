//! `learned`: one policy for every kind of job. A round has two parts.
//!
//! The first decides order, evictions and places for jobs of a fixed size, by how long jobs like them have run on this cluster. Start
//! reading at `order.rs`, then `urgency.rs` and `durations.rs`.
//!
//! The second gives elastic jobs, and those that report their speed, their sizes and GPU models: [`flow`](crate::flow) says what every
//! configuration is worth. A network that was trained in the twin sees the same jobs ([`features`]) and scores each configuration; its
//! worth is multiplied by e to the power of the score. The network's last layers begin at zero, so an untrained one decides like `flow`
//! to the bit. Start reading at [`network`]; [`artifact`] is the file that it comes in. It is trained by `berth-train`.

pub mod artifact;
mod backlog;
mod durations;
pub mod explain;
pub mod features;
pub mod network;
mod order;
mod turn;
mod urgency;
pub mod usual;

use berth_planner::policy::{Action, Backfill, Policy, Proposal, ProposedBundle, Rest, View};
use berth_planner::{CapacityCache, Job};
use berth_types::{JobId, MILLI};
use rand_chacha::ChaCha8Rng;

pub use artifact::{Artifact, ArtifactError, Card};
pub use network::Network;
pub use order::Order;
pub use usual::Usual;

use crate::fleet::Fleet;
use crate::flow::{Flow, FlowConfig, Prospect, carry_out, choose};
use crate::options::{NameError, Options};
use crate::packing::{LearnedPacking, Packer, Typical, Weights};
use crate::priors::Priors;
use backlog::Backlog;

/// The artifact that comes with the program.
const SHIPPED: &[u8] = include_bytes!("shipped.safetensors");
/// A score changes a worth by no more than e to this power, either way.
const MOST: f32 = 2.0;

/// The policy, with all that it has learned of its cluster.
#[derive(Debug)]
pub struct Learned {
    backlog: Backlog,
    cache: CapacityCache,
    packer: Packer<LearnedPacking>,
    flow: Flow,
    /// There were jobs for `flow` when it looked last.
    had_sized: bool,
    network: Network,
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
            packer: Packer::new(LearnedPacking::new(Weights::shipped(), Typical::default())),
            flow: Flow::new(config, priors),
            had_sized: false,
            network,
        }
    }

    /// With settings: `artifact` (a file; without it, the one that comes with the program) and those of `flow`.
    ///
    /// # Errors
    /// If one does not hold.
    pub fn with(options: &mut Options) -> Result<Self, NameError> {
        let artifact = options.file("artifact", Artifact::read)?;
        let network = artifact.unwrap_or_else(shipped).network;
        let config = FlowConfig::with(options)?;
        Ok(Self {
            packer: Packer::new(LearnedPacking::new(Weights::shipped(), options.typical())),
            ..Self::new(config, network, Priors::default())
        })
    }

    /// The weights.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Decides by other weights from now on, and remembers what it knows.
    pub fn set_network(&mut self, network: Network) {
        self.network = network;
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
        self.flow.wake_ms()
    }

    /// The first part of a round: order, evictions and places. Who is not free keeps what it has.
    pub fn order(
        &mut self,
        view: &View,
        is_free: impl Fn(&Job) -> bool,
        rng: &mut ChaCha8Rng,
    ) -> Order {
        self.backlog.observe(view);
        let mut order = order::decide(&mut self.backlog, &mut self.cache, view, &is_free);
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
        let sized = self.backlog.sized();
        let is_free = |job: &Job| {
            // Seats are found in the view, which does not have this round's starts yet.
            let may_displace = order.started.is_empty() && order.blocked.contains(&job.id);
            let is_open = sized.contains(&job.id) || may_displace;
            is_open && !order.started.contains(&job.id) && is_free(job)
        };
        let (fleet, prospects) = self.flow.look(view, is_free, &order.taken)?;
        let (rows, jobs) = features::rows(&fleet, view.now_ms, &prospects);
        let scores = self.network.scores(&rows, &jobs);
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
                backfill: Backfill::Greedy,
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
        Proposal {
            bundles: [order.first.clone(), sizes, order.last.clone()].concat(),
            rest: if sized.iter().any(waits) {
                Rest::Nothing
            } else {
                Rest::InTurn
            },
            backfill: Backfill::BehindReservation,
            wake_ms: order.wake_ms,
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
