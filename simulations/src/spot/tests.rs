use berth_rental::CapacityEvent;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

use super::baselines::UniformProgress;
use super::learned::train;
use super::replay::{RentalMode, ReplayedJob, SpotPolicy, SpotSetting, play};
use super::report::evaluate;
use super::series::SpotSeries;
use super::simulated::simulate_sample;
use crate::synthetic::uniform;

const SETTING: SpotSetting = SpotSetting {
    work: 48,
    slack: 24,
    restart: 2,
    spot_price: 0.25,
};

fn series_of(has_capacity: Vec<bool>) -> SpotSeries {
    SpotSeries {
        name: "zone".to_owned(),
        nodes: 1,
        has_capacity,
    }
}

/// Most periods are short, and a few are long.
fn random_series(seed: u64) -> SpotSeries {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut steps = Vec::new();
    while steps.len() < 1500 {
        for has_capacity in [true, false] {
            let longest = if uniform(&mut rng) < 0.7 { 2.0 } else { 40.0 };
            steps.extend(vec![
                has_capacity;
                1 + (uniform(&mut rng) * longest) as usize
            ]);
        }
    }
    series_of(steps)
}

#[test]
fn series_has_capacity_where_every_sample_holds_the_gang() {
    let steps = |gap_s: u32| {
        let text = format!(r#"{{"metadata": {{"gap_seconds": {gap_s}}}, "data": [4, 4, 3, 4]}}"#);
        SpotSeries::parse("a.json", &text).unwrap().has_capacity
    };
    assert_eq!(steps(300), [true, false]);
    assert_eq!(
        steps(1200),
        [true, true, true, true, false, false, true, true]
    );
}

#[test]
fn bad_series_are_refused_by_name() {
    for (text, expected) in [
        ("1,0,1", "a series looks like"),
        (r#"{"data": [1]}"#, "missing field `metadata`"),
        (
            r#"{"metadata": {"gap_seconds": 0}, "data": [1]}"#,
            "gap_seconds` is 0",
        ),
        (r#"{"metadata": {"gap_seconds": 60}, "data": [-1]}"#, "`-1`"),
        (
            r#"{"metadata": {"gap_seconds": 99999999999}, "data": [1]}"#,
            "more than 694 days",
        ),
        (
            r#"{"metadata": {"gap_seconds": 60}, "data": []}"#,
            "lower --work",
        ),
    ] {
        let result =
            SpotSeries::parse("a.json", text).and_then(|series| evaluate(&[series], &SETTING));
        let error = result.unwrap_err().to_string();
        assert!(
            error.starts_with("a.json") && error.contains(expected),
            "{error}"
        );
    }
}

#[test]
fn mask_keeps_the_deadline_of_a_random_policy() {
    struct RandomPolicy(ChaCha8Rng);
    impl SpotPolicy for RandomPolicy {
        fn choose(&mut self, _: &ReplayedJob, _: &SpotSetting) -> RentalMode {
            [RentalMode::Wait, RentalMode::Spot, RentalMode::OnDemand]
                [(uniform(&mut self.0) * 3.0) as usize]
        }
    }
    for seed in 0..200 {
        let mut policy = RandomPolicy(ChaCha8Rng::seed_from_u64(seed));
        assert!(
            play(&random_series(seed), &SETTING, 0, &mut policy).end <= SETTING.deadline(),
            "seed {seed}"
        );
    }
}

#[test]
fn policy_sees_only_its_launches_and_pays_for_grants() {
    struct TwoProbes(Vec<CapacityEvent>);
    impl SpotPolicy for TwoProbes {
        fn choose(&mut self, _: &ReplayedJob, _: &SpotSetting) -> RentalMode {
            RentalMode::OnDemand
        }
        fn wants_probe(&mut self, job: &ReplayedJob, _: &SpotSetting) -> bool {
            job.now < 2
        }
        fn observe(&mut self, event: CapacityEvent, _: usize) {
            self.0.push(event);
        }
    }
    let mut policy = TwoProbes(Vec::new());
    let cost = play(
        &series_of([false, true].repeat(40)),
        &SETTING,
        0,
        &mut policy,
    )
    .cost;
    assert_eq!(
        policy.0,
        [
            CapacityEvent::Refused,
            CapacityEvent::Granted,
            CapacityEvent::Released
        ]
    );
    assert!((cost - 50.025 / 50.0).abs() < 1e-9, "{cost}");
}

#[test]
fn uniform_progress_leaves_on_demand_only_for_spot() {
    let never = series_of(vec![false; 80]);
    assert_eq!(
        play(&never, &SETTING, 0, &mut UniformProgress::Simulator).cost,
        1.0
    );
    assert!(play(&never, &SETTING, 0, &mut UniformProgress::Paper).cost > 1.0);
}

#[test]
fn training_ignores_the_later_half() {
    let series = random_series(1);
    let mut changed = series.clone();
    changed.has_capacity[series.later_half()].fill(false);
    assert_eq!(train(&[series], &SETTING), train(&[changed], &SETTING));
}

#[test]
fn learned_policy_beats_untuned_rules() {
    let report = evaluate(&[random_series(2)], &SETTING).unwrap();
    for row in &report.policies {
        assert_eq!(row.missed_deadlines, 0);
        let limit = if matches!(row.policy, "tuned-rule" | "learned") {
            1.03
        } else {
            1.0
        };
        assert!(row.learned_ratio.mean < limit, "{row:?}");
    }
}

#[test]
fn masters_policy_keeps_deadlines_at_a_cost_near_the_replay() {
    let sample = simulate_sample(&[random_series(2)], &SETTING, 8).unwrap();
    assert_eq!((sample.jobs, sample.missed_deadlines), (8, 0));
    // The replay has no notices and no idle nodes to pay for.
    assert!(
        (sample.cost - sample.replay_cost).abs() < 0.12,
        "{sample:?}"
    );
    assert!(sample.cost < 0.9, "{sample:?}");
}
