//! When running attempts will give back what they hold.

use berth_types::{Attempt, AttemptPhase, GroupSpec, JobId, JobSpec, TaskPhase, TaskPlacement};

use berth_state::command::Bundle;
use berth_state::{Job, State};

use super::predicted::{RuntimePredictions, runtime_ms};
use crate::index::{JobIndex, NEVER};

/// An attempt without a known duration that has run for longer than this may be one that never ends, such as a
/// service; it is expected to end after all others.
const OUTLIVED_MS: u64 = 86_400_000;

/// What the end of an attempt is told by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Trust {
    /// What its submitter expects, else its limit.
    Expected,
    /// Only its limit, which is enforced: nobody outlasts it, and nobody gains by claiming to be short.
    Enforced,
    /// The policy's [prediction](super::predicted), else what its submitter expects, else its limit.
    Predicted,
}

/// A trust, with the policy's predictions.
pub(crate) type Basis<'r> = (Trust, Option<&'r RuntimePredictions>);

/// When something is expected to end. Ordered by what is waited for first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum When {
    /// At this time.
    At(u64),
    /// Unknown; it started at this time. The oldest are waited for first: then the newest start that a promise
    /// depends on only ever moves back, and the promise is kept once everything as old has ended.
    Unknown(u64),
    /// Unknown, and it has run so long already that it may never end.
    Outlived(u64),
}

impl When {
    pub(crate) fn at_ms(self) -> Option<u64> {
        match self {
            Self::At(at_ms) => Some(at_ms),
            Self::Unknown(_) | Self::Outlived(_) => None,
        }
    }
}

/// Something that will give back what it holds.
#[derive(Clone, Debug)]
pub(crate) struct Release<'a> {
    pub(crate) when: When,
    pub(crate) job: JobId,
    pub(crate) spec: &'a JobSpec,
    held: Held<'a>,
}

#[derive(Clone, Copy, Debug)]
enum Held<'a> {
    /// By the tasks of an attempt that have not ended.
    Attempt(&'a Attempt),
    /// By a reservation, or by a start of this round.
    Places(&'a [TaskPlacement]),
}

impl<'a> Release<'a> {
    /// Sort key: what is waited for first comes first.
    pub(crate) fn turn(&self) -> (When, JobId) {
        (self.when, self.job)
    }

    /// Where it holds something.
    pub(crate) fn placements(&self) -> impl Iterator<Item = &'a TaskPlacement> + use<'a> {
        let (tasks, places) = match self.held {
            Held::Attempt(attempt) => (attempt.tasks.as_slice(), [].as_slice()),
            Held::Places(places) => ([].as_slice(), places),
        };
        let live = (tasks.iter()).filter(|task| !matches!(task.phase, TaskPhase::Ended { .. }));
        live.map(|task| &task.placement).chain(places)
    }

    /// Groups that its placements refer to.
    pub(crate) fn groups(&self) -> &'a [GroupSpec] {
        &self.spec.groups
    }
}

/// What attempts, reservations and the starts of these bundles will release, in the order in which that is waited for.
pub(crate) fn releases<'r>(
    state: &'r State,
    index: &'r JobIndex,
    bundles: &'r [Bundle],
    basis: Basis<'r>,
) -> impl Iterator<Item = Release<'r>> {
    let running = ends(state, index, basis).filter_map(|(when, id)| {
        let job = state.job(id)?;
        Some(Release {
            when,
            job: id,
            spec: &job.spec,
            held: Held::Attempt(job.attempt.as_deref()?),
        })
    });
    let mut others = Vec::from_iter(unstarted(state, bundles, index.now_ms, basis));
    others.sort_by_key(Release::turn);
    let (mut running, mut others) = (running.peekable(), others.into_iter().peekable());
    std::iter::from_fn(move || {
        let other = others.next_if(|other| {
            running
                .peek()
                .is_none_or(|next| other.turn() <= next.turn())
        });
        other.or_else(|| running.next())
    })
}

/// Running jobs by their ends. Predictions that leave some out are ignored.
fn ends<'r>(
    state: &'r State,
    index: &'r JobIndex,
    (trust, runtimes): Basis<'r>,
) -> impl Iterator<Item = (When, JobId)> {
    let predicted = runtimes
        .map(|runtimes| &runtimes.ends)
        .filter(|ends| trust == Trust::Predicted && ends.len() == state.active.len());
    let stated = predicted.is_none().then(|| index.ends(state, trust));
    let predicted = predicted
        .into_iter()
        .flatten()
        .map(|&(at_ms, id)| match at_ms {
            RuntimePredictions::UNKNOWN => (When::Unknown(0), id),
            _ => (When::At(at_ms.max(index.now_ms)), id),
        });
    predicted.chain(stated.into_iter().flatten().copied())
}

