//! `flow`: shares of several GPU models that shorten the time jobs spend in the system, with what like jobs have shown.
//!
//! Each round, every job gets one configuration (a GPU model and a number of GPUs) or none, so that the sum of what its
//! jobs get on is worth most. A configuration is worth how much of the job's speed, alone on the cluster, it gives; of
//! two jobs, the one with less left counts more, and the more so the more jobs compete; a change counts for what is left
//! of the gain after the restart.
//!
//! Sources: that the allocation which minimises mean completion time of jobs with concave speed-ups favours those with
//! little left without starving the others, and by their rank rather than their size, is Berg, Vesilo and Harchol-Balter,
//! "heSRPT: Parallel scheduling to minimize mean slowdown", Performance Evaluation 144, 2020; configurations, rounds and
//! the integer program are those of Sia (Jayaram Subramanya et al., SOSP 2023, sections 3.2 to 3.4). Speeds and remaining
//! work come from [`Priors`]: jobs of the same family, then the job itself.
//!
//! Deviations from both: several GPU models have no common speed-up, so a job's speed is taken relative to the fastest
//! configuration that there is; sizes are predicted; and weights fall with the remaining time to a power that grows with
//! the load instead of following ranks, which change with every arrival and would move jobs for nothing.

mod choice;
mod entitlements;
mod throttling;
mod utility;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use berth_planner::Notes;
use berth_planner::policy::Note;
use berth_planner::policy::{Backfill, ByPriority, Policy, Proposal, ProposedBundle, View};
use berth_planner::{Job, would_lose};
use berth_types::{JobId, NodeId};
use rand_chacha::ChaCha8Rng;

use crate::fleet::{Cadence, Fleet, Order, Seated, Share, exchange, rest, seat};
use crate::options::{NameError, Options};
use crate::priors::Priors;

pub use choice::{choose, choose_from};
use throttling::Hot;

pub use utility::{Option_, Prospect, Worth, crowd};

/// Why a job waits that gets nothing.
const WAITS: &str = "other jobs make more progress with these GPUs";

/// Parameters.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FlowConfig {
    /// Power to which the remaining time counts against a job where there are eight GPUs for each.
    pub brevity: f64,
    /// What that grows by with the logarithm of the jobs per eight GPUs.
    pub crowding: f64,
    /// Time over which a change has to pay for its restart, in seconds, if the job runs that long.
    pub horizon_s: f64,
    /// What staying is worth beyond its speed, as a share of the speed alone on the cluster, if a change costs a whole start.
    pub keep: f64,
    /// Longest time between two decisions while there are jobs, in milliseconds.
    pub interval_ms: u64,
}

impl Default for FlowConfig {
    fn default() -> Self {
        Self {
            brevity: 0.1,
            crowding: 0.3,
            horizon_s: 600.0,
            keep: 0.05,
            interval_ms: 60_000,
        }
    }
}

impl FlowConfig {
    /// From settings: `brevity`, `crowding`, `horizon` (seconds), `keep`, `interval` (seconds; 0 for every round).
    ///
    /// # Errors
    /// If one does not hold.
    pub fn with(options: &mut Options) -> Result<Self, NameError> {
        let usual = Self::default();
        let interval_s: u64 = options.number("interval", usual.interval_ms / 1000, 0..=86_400)?;
        Ok(Self {
            brevity: options.number("brevity", usual.brevity, 0.0..=2.0)?,
            crowding: options.number("crowding", usual.crowding, 0.0..=2.0)?,
            horizon_s: options.number("horizon", usual.horizon_s, 1.0..=1e9)?,
            keep: options.number("keep", usual.keep, 0.0..=1.0)?,
            interval_ms: interval_s * 1000,
        })
    }
}

/// Shortens the time that jobs spend in the system.
#[derive(Clone, Debug)]
pub struct Flow {
    config: FlowConfig,
    worth: Worth,
    hot: Hot,
    cadence: Cadence,
    /// The next job's id, and how many jobs there were, when it decided last.
    met: (u64, usize),
    /// The first event since then.
    next_event: u64,
}

impl Flow {
    /// With these parameters, and what is known of families of jobs.
    pub fn new(config: FlowConfig, priors: Priors) -> Self {
        Self {
            config,
            worth: Worth::new(priors),
            hot: Hot::default(),
            cadence: Cadence::new(config.interval_ms),
            met: (0, 0),
            next_event: 0,
        }
    }

