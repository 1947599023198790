//! The guard: lets the [learned policy](crate::learned) decide as far as the rollout in the replicated state says, and the
//! configured policy wherever that one may not, cannot or should not.
//!
//! ```text
//! view --> configured policy ------------------------------------------+--> proposal
//!     '--> learned policy --in time, finite, familiar, legal, worth it-'    (which one: the rollout's mode)
//!                 '--otherwise: a fallback, counted--> too many, or too much given away: a demotion to `shadow`
//! ```
//!
//! The configured policy is asked whenever the learned one is judged, so that it can step in, in the same round. Nothing here
//! weakens the planner: it checks every hard rule, whoever proposed. PURE, so a simulation runs the very same guard; the clock
//! that measures decisions and the thread that lets both policies think at the same time are the shell's.

mod decision;
mod merge;
mod stats;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use berth_planner::Planner;
use berth_planner::policy::{
    Approval, Duty, Fallback, Foreseen, Note, Policy, Proposal, Verdict, View,
};
use berth_planner::{Job, Notes};
use berth_types::{AttemptEnd, PolicyMode, PolicyStage, SHIPPED};
use rand_chacha::ChaCha8Rng;

use crate::learned::{Artifact, Learned, Order, shipped};
use crate::priors::Priors;
use decision::{Asked, Considered, Decision};
use stats::Standing;

/// Whoever was late or panicked is not asked again for so long: a round that waits for nothing delays every start.
const REST_MS: u64 = 600_000;
/// A judgement costs several rounds. Where there is only an order to decide, one comes no sooner than this, and later with many jobs.
const JUDGED_EVERY_MS: u64 = 250;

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
    duty: Duty,
    /// The configured policy remembers jobs, and so keeps their records in memory.
    is_configured_warm: bool,
    /// `None` while the learned policy is off.
    served: Option<Served>,
    /// The same with the weights that are on trial, above both others.
    candidate: Option<Served>,
}

