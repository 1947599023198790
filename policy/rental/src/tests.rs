use crate::CapacityEvent::{Granted, Reclaimed, Refused, Released, Running};
use crate::RentalChoice::{NoCandidate, Use, WaitFor};
use crate::cache::{MAX_BUILDS_PER_ROUND, MAX_TABLES};
use crate::model::MAX_OFFERINGS;
use crate::*;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const NOW: u64 = 1000 * HOUR;
const JOB: RentalJob = RentalJob {
    work_ms: 24 * HOUR,
    slack_ms: Some(6 * HOUR),
    restart_ms: 20 * MINUTE,
    reclaim_loss: ReclaimLoss::Work { lost_ms: 0 },
    nodes: 1,
    state: RentalState::Waiting { waited_ms: 0 },
};
const ON_DEMAND: RentalCandidate = RentalCandidate {
    kind: CandidateKind::OnDemand,
    price: 3.0,
    speed: 1.0,
    available_at_ms: 0,
};
const OWNED: RentalCandidate = RentalCandidate {
    kind: CandidateKind::Owned,
    price: 0.0,
    ..ON_DEMAND
};
const ON_FIRST: RentalState = RentalState::Placed {
    candidate: 0,
    starting_ms: 0,
};

fn spot(offering: &str) -> RentalCandidate<'_> {
    RentalCandidate {
        kind: CandidateKind::Spot { offering },
        price: 1.0,
        ..ON_DEMAND
    }
}