    /// With settings, see [`FlowConfig::with`].
    ///
    /// # Errors
    /// If one does not hold.
    pub fn with(options: &mut Options) -> Result<Self, NameError> {
        Ok(Self::new(FlowConfig::with(options)?, Priors::default()))
    }

    /// What it has learned of families of jobs.
    pub fn into_priors(self) -> Priors {
        self.worth.into_priors()
    }

    /// A round in which `judge` has the last word on what configurations are worth.
    pub fn round(
        &mut self,
        view: &View,
        judge: impl FnOnce(&Fleet<'_>, &mut [Prospect]),
    ) -> Proposal {
        let found = self.look(view, |_| true, &[]);
        let bundles = found.map(|(fleet, mut prospects)| {
            judge(&fleet, &mut prospects);
            let bundles = carry_out(&fleet, &prospects, &choose(&fleet, &prospects));
            self.hurry_after(&bundles);
            bundles
        });
        Proposal {
            backfill: Backfill::Greedy,
            bundles: bundles.unwrap_or_default(),
            wake_ms: self.wake_ms(),
            sizes_jobs: true,
            by_priority: ByPriority::IfCheap,
            ..Proposal::default()
        }
    }

    /// All jobs that run or are free to change, and what those may be given beside the GPUs that are `taken`, if a round is due.
    pub fn look<'v>(
        &mut self,
        view: &'v View,
        is_free: impl Fn(&Job) -> bool,
        taken: &[(NodeId, u16)],
    ) -> Option<(Fleet<'v>, Vec<Prospect>)> {
        self.worth.observe(view);
        if !self.is_due(view) {
            return None;
        }
        self.met = met(view);
        self.next_event = view.state.next_event;
        self.cadence.begin(view.now_ms);
        let mut fleet = Fleet::among(view, &is_free, taken);
        for job in &mut fleet.jobs {
            // What has just been moved is given the time to begin.
            job.pinned |= job.insight.is_some_and(|insight| insight.starting);
            job.stays |= job.held.is_some() && would_lose(job.job, view);
            job.pinned |= job.stays || !is_free(job.job);
        }
        let mut fleet = fleet.with_others();
        for job in fleet.jobs.iter_mut().filter(|job| job.is_other) {
            job.pinned |= !is_free(job.job);
        }
        self.hot.observe(&fleet.slowed, view.now_ms);
        fleet.limits = entitlements::limits(&fleet, view);
        let fleet = fleet.sparing(self.hot.spared());
        let prospects = self.worth.prospects(&fleet, view, &self.config);
        Some((fleet, prospects))
    }

    /// When it decides again even if no job comes or goes until then.
    pub fn wake_ms(&self) -> Option<u64> {
        self.cadence.wake_ms()
    }

    /// The next round is due at once.
    pub fn hurry(&mut self) {
        self.cadence.hurry();
    }

    /// The same, if these are more starts than a plan takes.
    pub fn hurry_after(&mut self, bundles: &[ProposedBundle]) {
        self.cadence.hurry_after(bundles);
    }

    /// True if jobs have come or gone since the last decision, or it is too long ago.
    fn is_due(&self, view: &View) -> bool {
        // A job that saves on its own schedule can change only right after a checkpoint.
        let recent = view.state.events.iter().rev().take_while(|event| {
            event.seq >= self.next_event
                && view.now_ms.abs_diff(event.at_ms) <= berth_planner::FRESH_MS
        });
        let mut jobs = recent.filter_map(|event| view.state.job(event.job?));
        self.met != met(view)
            || self.cadence.is_over(view.now_ms)
            || jobs.any(|job| job.saves_on_own_schedule() && job.has_just_saved(view.now_ms))
    }
}

/// The next job's id, and how many jobs there are.
fn met(view: &View) -> (u64, usize) {
    (view.state.next_job, view.state.jobs.len())
}

impl Policy for Flow {
    fn name(&self) -> &str {
        "flow"
    }

    fn recall(&mut self, notes: &Notes) {
        self.worth.priors.recall(notes);
    }

    fn note(&mut self, news: &mut Vec<Note>) -> bool {
        self.worth.priors.note(news);
        true
    }

    fn propose(&mut self, view: &View, _rng: &mut ChaCha8Rng) -> Proposal {
        self.round(view, |_, _| {})
    }
}