/// The learned policy, as far as it is switched on.
struct Served {
    serial: u64,
    artifact: String,
    /// `None` if this binary cannot read the artifact.
    loaded: Option<Artifact>,
    learned: Learned,
    /// Its order in the round at hand. That is decided in every round, and sizes only now and then.
    order: Order,
    standing: Standing,
    /// Finds out what comes of proposals.
    trial: Planner,
    /// When it decided last, if that counted.
    decided_ms: Option<u64>,
    rests_until_ms: u64,
    /// Before this, its order is not judged again.
    judged_from_ms: u64,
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
            duty: Duty::All,
            is_configured_warm: false,
            candidate: None,
        }
    }

    /// Tells the learned policies what they do in this round, and whether the latest review has approved of them.
    fn assign_duty(&mut self, view: &View) {
        let approval = match self.duty {
            Duty::Starts(approval) => {
                approval.filter(|approval| approval.serial == view.state.rollout.serial)
            }
            Duty::All | Duty::Review => None,
        };
        for (served, is_approved) in [
            (&mut self.served, approval.map(|of| of.current)),
            (&mut self.candidate, approval.map(|of| of.candidate)),
        ] {
            let Some(served) = served else { continue };
            served.learned.set_duty(self.duty);
            if let Some(is_approved) = is_approved {
                served.decided_ms =
                    (is_approved && served.rests_until_ms <= view.now_ms).then_some(view.now_ms);
            }
        }
        let is_idle = approval.is_some()
            && self
                .served
                .as_ref()
                .is_some_and(|served| served.decides_alone(view));
        if std::mem::replace(&mut self.is_configured_warm, !is_idle) && is_idle {
            self.configured.recall(&view.state.notes);
        }
    }

    /// Without a deadline: for simulations, where nothing takes time, and for reviews, which no start waits for.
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
        let stage = Some(&rollout.stage).filter(|stage| stage.mode != PolicyMode::Off);
        let trial = rollout.trial.as_ref().map(|trial| &trial.stage);
        Served::follow(&mut self.served, stage, view);
        Served::follow(&mut self.candidate, trial, view);
        self.assign_duty(view);
        let asked = |mode| Asked {
            view,
            mode,
            clock: &self.clock,
            both: &self.both,
            deadline_ms: self.deadline_ms,
        };
        let mut proposal = match &mut self.served {
            None => self.configured.propose(view, rng),
            Some(served) => {
                let asked = asked(&rollout.stage.mode);
                let (mut configured, mut considered) = (Proposal::default(), None);
                if served.decides_alone(view) {
                    considered = served.consider(&asked);
                    if considered.is_some() {
                        configured = self.configured.propose(view, rng);
                    }
                } else {
                    (self.both)(
                        &mut || configured = self.configured.propose(view, rng),
                        &mut || considered = served.consider(&asked),
                    );
                }
                served.overlay(considered, &asked, configured)
            }
        };
        if let Some((candidate, stage)) = self.candidate.as_mut().zip(trial) {
            let (asked, demotion) = (
                asked(&stage.mode),
                proposal
                    .verdict
                    .take()
                    .filter(|verdict| verdict.demotion.is_some()),
            );
            let considered = candidate.consider(&asked);
            proposal = candidate.overlay(considered, &asked, proposal);
            if let Some(verdict) = &mut proposal.verdict {
                verdict.candidate = Some(stage.artifact.clone());
                verdict.demotion = candidate.standing.demotion();
            }
            proposal.verdict = demotion.or(proposal.verdict);
        }
        let [current, candidate] = [&self.served, &self.candidate].map(|served| {
            served
                .as_ref()
                .is_some_and(|served| served.decided_ms.is_some())
        });
        proposal.approval = Some(Approval {
            serial: rollout.serial,
            current,
            candidate,
        });
        proposal
    }

    fn set_duty(&mut self, duty: Duty) {
        self.duty = duty;
        self.configured.set_duty(duty);
    }

    fn recall(&mut self, notes: &Notes) {
        self.configured.recall(notes);
        (self.served, self.candidate) = (None, None);
    }

    fn note(&mut self, news: &mut Vec<Note>) -> bool {
        // Of two notes with one key the later counts, and the learned policy has seen every round.
        let learns = self.configured.note(news);
        let served = self.served.as_mut().or(self.candidate.as_mut());
        served.is_some_and(|served| served.learned.note(news)) || learns
    }

    fn foresee(&mut self, view: &View) -> Option<Foreseen> {
        let is_live = view.state.rollout.stage.mode == PolicyMode::Live;
        match self
            .served
            .as_mut()
            .filter(|served| is_live && served.decided_ms.is_some())
        {
            Some(served) => served
                .caught(|served| served.learned.foresee(view))
                .ok()
                .flatten(),
            // What the learned policy has foreseen holds no more.
            None => self
                .configured
                .foresee(view)
                .or_else(|| (!is_rules(self.configured.name())).then(Foreseen::new)),
        }
    }
}

/// The learned policy with weights of zero.
const RULES: &str = "learned:weights=no";

fn is_rules(name: &str) -> bool {
    name.ends_with(RULES)
}

/// What a guard falls back on where this is configured, if it is the learned policy itself: its rules alone.
pub fn rules_for(configured: &str) -> Option<String> {
    let wrappers = configured.strip_suffix("learned")?;
    let only_pools = wrappers
        .split_terminator('+')
        .all(|wrapper| wrapper.split(':').next() == Some("autoscale"));
    only_pools.then(|| format!("{wrappers}{RULES}"))
}

impl Served {
    fn new(notes: &Notes) -> Self {
        let mut learned = Learned::of(&Artifact::untrained(), Priors::default());
        learned.recall(notes);
        Self {
            serial: 0,
            artifact: String::new(),
            loaded: None,
            learned,
            order: Order::default(),
            standing: Standing::default(),
            trial: Planner::new(),
            decided_ms: None,
            rests_until_ms: 0,
            judged_from_ms: 0,
        }
    }

