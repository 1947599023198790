//! A policy that proposes random actions, to test that the planner and the replicated state reject the invalid ones.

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
        let below = |rng: &mut ChaCha8Rng, bound: u64| rng.next_u64() % bound.max(1);
        let mut bundles = Vec::new();
        for _ in 0..below(rng, 6) {
            let mut actions = Vec::new();
            for _ in 0..=below(rng, 3) {
                let existing = jobs
                    .get(below(rng, jobs.len() as u64) as usize)
                    .copied()
                    .filter(|_| below(rng, 8) > 0);
                let job = existing.unwrap_or(JobId(below(rng, 1_000)));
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

fn random_action(job: JobId, rng: &mut ChaCha8Rng) -> PolicyAction {
    let below =
        |rng: &mut ChaCha8Rng, bound: u64| u32::try_from(rng.next_u64() % bound).unwrap_or(0);
    match rng.next_u64() % 8 {
        6 => PolicyAction::Unshare(job),
        7 => PolicyAction::Share {
            job,
            beside: JobId(below(rng, 20).into()),
        },
        0 => PolicyAction::Keep(job),
        1 => PolicyAction::Wait(job),
        2 => PolicyAction::Stop(job),
        3 => {
            let workers = (0..below(rng, 3)).map(|_| below(rng, 20)).collect();
            PolicyAction::Resize {
                job,
                workers,
                slots: None,
            }
        }
        4 => PolicyAction::Start {
            job,
            workers: Some((0..below(rng, 3)).map(|_| below(rng, 20)).collect()),
            slots: None,
        },
        _ => {
            let slot = |rank, rng: &mut ChaCha8Rng| TaskPlacement {
                rank: Rank(rank),
                group: u16::try_from(below(rng, 2)).unwrap_or(0),
                node: NodeId(below(rng, 9)),
                gpus: (0..below(rng, 3))
                    .map(|gpu| GpuShare {
                        gpu: u16::try_from(gpu).unwrap_or(0),
                        milligpu: below(rng, 2_000),
                    })
                    .collect(),
                slice_milligpu: 0,
            };
            let slots = (0..below(rng, 4)).map(|rank| slot(rank, rng)).collect();
            match below(rng, 4) {
                0 => PolicyAction::Move { job, slots },
                _ => PolicyAction::Start {
                    job,
                    workers: None,
                    slots: Some(slots),
                },
            }
        }
    }
}
