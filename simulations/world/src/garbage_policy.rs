//! A policy that proposes random actions, to test that the planner and the replicated state reject the invalid ones.
//!
//! The bounds on ids and sizes are arbitrary, but small enough that some actions happen to be valid.

use berth_planner::policy::{
    BackfillMode, ClusterSnapshot, Policy, PolicyAction, Proposal, ProposedBundle,
};
use berth_types::{GpuShare, JobId, NodeId, Rank, TaskPlacement};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::Rng;

pub(crate) struct GarbagePolicy;

impl Policy for GarbagePolicy {
    fn name(&self) -> &str {
        "garbage"
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        let jobs: Vec<JobId> = view.state.jobs.keys().copied().collect();
        let mut bundles = Vec::new();
        for _ in 0..below(rng, 6) {
            let mut actions = Vec::new();
            for _ in 0..=below(rng, 3) {
                let job = random_job(&jobs, rng);
                actions.push(random_action(job, rng));
            }
            bundles.push(ProposedBundle {
                actions,
                score: if below(rng, 4) == 0 { f64::NAN } else { -1.0 },
                reason: "nonsense".into(),
            });
        }
        let backfill = match below(rng, 3) {
            0 => BackfillMode::Strict,
            1 => BackfillMode::Greedy,
            _ => BackfillMode::BehindReservation,
        };
        Proposal {
            bundles,
            backfill,
            ..Proposal::default()
        }
    }
}

/// Draws from `0..bound`, or returns 0 if that is empty.
fn below(rng: &mut ChaCha8Rng, bound: u32) -> u32 {
    (rng.next_u64() % u64::from(bound.max(1))) as u32
}

/// Returns one of `jobs` seven times out of eight, and otherwise an arbitrary id.
fn random_job(jobs: &[JobId], rng: &mut ChaCha8Rng) -> JobId {
    let index = below(rng, jobs.len() as u32) as usize;
    let is_existing = !jobs.is_empty() && below(rng, 8) > 0;
    let arbitrary = JobId(below(rng, 1_000).into());
    if is_existing { jobs[index] } else { arbitrary }
}

fn random_action(job: JobId, rng: &mut ChaCha8Rng) -> PolicyAction {
    match below(rng, 8) {
        0 => PolicyAction::Keep(job),
        1 => PolicyAction::Wait(job),
        2 => PolicyAction::Stop(job),
        3 => PolicyAction::Resize {
            job,
            workers: random_sizes(rng),
            slots: None,
        },
        4 => PolicyAction::Start {
            job,
            workers: Some(random_sizes(rng)),
            slots: None,
        },
        5 => {
            let ranks = (0..below(rng, 4)).map(Rank);
            let slots = ranks.map(|rank| random_placement(rank, rng)).collect();
            match below(rng, 4) {
                0 => PolicyAction::Move { job, slots },
                _ => PolicyAction::Start {
                    job,
                    workers: None,
                    slots: Some(slots),
                },
            }
        }
        6 => PolicyAction::Unshare(job),
        _ => PolicyAction::Share {
            job,
            beside: JobId(below(rng, 20).into()),
        },
    }
}

fn random_sizes(rng: &mut ChaCha8Rng) -> Vec<u32> {
    (0..below(rng, 3)).map(|_| below(rng, 20)).collect()
}

fn random_placement(rank: Rank, rng: &mut ChaCha8Rng) -> TaskPlacement {
    TaskPlacement {
        rank,
        group: below(rng, 2) as u16,
        node: NodeId(below(rng, 9)),
        gpus: (0..below(rng, 3) as u16)
            .map(|gpu| GpuShare {
                gpu,
                milligpu: below(rng, 2_000),
            })
            .collect(),
        slice_milligpu: 0,
    }
}