/// What reservations and the starts of these bundles will release, in any order.
pub(crate) fn unstarted<'r>(
    state: &'r State,
    bundles: &'r [Bundle],
    now_ms: u64,
    basis: Basis<'r>,
) -> impl Iterator<Item = Release<'r>> {
    let reserved = state
        .reservations
        .iter()
        .filter_map(move |(id, reservation)| {
            let job @ Job { spec, .. } = &**state.job(*id)?;
            let when = yet_to_start(state, job, now_ms, basis)
                .unwrap_or(When::Unknown(reservation.since_ms));
            Some(Release {
                when,
                job: *id,
                spec,
                held: Held::Places(&reservation.placements),
            })
        });
    planned(state, bundles, now_ms, basis).chain(reserved)
}

/// What the starts of this round will release. A start of an evicted job is its reservation's, until then.
fn planned<'r>(
    state: &'r State,
    bundles: &'r [Bundle],
    now_ms: u64,
    basis: Basis<'r>,
) -> impl Iterator<Item = Release<'r>> {
    bundles
        .iter()
        .flat_map(|bundle| bundle.starts.iter().map(move |start| (bundle, start)))
        .filter_map(move |(bundle, start)| {
            let job @ Job { spec, .. } = &**state.job(start.job)?;
            // A ready reservation is among the releases already.
            let reservation = state.reservations.get(&start.job);
            if reservation.is_some_and(|reserved| reserved.placements == start.placements) {
                return None;
            }
            // The tasks that a job keeps come first, and are released with its attempt.
            let eviction = bundle
                .evictions
                .iter()
                .find(|eviction| eviction.job == start.job);
            let kept = eviction.map_or(0, |eviction| eviction.keeps.len());
            let when = yet_to_start(state, job, now_ms, basis).unwrap_or(When::Unknown(now_ms));
            Some(Release {
                when,
                job: start.job,
                spec,
                held: Held::Places(&start.placements[kept..]),
            })
        })
}

/// The releases that a waiting job can count on. A service may never end, so nodes are not kept idle for the end of a replica.
pub(crate) fn coming<'r>(
    state: &'r State,
    index: &'r JobIndex,
    bundles: &'r [Bundle],
    basis: Basis<'r>,
) -> impl Iterator<Item = Release<'r>> {
    releases(state, index, bundles, basis).filter(|release| {
        release.when.at_ms().is_some()
            || state
                .job(release.job)
                .is_none_or(|job| job.replica.is_none())
    })
}

fn yet_to_start(
    state: &State,
    job: &Job,
    now_ms: u64,
    (trust, runtimes): Basis<'_>,
) -> Option<When> {
    runtime_ms(state, runtimes, job, trust).map(|ms| When::At(now_ms.saturating_add(ms)))
}

/// How long an attempt of this job will run, if that can be told.
pub(crate) fn duration(spec: &JobSpec, trust: Trust) -> Option<u64> {
    let limit = enforced_duration(spec);
    match (spec.expected_ms, trust) {
        (0, _) | (_, Trust::Enforced) => limit,
        (expected, Trust::Expected | Trust::Predicted) => {
            Some(limit.map_or(expected, |limit| limit.min(expected)))
        }
    }
}

/// How long an attempt of this job can run at most: its limit is enforced, then it has its grace to stop.
fn enforced_duration(spec: &JobSpec) -> Option<u64> {
    (spec.time_limit_ms > 0).then(|| spec.time_limit_ms.saturating_add(spec.grace_ms))
}

/// When a running job is expected to end, and until when that holds.
pub(crate) fn end(job: &Job, now_ms: u64, trust: Trust) -> (Option<(When, JobId)>, u64) {
    let (Some(attempt), spec) = (&job.attempt, &job.spec) else {
        return (None, NEVER);
    };
    let started = attempt.started_ms.saturating_add(job.uncounted_ms);
    let limit = enforced_duration(spec).map(|limit| started.saturating_add(limit));
    let (when, until_ms) = match limit {
        _ if matches!(attempt.phase, AttemptPhase::Stopping(_)) => (
            When::At(now_ms.saturating_add(spec.grace_ms)),
            now_ms.saturating_add(1),
        ),
        _ if spec.expected_ms > 0 && trust == Trust::Expected => {
            let end = overrun(started, spec.expected_ms, now_ms);
            (When::At(limit.map_or(end, |limit| limit.min(end))), end)
        }
        Some(limit) => (
            When::At(limit.max(now_ms)),
            limit.max(now_ms).saturating_add(1),
        ),
        None if now_ms.saturating_sub(started) > OUTLIVED_MS => (When::Outlived(started), NEVER),
        None => (
            When::Unknown(started),
            started.saturating_add(OUTLIVED_MS + 1),
        ),
    };
    (Some((when, job.id)), until_ms)
}

/// The end of an attempt by its expected duration, doubled until it lies ahead: what took longer than it should is
/// expected to take as long again.
fn overrun(started: u64, expected_ms: u64, now_ms: u64) -> u64 {
    let age = now_ms.saturating_sub(started);
    let mut duration = expected_ms.max(1);
    while duration <= age && duration < u64::MAX / 2 {
        duration *= 2;
    }
    started.saturating_add(duration)
}