/// The bundles that give each job the chosen configuration. If a job of another shape has no place in what was chosen for it, the
/// GPUs are shared out again without it, so that nobody waits or shrinks for nothing.
pub fn carry_out(
    fleet: &Fleet<'_>,
    prospects: &[Prospect],
    chosen: &[Option<usize>],
) -> Vec<ProposedBundle> {
    let first = Seating::of(fleet, prospects, chosen);
    let is_unseated = |job: usize| fleet.jobs[job].is_other && !first.has_seat(job);
    if !first.shares.iter().any(|(job, _)| is_unseated(*job)) {
        return bundles(fleet, prospects, &first);
    }
    let mut prospects = prospects.to_vec();
    for prospect in prospects.iter_mut().filter(|p| is_unseated(p.job)) {
        prospect.options.clear();
        prospect.precedence = 0.0;
    }
    let second = Seating::of(fleet, &prospects, &choose(fleet, &prospects));
    bundles(fleet, &prospects, &second)
}

/// Where a choice puts jobs.
struct Seating<'f, 'a> {
    /// Once jobs have decided whether to keep what is spared.
    fleet: Cow<'f, Fleet<'a>>,
    shares: Vec<(usize, Share)>,
    seats: BTreeMap<JobId, Seated>,
}

impl<'f, 'a> Seating<'f, 'a> {
    fn of(fleet: &'f Fleet<'a>, prospects: &[Prospect], chosen: &[Option<usize>]) -> Self {
        let keeps = prospects.iter().zip(chosen).filter(|(prospect, chosen)| {
            chosen.is_some_and(|chosen| prospect.options[chosen].keeps)
        });
        let fleet = fleet.keeping_spared(keeps.map(|(prospect, _)| prospect.job));
        let share = |(kind, gpus)| Share { kind, gpus };
        let kept = pinned(&fleet).filter_map(|(index, held)| Some((index, share(held?))));
        let given = prospects
            .iter()
            .zip(chosen)
            .filter(|(prospect, _)| !fleet.jobs[prospect.job].pinned)
            .filter_map(|(prospect, chosen)| {
                let option = &prospect.options[(*chosen)?];
                Some((prospect.job, share((option.kind, option.gpus))))
            });
        let shares: Vec<(usize, Share)> = kept.chain(given).collect();
        let seats = seat(&fleet, &shares, Order::Packed);
        Self {
            fleet,
            shares,
            seats,
        }
    }

    fn has_seat(&self, job: usize) -> bool {
        self.seats.contains_key(&self.fleet.jobs[job].job.id)
    }
}

fn bundles(
    all: &Fleet<'_>,
    prospects: &[Prospect],
    seating: &Seating<'_, '_>,
) -> Vec<ProposedBundle> {
    let Seating {
        fleet,
        shares,
        seats,
    } = seating;
    let mut bundles = exchange(fleet, seats, |_| String::new());
    // Where somebody has no place for the GPUs that were chosen for it, they are anybody's whom the planner finds a place for.
    let all_sit = (shares.iter()).all(|(job, _)| seating.has_seat(*job));
    // Who is owed GPUs gets back what others borrow, where they would not be moved.
    let owed = prospects.iter().filter(|prospect| prospect.is_owed);
    let owed: BTreeSet<usize> = owed.map(|prospect| prospect.job).collect();
    let open = all.open();
    let placeable = |index: usize| {
        if !all_sit || owed.contains(&index) {
            return false;
        }
        let mine = prospects.binary_search_by_key(&index, |prospect| prospect.job);
        // Who needs more than there is without what is spared may have that, too, and a gang may fit on several kinds: the
        // planner finds out.
        let fits = |option: &Option_| {
            let taken = fleet.jobs[index].takes(&all.kinds[option.kind], option.gpus);
            taken <= open[option.kind]
        };
        mine.map_or(true, |mine| prospects[mine].options.iter().any(fits))
    };
    bundles.extend(rest(fleet, seats, placeable, WAITS));
    bundles
}

/// Jobs that stay as they are, by index, with what they hold.
fn pinned<'f>(fleet: &'f Fleet<'_>) -> impl Iterator<Item = (usize, Option<(usize, u32)>)> + 'f {
    let jobs = fleet.jobs.iter().enumerate();
    let jobs = jobs.filter(|(_, job)| job.pinned);
    jobs.map(|(index, job)| (index, job.share()))
}