fn after(pause_ms: u64, candidate: RentalCandidate<'_>) -> RentalCandidate<'_> {
    RentalCandidate {
        available_at_ms: NOW + pause_ms,
        ..candidate
    }
}

fn choose(
    model: &AvailabilityModel,
    job: RentalJob,
    candidates: &[RentalCandidate],
) -> RentalChoice {
    RentalAdviser::default()
        .decide(model, &job, candidates, NOW)
        .choice
}

/// Instances with these lifetimes in turn, a step apart. The last is reclaimed a step before `NOW`.
fn learn(model: &mut AvailabilityModel, offering: &str, lifetimes_ms: &[u64]) {
    let lifetimes_ms = lifetimes_ms.repeat(30);
    let mut at_ms = NOW - lifetimes_ms.iter().map(|ms| ms + STEP_MS).sum::<u64>();
    for lifetime_ms in lifetimes_ms {
        model.observe(offering, Granted, 1, at_ms);
        model.observe(offering, Reclaimed, 1, at_ms + lifetime_ms);
        at_ms += lifetime_ms + STEP_MS;
    }
}

#[test]
fn zone_whose_instances_last_is_preferred() {
    let mut model = AvailabilityModel::default();
    learn(&mut model, "brief", &[30 * MINUTE]);
    learn(&mut model, "steady", &[20 * HOUR]);
    for slack_ms in [None, JOB.slack_ms] {
        assert_eq!(
            choose(
                &model,
                RentalJob { slack_ms, ..JOB },
                &[ON_DEMAND, spot("brief"), spot("steady")]
            ),
            Use(2)
        );
    }
}

#[test]
fn price_counts_per_unit_of_work() {
    let fast = RentalCandidate {
        price: 4.0,
        speed: 8.0,
        ..ON_DEMAND
    };
    assert_eq!(
        choose(
            &AvailabilityModel::default(),
            JOB,
            &[ON_DEMAND, spot("a"), fast]
        ),
        Use(2)
    );
}

#[test]
fn new_capacity_is_probed_until_it_has_lasted() {
    let mut model = AvailabilityModel::default();
    learn(&mut model, "a", &[STEP_MS, STEP_MS, STEP_MS, 10 * HOUR]);
    let job = RentalJob {
        state: ON_FIRST,
        slack_ms: Some(HOUR),
        ..JOB
    };
    let mut adviser = RentalAdviser::default();
    let candidates = [ON_DEMAND, spot("a")];
    for step in 0..6 {
        let now_ms = NOW + step * STEP_MS;
        let decision = adviser.decide(&model, &job, &candidates, now_ms);
        if step > 0 && decision.choice == Use(1) {
            return;
        }
        assert_eq!((decision.choice, decision.probe), (Use(0), Some(1)));
        model.observe("a", Granted, 1, now_ms);
        model.observe("a", Released, 1, now_ms);
        let soon_after = adviser.decide(&model, &job, &candidates, now_ms + MINUTE);
        assert_eq!(soon_after.probe, None);
    }
    panic!("the job did not move within an hour");
}

#[test]
fn job_without_a_deadline_waits_briefly() {
    let model = AvailabilityModel::default();
    let job = RentalJob {
        slack_ms: None,
        ..JOB
    };
    let waited = RentalJob {
        state: RentalState::Waiting { waited_ms: HOUR },
        ..job
    };
    let short = RentalJob {
        work_ms: 10 * MINUTE,
        ..job
    };
    for cheaper in [spot("a"), OWNED] {
        let candidates = [ON_DEMAND, after(3 * MINUTE, cheaper)];
        assert_eq!(choose(&model, job, &candidates), WaitFor(1));
        assert_eq!(choose(&model, waited, &candidates), Use(0));
        assert_eq!(choose(&model, short, &candidates), Use(0));
    }
}

#[test]
fn owned_node_is_awaited_within_the_slack() {
    let model = AvailabilityModel::default();
    assert_eq!(
        choose(&model, JOB, &[ON_DEMAND, after(5 * HOUR, OWNED)]),
        WaitFor(1)
    );
    assert_eq!(
        choose(&model, JOB, &[ON_DEMAND, after(7 * HOUR, OWNED)]),
        Use(0)
    );
    assert_eq!(choose(&model, JOB, &[]), NoCandidate);
}

#[test]
fn job_without_checkpoints_takes_spot_only_if_short_and_never_moves() {
    let model = AvailabilityModel::default();
    let long = RentalJob {
        work_ms: 72 * HOUR,
        slack_ms: None,
        reclaim_loss: ReclaimLoss::Everything,
        ..JOB
    };
    let short = RentalJob {
        work_ms: 2 * HOUR,
        ..long
    };
    let candidates = [ON_DEMAND, spot("a")];
    assert_eq!(choose(&model, long, &candidates), Use(0));
    assert_eq!(choose(&model, short, &candidates), Use(1));
    assert_eq!(
        choose(
            &model,
            RentalJob {
                state: ON_FIRST,
                ..short
            },
            &candidates
        ),
        Use(0)
    );
}

#[test]
fn gang_is_at_more_risk_only_where_reclaims_are_independent() {
    let gang_factor = |burst: u64| {
        let mut model = AvailabilityModel::default();
        for hour in 970..1000 {
            model.observe("a", Running, 16, hour * HOUR);
            for instance in 0..burst {
                model.observe("a", Reclaimed, 1, hour * HOUR + 50 * MINUTE + instance);
            }
        }
        model.rates("a", 4, NOW).reclaim.0[7] / model.rates("a", 1, NOW).reclaim.0[7]
    };
    assert!(gang_factor(16) < 1.01);
    assert!(gang_factor(1) > 3.5);
}

#[test]
fn model_pools_offerings_and_forgets_the_oldest() {
    let mut model = AvailabilityModel::default();
    learn(&mut model, "a", &[STEP_MS]);
    assert!(model.rates("unseen", 1, NOW).reclaim.0[0] > 0.7);
    assert_ne!(model.rates("a", 1, NOW), model.rates("unseen", 1, NOW));
    for index in 0..MAX_OFFERINGS {
        model.observe(&index.to_string(), Refused, 1, NOW);
    }
    assert_eq!(model.rates("a", 1, NOW), model.rates("unseen", 1, NOW));
}

/// Draws with Knuth's linear congruential generator.
fn pick<T: Copy>(seed: &mut u64, values: &[T]) -> T {
    *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
    values[(*seed >> 33) as usize % values.len()]
}

#[test]
fn random_histories_give_feasible_advice_with_bounded_work() {
    let times = [0, 1, MINUTE, STEP_MS, HOUR, 30 * HOUR, u64::MAX];
    let seed = &mut 1;
    let mut model = AvailabilityModel::default();
    let mut adviser = RentalAdviser::default();
    for round in 0..100 {
        let now_ms = NOW + round * STEP_MS;
        let tables_before = adviser.cache.tables.len();
        for _ in 0..100 {
            let offering = pick(seed, &["a", "b", "c"]);
            let event = pick(seed, &[Granted, Refused, Reclaimed, Released, Running]);
            model.observe(
                offering,
                event,
                pick(seed, &[0, 1, 8, u32::MAX]),
                now_ms.saturating_sub(pick(seed, &times)),
            );
            let lost_ms = pick(seed, &times);
            let job = RentalJob {
                work_ms: pick(seed, &times),
                slack_ms: pick(seed, &[None, Some(0), Some(HOUR), Some(u64::MAX)]),
                restart_ms: pick(seed, &times),
                reclaim_loss: pick(
                    seed,
                    &[ReclaimLoss::Work { lost_ms }, ReclaimLoss::Everything],
                ),
                nodes: pick(seed, &[1, 64]),
                state: pick(seed, &[JOB.state, ON_FIRST]),
            };
            let other = RentalCandidate {
                price: pick(seed, &[0.0, 1.0, 2.0, 9.0, f64::NAN]),
                speed: pick(seed, &[0.0, 0.5, 1.0, 2.0]),
                available_at_ms: now_ms + pick(seed, &[0, MINUTE]),
                ..spot(offering)
            };
            let decision = adviser.decide(&model, &job, &[ON_DEMAND, other], now_ms);
            assert!(decision.ask_again_at_ms > now_ms);
            if decision.choice == Use(1) || decision.probe.is_some() {
                assert_eq!(other.available_at_ms, now_ms);
            }
            if job
                .slack_ms
                .is_some_and(|slack_ms| slack_ms < job.restart_ms)
            {
                assert_eq!(decision.choice, Use(0), "{job:?}");
            }
        }
        assert!(adviser.cache.tables.len() <= MAX_TABLES.min(tables_before + MAX_BUILDS_PER_ROUND));
    }
    assert_eq!(adviser.cache.tables.len(), MAX_TABLES);
}
