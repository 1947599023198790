//! Random workloads under a policy that starts, stops and resizes at random: every invariant holds at every instant.

use std::sync::Arc;

use berth_planner::policy::{
    BackfillMode, ClusterSnapshot, Policy, PolicyAction, Proposal, ProposedBundle,
};
use berth_types::{JobId, TimeClass};
use berth_world::workload_sim::{
    ColocationSpeeds, FaultConfig, GpuInterference, JobOverhead, NodeFaultRates, RecordedEnd,
    RoundSchedule, RuntimeVisibility, SimGpuModel, SimSettings, StragglerConfig, TraceJob,
};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use super::fixtures::{cluster, job, run_sim, sim_config, with_end, with_spec};

fn below(rng: &mut ChaCha8Rng, limit: u64) -> u64 {
    rng.next_u64() % limit
}

fn pick<T: Copy>(rng: &mut ChaCha8Rng, items: &[T]) -> T {
    items[below(rng, items.len() as u64) as usize]
}

/// Proposes random actions, valid or not, for a number of rounds. It then only starts jobs, so that runs end.
struct RandomPolicy {
    rounds_left: u32,
}

impl Policy for RandomPolicy {
    fn name(&self) -> &str {
        "whim"
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        let pending: Vec<JobId> = view.state.pending.iter().map(|key| key.job).collect();
        let active: Vec<JobId> = view.state.active.iter().copied().collect();
        let mut bundles: Vec<ProposedBundle> = Vec::new();
        if self.rounds_left > 0 {
            self.rounds_left -= 1;
            for _ in 0..below(rng, 4) {
                if let Some(bundle) = random_bundle(&pending, &active, rng) {
                    bundles.push(bundle);
                }
            }
        } else {
            bundles.extend(pending.iter().map(|&job| ProposedBundle::start(job)));
        }
        let modes = [
            BackfillMode::Greedy,
            BackfillMode::Strict,
            BackfillMode::BehindReservation,
        ];
        Proposal {
            bundles,
            backfill: pick(rng, &modes),
            ..Proposal::default()
        }
    }
}

fn random_bundle(
    pending: &[JobId],
    active: &[JobId],
    rng: &mut ChaCha8Rng,
) -> Option<ProposedBundle> {
    let start = |rng: &mut ChaCha8Rng| {
        if pending.is_empty() {
            return Vec::new();
        }
        ProposedBundle::start(pick(rng, pending)).actions
    };
    let mut actions = Vec::new();
    match below(rng, 4) {
        // Start a job.
        0 => actions.extend(start(rng)),
        // Stop one or two jobs, and start two in their place.
        1 if !active.is_empty() => {
            for _ in 0..=below(rng, 2) {
                actions.push(PolicyAction::Stop(pick(rng, active)));
            }
            actions.extend(start(rng));
            actions.extend(start(rng));
        }
        2 if !active.is_empty() => actions.push(PolicyAction::Resize {
            job: pick(rng, active),
            workers: vec![1 + below(rng, 4) as u32],
            slots: None,
        }),
        _ => actions.push(PolicyAction::Wait(*pending.first()?)),
    }
    Some(ProposedBundle {
        actions,
        score: 0.0,
        reason: String::new(),
    })
}

fn draw_job(number: u64, submit_ms: u64, rng: &mut ChaCha8Rng) -> TraceJob {
    use RecordedEnd::{Cancelled, Completed, Failed};

    let milligpu = pick(rng, &[250, 500, 1_000, 1_000, 2_000, 4_000]);
    let trace_job = job(&number.to_string(), submit_ms, milligpu, below(rng, 300));
    let end = pick(rng, &[Completed, Completed, Failed, Cancelled]);
    with_spec(with_end(trace_job, end), |spec| {
        spec.groups[0].min_workers = pick(rng, &[1, 1, 2]);
        spec.groups[0].max_workers = spec.groups[0].min_workers + pick(rng, &[0, 0, 2]);
        spec.restart.max_restarts = pick(rng, &[0, 0, 1]);
        spec.restart.backoff_ms = 40;
        spec.time_limit_ms = pick(rng, &[0, 0, 150]);
        spec.priority = pick(rng, &[0, 0, 3]);
        spec.start_now = below(rng, 10) == 0;
    })
}