    /// True if the configured policy is needed only for comparisons.
    fn decides_alone(&self, view: &View) -> bool {
        view.state.rollout.stage.mode == PolicyMode::Live
            && self.decided_ms.is_some()
            && view.pools.is_empty()
    }

    /// Takes over what the rollout says now.
    fn follow(slot: &mut Option<Self>, stage: Option<&PolicyStage>, view: &View) {
        let Some(stage) = stage else {
            *slot = None;
            return;
        };
        let rollout = &view.state.rollout;
        let served = slot.get_or_insert_with(|| Self::new(&view.state.notes));
        if served.serial != rollout.serial {
            served.serial = rollout.serial;
            served.standing = Standing::default();
            (served.decided_ms, served.judged_from_ms) = (None, 0);
            // Whoever switches it on wants to see something.
            served.learned.hurry();
        }
        if served.artifact == stage.artifact {
            return;
        }
        served.artifact.clone_from(&stage.artifact);
        served.loaded = match stage.artifact.as_str() {
            SHIPPED => Some(shipped()),
            version => (rollout.artifact(version)).and_then(|a| Artifact::read(&a.file).ok()),
        };
        served
            .loaded
            .iter()
            .for_each(|artifact| served.learned.set_weights(artifact));
    }

    /// What is proposed once it has had its say, as far as it has one.
    fn overlay(
        &mut self,
        considered: Option<Result<Considered<'_>, Fallback>>,
        asked: &Asked<'_>,
        configured: Proposal,
    ) -> Proposal {
        let view = asked.view;
        let (decision, verdict) = match considered {
            Some(considered) => self.conclude(considered, asked, &configured),
            None => (None, None),
        };
        let sizes = match decision {
            Some(decision) => decision.sizes,
            None if self.learned.starts_sized() => self.failed(view),
            None => Vec::new(),
        };
        let own = self
            .learned
            .join(view, &std::mem::take(&mut self.order), sizes);
        let put_off_ms =
            Some(self.judged_from_ms).filter(|ms| verdict.is_none() && *ms > view.now_ms);
        let wakes = [
            configured.wake_ms,
            own.wake_ms,
            self.learned.wake_ms(),
            put_off_ms,
        ];
        let wake_ms = wakes.into_iter().flatten().min();
        let proposal = match asked.mode {
            _ if !asked.mode.decides() || self.decided_ms.is_none() => configured,
            PolicyMode::Canary(canary) => merge::merged(view, canary, configured, own),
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

    /// Asks the learned policy, if it is due.
    fn consider<'v>(&mut self, asked: &Asked<'v>) -> Option<Result<Considered<'v>, Fallback>> {
        if asked.view.now_ms < self.rests_until_ms {
            return None;
        }
        self.caught(|served| {
            decision::consider(
                &mut served.learned,
                &mut served.order,
                served.loaded.as_ref().map(|artifact| &artifact.card),
                asked.view.now_ms >= served.judged_from_ms,
                asked,
            )
        })
        .unwrap_or(Some(Err(Fallback::Panic)))
    }

    /// What it does, unless it panics.
    fn caught<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> Result<T, Fallback> {
        catch_unwind(AssertUnwindSafe(|| work(self))).map_err(|_| {
            // What it remembers may be half of something.
            let artifact = self.loaded.clone().unwrap_or_else(Artifact::untrained);
            self.learned = Learned::of(&artifact, Priors::default());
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
                let (learned, card) = (
                    &served.learned,
                    served.loaded.as_ref().map(|artifact| &artifact.card),
                );
                let trial = &mut served.trial;
                decision::conclude(considered, learned, card, trial, asked, configured)
            })
        });
        let mut decision = decision.unwrap_or_else(Decision::failed);
        let fallback = decision.fallback;
        if matches!(fallback, Some(Fallback::Deadline | Fallback::Panic)) {
            self.rests_until_ms = now_ms.saturating_add(REST_MS);
        }
        self.judged_from_ms = now_ms + JUDGED_EVERY_MS + asked.view.state.jobs.len() as u64 / 10;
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
            candidate: None,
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
            .map(|job| crate::preempt::least(job))
            .collect()
    }
}
