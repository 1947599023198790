//! Which configuration each job gets.

use crate::fleet::{Candidate, Fleet, Limit, assign_from, undominated};

use super::pinned;
use super::utility::{Option_, Prospect};

/// Worths become whole numbers for an exact search.
const SCALE: f64 = 1e4;
/// Worths are estimates: nobody would notice more.
const TOLERANCE: f64 = 1e-3;

/// The configuration of each job, by its index, that is worth most in all; `None` for who goes without.
pub fn choose(fleet: &Fleet<'_>, prospects: &[Prospect]) -> Vec<Option<usize>> {
    choose_from(&mut Vec::new(), fleet, prospects)
}

/// The same, from the prices of another choice among the same jobs; see [`assign_from`].
pub fn choose_from(
    prices: &mut Vec<f64>,
    fleet: &Fleet<'_>,
    prospects: &[Prospect],
) -> Vec<Option<usize>> {
    let mut most = vec![u32::MAX; prospects.len()];
    let chosen = choose_within(prices, fleet, prospects, &most);
    let mut is_bound = false;
    for limit in &fleet.limits {
        is_bound |= keep_to(limit, fleet, prospects, &chosen, &mut most);
    }
    match is_bound {
        true => choose_within(prices, fleet, prospects, &most),
        false => chosen,
    }
}

/// Where these jobs would have more than they may, lowers the most that each may have: to its least size for as many as that is
/// enough for, those first that would have some, and for the first of them to what they would have.
fn keep_to(
    limit: &Limit,
    fleet: &Fleet<'_>,
    prospects: &[Prospect],
    chosen: &[Option<usize>],
    most: &mut [u32],
) -> bool {
    let position = |job: &usize| prospects.binary_search_by_key(job, |prospect| prospect.job);
    let members: Vec<usize> = (limit.jobs.iter())
        .filter_map(|job| position(job).ok())
        .collect();
    let wanted = |at: usize| chosen[at].map_or(0, |option| prospects[at].options[option].gpus);
    if members.iter().copied().map(wanted).sum::<u32>() <= limit.gpus {
        return false;
    }
    let mut left = limit.gpus;
    let (some, none): (Vec<usize>, Vec<usize>) = members.iter().partition(|at| wanted(**at) > 0);
    for at in some.into_iter().chain(none) {
        let least = fleet.jobs[prospects[at].job].bounds.0;
        let is_possible = !prospects[at].options.is_empty() && least <= left;
        most[at] = if is_possible { least } else { 0 };
        left -= most[at];
    }
    for at in members {
        if most[at] > 0 {
            let more = wanted(at).saturating_sub(most[at]).min(left);
            most[at] += more;
            left -= more;
        }
    }
    true
}

/// GPUs of each kind that are there for jobs that are free to change.
pub(super) fn capacity(fleet: &Fleet<'_>) -> Vec<u32> {
    let mut capacity: Vec<u32> = fleet.kinds.iter().map(|kind| kind.gpus()).collect();
    for (index, (kind, gpus)) in pinned(fleet).filter_map(|(job, share)| Some((job, share?))) {
        let taken = fleet.jobs[index].takes(&fleet.kinds[kind], gpus);
        capacity[kind] = capacity[kind].saturating_sub(taken);
    }
    capacity
}

/// The same, with no more GPUs for a job than it may have.
fn choose_within(
    prices: &mut Vec<f64>,
    fleet: &Fleet<'_>,
    prospects: &[Prospect],
    most: &[u32],
) -> Vec<Option<usize>> {
    let all: Vec<u32> = fleet.kinds.iter().map(|kind| kind.gpus()).collect();
    let candidate = |prospect: &Prospect, option: &Option_| {
        // What is spared is not missing elsewhere.
        let job = &fleet.jobs[prospect.job];
        let spared = if option.keeps { job.spared } else { 0 };
        // What it has must not seem to be more than there is.
        let at_most = all[option.kind].max(option.gpus) + u32::from(!option.keeps);
        let taken = job.takes(&fleet.kinds[option.kind], option.gpus);
        let worth = prospect.worth(job.bounds.0, option);
        Candidate {
            kind: option.kind,
            gpus: taken.min(at_most).saturating_sub(spared),
            cost: -((worth * SCALE).round().clamp(0.0, 1e12) as i64),
        }
    };
    let candidates = prospects.iter().zip(most).map(|(prospect, most)| {
        let options = prospect.options.iter().filter(|o| o.gpus <= *most);
        let options = options.map(|option| candidate(prospect, option));
        undominated(&options.collect::<Vec<_>>())
    });
    let candidates: Vec<Vec<Candidate>> = candidates.collect();
    let chosen = assign_from(prices, &candidates, &capacity(fleet), tolerance(prospects));
    let index = |at: usize| {
        let chosen = candidates[at][chosen[at]?];
        let mut options = prospects[at].options.iter();
        options.position(|o| o.gpus <= most[at] && candidate(&prospects[at], o) == chosen)
    };
    (0..prospects.len()).map(index).collect()
}

/// What may be missing, as a share of all that is looked for. Who comes first adds so much to that that nothing else would count.
fn tolerance(prospects: &[Prospect]) -> f64 {
    let first: f64 = prospects.iter().map(|prospect| prospect.precedence).sum();
    if first == 0.0 {
        return TOLERANCE;
    }
    let best = |prospect: &Prospect| {
        let worths = prospect.options.iter().map(|option| option.worth);
        worths.fold(0.0, f64::max)
    };
    let rest: f64 = prospects.iter().map(best).sum();
    TOLERANCE * rest / (rest + first)
}
