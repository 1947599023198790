//! The guard: lets the [learned policy](crate::learned) decide as far as the rollout in the replicated state says, and the
//! configured policy wherever that one may not, cannot or should not.
//!
//! ```text
//! view --> configured policy ------------------------------------------+--> proposal
//!     '--> learned policy --in time, finite, familiar, legal, worth it-'    (which one: the rollout's mode)
//!                 '--otherwise: a fallback, counted--> too many, or too much given away: a demotion to `shadow`
//! ```
//!
//! The configured policy is always asked, so that it is up to date when it has to step in, in the same round. Nothing here
//! weakens the planner: it checks every hard rule, whoever proposed. PURE, so a simulation runs the very same guard; the clock
//! that measures decisions and the thread that lets both policies think at the same time are the shell's.

mod decision;
mod merge;
mod standing;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use berth_planner::Planner;
use berth_planner::policy::{Fallback, Policy, Proposal, Verdict, View};
use berth_planner::{Job, Rollout};
use berth_types::{AttemptEnd, PolicyMode, SHIPPED};
use rand_chacha::ChaCha8Rng;

use crate::flow::FlowConfig;
use crate::learned::{Artifact, Card, Learned, Order, shipped};
use crate::priors::Priors;
use decision::{Asked, Considered, Decision};
use standing::Standing;

/// Whoever was late or panicked is not asked again for so long: a round that waits for nothing delays every start.
const REST_MS: u64 = 600_000;

/// Milliseconds since any moment, for measuring.
pub type Clock = Box<dyn Fn() -> u64 + Send>;

/// Does two things, in any order or at the same time.
pub type Both = Box<dyn Fn(&mut (dyn FnMut() + Send), &mut dyn FnMut()) + Send>;

/// Both policies behind one. See the [module](self).
pub struct Guard {
    configured: Box<dyn Policy>,
    clock: Clock,
    both: Both,
    deadline_ms: u64,
    /// `None` while the learned policy is off.
    served: Option<Served>,
}

/// The learned policy, as far as it is switched on.
struct Served {
    serial: u64,
    artifact: String,
    /// `None` if this binary cannot read the artifact.
    card: Option<Card>,
    learned: Learned,
    /// Its order in the round at hand. That is decided in every round, and sizes only now and then.
    order: Order,
    standing: Standing,
    /// Finds out what comes of proposals.
    trial: Planner,
    /// When it decided last, if that counted.
    decided_ms: Option<u64>,
    rests_until_ms: u64,
}

impl Guard {
    /// Around the configured policy. A decision of the learned one may take `deadline_ms` by this clock.
    pub fn new(configured: Box<dyn Policy>, clock: Clock, both: Both, deadline_ms: u64) -> Self {
        Self {
            configured,
            clock,
            both,
            deadline_ms,
            served: None,
        }
    }

    /// For simulations, where nothing takes time.
    pub fn timeless(configured: Box<dyn Policy>) -> Self {
        let one_after_the_other: Both = Box::new(|one, other| {
            one();
            other();
        });
        Self::new(configured, Box::new(|| 0), one_after_the_other, u64::MAX)
    }
}

impl Policy for Guard {
    fn name(&self) -> &str {
        self.configured.name()
    }

    fn propose(&mut self, view: &View, rng: &mut ChaCha8Rng) -> Proposal {
        let rollout = Arc::clone(&view.state.rollout);
        if rollout.stage.mode == PolicyMode::Off {
            self.served = None;
            return self.configured.propose(view, rng);
        }
        let served = self.served.get_or_insert_with(Served::new);
        served.follow(&rollout);
        let asked = Asked {
            view,
            mode: &rollout.stage.mode,
            clock: &self.clock,
            both: &self.both,
            deadline_ms: self.deadline_ms,
        };
        let (mut configured, mut considered) = (Proposal::default(), None);
        (self.both)(
            &mut || configured = self.configured.propose(view, rng),
            &mut || considered = served.consider(&asked),
        );
        let (decision, verdict) = match considered {
            Some(considered) => served.conclude(considered, &asked, &configured),
            None => (None, None),
        };
        let sizes = match decision {
            Some(decision) => decision.sizes,
            None => served.failed(view),
        };
        let own = served
            .learned
            .join(view, &std::mem::take(&mut served.order), sizes);
        let wakes = [configured.wake_ms, own.wake_ms, served.learned.wake_ms()];
        let wake_ms = wakes.into_iter().flatten().min();
        let has_say = rollout.stage.mode.decides() && served.decided_ms.is_some();
        let proposal = match &rollout.stage.mode {
            _ if !has_say => configured,
            PolicyMode::Canary(canary) => merge::merged(view, canary, configured, own.bundles),
            _ => Proposal {
                pools: configured.pools,
                keep_nodes: configured.keep_nodes,
                ..own
            },
        };
        Proposal {
            wake_ms,
            verdict: verdict.map(Box::new),
            ..proposal
        }
    }
}