pub(crate) fn draw_config(seed: u64) -> SimSettings {
    let rng = &mut ChaCha8Rng::seed_from_u64(seed);
    let nodes: Vec<usize> = (0..=below(rng, 5))
        .map(|_| pick(rng, &[1, 2, 4, 8]))
        .collect();
    let mut at_ms = 0;
    let mut jobs = Vec::new();
    for number in 0..5 + below(rng, 40) {
        at_ms += below(rng, 80);
        jobs.push(draw_job(number, at_ms, rng));
    }

    let mut config = sim_config(cluster(&nodes), jobs);
    config.seed = seed;
    config.rounds = match below(rng, 3) {
        0 => RoundSchedule::Every { ms: 50 },
        1 => RoundSchedule::OnEvent { coalesce_ms: 7 },
        _ => RoundSchedule::OnEvent { coalesce_ms: 0 },
    };
    config.runtime_visibility = pick(
        rng,
        &[RuntimeVisibility::Unknown, RuntimeVisibility::Oracle],
    );
    config.overheads.default = JobOverhead {
        first_start_ms: below(rng, 10),
        restart_ms: below(rng, 20),
        checkpoint_every_ms: pick(rng, &[0, 1, 30, 100]),
        save_ms: below(rng, 5),
        eviction_loses_work: below(rng, 2) == 0,
    };

    let cluster = Arc::make_mut(&mut config.cluster);
    for gpu in &mut cluster.nodes[0].gpus {
        gpu.model = "slow".into();
    }
    let slow = SimGpuModel { speed: 0.37 };
    cluster.gpu_models.insert("slow".into(), slow);
    config.timeline = true;
    if below(rng, 2) == 0 {
        config.faults = draw_faults(rng);
    }
    config
}

fn draw_faults(rng: &mut ChaCha8Rng) -> FaultConfig {
    FaultConfig {
        default: NodeFaultRates {
            fails_every_ms: pick(rng, &[0, 300, 2_000]),
            repair_ms: 100,
            degrades_every_ms: pick(rng, &[0, 200]),
            gpu_fails_every_ms: pick(rng, &[0, 0, 300]),
            gpu_repair_ms: pick(rng, &[50, 400_000]),
            degraded_ms: 90,
            degraded_per_mille: 400,
            cold: below(rng, 3) == 0,
            boot_ms: below(rng, 60),
            denied_per_mille: 300,
            retry_ms: 25,
        },
        stragglers: StragglerConfig {
            per_mille: pick(rng, &[0, 200]),
            speed_per_mille: 700,
        },
        interference: GpuInterference {
            other_gpus: ColocationSpeeds {
                default: pick(rng, &[1.0, 0.8]),
                ..ColocationSpeeds::default()
            },
            ..GpuInterference::default()
        },
        ..FaultConfig::default()
    }
}

#[test]
fn same_seed_gives_same_run_under_faults() {
    for seed in 0..8 {
        let config = draw_config(seed);
        let run = || run_sim(&config, &mut RandomPolicy { rounds_left: 300 }).unwrap();
        let first = run();
        let second = run();
        assert_eq!(first, second, "seed {seed}");
        // `Debug` output also tells 0.0 from -0.0, which compare equal.
        assert_eq!(format!("{first:?}"), format!("{second:?}"), "seed {seed}");
    }
}

mod full_size {
    use super::*;

    #[test]
    fn invariants_hold_under_a_random_policy() {
        let mut evictions = 0;
        let mut lost = 0;
        let mut idle = 0;
        for seed in 0..150 {
            let config = draw_config(seed);
            let outcome = run_sim(&config, &mut RandomPolicy { rounds_left: 300 })
                .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            let allocated: u64 = outcome
                .timeline
                .iter()
                .map(|span| u64::from(span.milligpu) * (span.end_ms - span.start_ms))
                .sum();
            assert_eq!(allocated, outcome.ledger().total(), "seed {seed}");
            for job in &outcome.jobs {
                let order = [Some(job.submit_ms), job.first_start_ms, job.end_ms];
                let order: Vec<u64> = order.into_iter().flatten().collect();
                assert!(order.is_sorted(), "seed {seed}, job {}: {order:?}", job.key);
            }

            // Stop early once the runs have exercised evictions, lost work and idle GPUs.
            evictions += outcome.evictions;
            lost += outcome.ledger()[TimeClass::Rework];
            idle += outcome.ledger()[TimeClass::Idle];
            let has_coverage = evictions > 500 && lost > 0 && idle > 0;
            if seed + 1 >= berth_testkit::seed_count(40, 150) && has_coverage {
                return;
            }
        }
        panic!("too little coverage: {evictions} evictions, {lost} lost, {idle} idle");
    }
}