impl Served {
    fn new() -> Self {
        let untrained = Artifact::untrained();
        Self {
            serial: 0,
            artifact: String::new(),
            card: None,
            learned: Learned::new(FlowConfig::default(), untrained.network, Priors::default()),
            order: Order::default(),
            standing: Standing::default(),
            trial: Planner::new(),
            decided_ms: None,
            rests_until_ms: 0,
        }
    }

    /// Takes over what the rollout says now.
    fn follow(&mut self, rollout: &Rollout) {
        if self.serial != rollout.serial {
            self.serial = rollout.serial;
            self.standing = Standing::default();
            self.decided_ms = None;
            // Whoever switches it on wants to see something.
            self.learned.hurry();
        }
        let version = &rollout.stage.artifact;
        if self.artifact == *version {
            return;
        }
        self.artifact.clone_from(version);
        let loaded = match version.as_str() {
            SHIPPED => Some(shipped()),
            _ => (rollout.artifact(version)).and_then(|a| Artifact::read(&a.file).ok()),
        };
        self.card = loaded.map(|Artifact { card, network }| {
            self.learned.set_network(network);
            card
        });
    }

    /// Asks the learned policy, if it is due.
    fn consider<'v>(&mut self, asked: &Asked<'v>) -> Option<Result<Considered<'v>, Fallback>> {
        if asked.view.now_ms < self.rests_until_ms {
            return None;
        }
        self.caught(|served| {
            decision::consider(
                &mut served.learned,
                &mut served.order,
                served.card.as_ref(),
                asked,
            )
        })
        .unwrap_or(Some(Err(Fallback::Panic)))
    }

    /// What it does, unless it panics.
    fn caught<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> Result<T, Fallback> {
        catch_unwind(AssertUnwindSafe(|| work(self))).map_err(|_| {
            // What it remembers may be half of something.
            let network = self.learned.network().clone();
            self.learned = Learned::new(FlowConfig::default(), network, Priors::default());
            self.trial = Planner::new();
            Fallback::Panic
        })
    }

    /// What comes of it: its decision, if that is to count, and what there is to say of it.
    fn conclude(
        &mut self,
        considered: Result<Considered<'_>, Fallback>,
        asked: &Asked<'_>,
        configured: &Proposal,
    ) -> (Option<Decision>, Option<Verdict>) {
        let now_ms = asked.view.now_ms;
        let decision = considered.and_then(|considered| {
            self.caught(|served| {
                let (learned, card) = (&served.learned, served.card.as_ref());
                let trial = &mut served.trial;
                decision::conclude(considered, learned, card, trial, asked, configured)
            })
        });
        let mut decision = decision.unwrap_or_else(Decision::failed);
        let fallback = decision.fallback;
        if matches!(fallback, Some(Fallback::Deadline | Fallback::Panic)) {
            self.rests_until_ms = now_ms.saturating_add(REST_MS);
        }
        self.standing.note(fallback, decision.regret);
        self.decided_ms = fallback.is_none().then_some(now_ms);
        let mut explained = std::mem::take(&mut decision.explained);
        for (id, explanation) in &mut explained {
            let job = asked.view.state.jobs.get(id);
            explanation.artifact.clone_from(&self.artifact);
            explanation.counted = fallback.is_none() && job.is_some_and(|job| asked.covers(job));
        }
        let verdict = Verdict {
            serial: self.serial,
            fallback,
            jobs: decision.jobs,
            differing: decision.differing,
            regret: self.standing.regret(),
            demotion: self.standing.demotion().filter(|_| asked.mode.decides()),
            explained,
        };
        (fallback.is_none().then_some(decision), Some(verdict))
    }

    /// Between two of its decisions, who failed since the last one starts at its least size where there is room.
    fn failed(&self, view: &View) -> Vec<berth_planner::policy::ProposedBundle> {
        let since_ms = self.decided_ms.unwrap_or(u64::MAX);
        let has_failed = |job: &&Arc<Job>| {
            job.past.last().is_some_and(|past| {
                past.ended_ms >= since_ms && !matches!(past.end, AttemptEnd::Evicted { .. })
            })
        };
        let pending = view.state.pending.iter();
        let jobs = pending.filter_map(|key| view.state.jobs.get(&key.job));
        jobs.filter(has_failed)
            .map(|job| merge::least(job))
            .collect()
    }
}
