//! Situations that users of other schedulers have reported, scaled down and with default settings.

use berth_types::{ArraySpec, IndexRanges, JobId, JobSpec};

use super::{HOUR, MINUTE, PolicyHarness};
use crate::lab;

/// Submission time, user, GPUs, time limit and runtime. Times are in minutes.
type Submission = (u64, &'static str, u32, u64, u64);

/// The minute in which each job starts. `adjust` edits each spec before it is submitted.
fn start_minutes(
    mut harness: PolicyHarness,
    jobs: &[Submission],
    adjust: impl Fn(&mut JobSpec),
) -> Vec<u64> {
    const NOT_STARTED: u64 = u64::MAX;
    let mut ids = vec![JobId(0); jobs.len()];
    let mut starts = vec![NOT_STARTED; jobs.len()];
    for minute in 0..3_000 {
        for (at, &(submitted, user, gpus, limit, runtime)) in jobs.iter().enumerate() {
            if submitted == minute {
                ids[at] = harness.submit(gpus, |spec| {
                    spec.user = user.into();
                    spec.time_limit_ms = limit * MINUTE;
                    adjust(spec);
                });
            } else if starts[at].saturating_add(runtime) == minute {
                harness.cluster.report_exit(ids[at], 0);
            }
        }
        harness.advance(0);
        for (start, id) in starts.iter_mut().zip(&ids) {
            if harness.is_running(*id) {
                *start = minute.min(*start);
            }
        }
        if !starts.contains(&NOT_STARTED) {
            break;
        }
        harness.cluster.now_ms += MINUTE;
    }
    starts
}

fn cluster(nodes: &[u16]) -> PolicyHarness {
    PolicyHarness::new("learned", nodes)
}

/// flux-sched 572.
#[test]
fn mixed_sizes_take_at_most_one_wave_more_than_a_perfect_packing() {
    for limit in [0, 11] {
        let jobs = [1, 1, 2, 1, 1, 1, 1, 1, 1, 1, 1, 4, 3, 2, 2, 2, 3]
            .map(|gpus| (0, "a", gpus, limit, 10));
        let starts = start_minutes(cluster(&[1; 4]), &jobs, |_| {});
        assert!(starts.iter().all(|start| *start <= 70), "{starts:?}");
    }
}

/// KAI-Scheduler 1969.
#[test]
fn freed_nodes_gather_for_a_gang_and_a_short_job_uses_them_meanwhile() {
    let mut jobs = vec![(50, "b", 32, 121, 120), (65, "c", 8, 11, 10)];
    jobs.extend((0..20).map(|number| (15 * number, "a", 8, 61, 60)));
    let starts = start_minutes(cluster(&[8; 4]), &jobs, |_| {});
    assert_eq!(starts[..2], [105, 65]);
}

/// Volcano 3095.
#[test]
fn small_jobs_do_not_overtake_a_large_one_with_a_higher_priority() {
    let mut jobs = vec![(0, "a", 4, 0, 10), (1, "b", 5, 0, 10)];
    jobs.extend((2..20).map(|minute| (minute, "c", 1, 0, 20)));
    let starts = start_minutes(cluster(&[6]), &jobs, |spec| {
        spec.priority = if spec.user == "c" { 0 } else { 1 };
    });
    assert_eq!(starts[1], 10);
}

/// PBS community thread 533.
#[test]
fn backfill_reservation_does_not_slip_for_a_heavier_user_in_another_queue() {
    let mut jobs = vec![
        (10, "light", 2, 61, 60),
        (0, "heavy", 1, 61, 60),
        (0, "heavy", 1, 121, 120),
    ];
    jobs.extend([(11, "heavy", 1, 181, 180); 5]);
    let mut harness = cluster(&[1; 2]);
    for queue in ["light", "heavy"] {
        harness.set_queue(queue, |_| {});
    }
    let starts = start_minutes(harness, &jobs, |spec| spec.queue.clone_from(&spec.user));
    assert_eq!(starts[0], 120);
}

/// cbio-cluster 204.
#[test]
fn array_that_has_filled_the_cluster_for_days_leaves_freed_gpus_to_another_user() {
    let mut harness = cluster(&[4; 5]);
    harness.submit(1, |spec| {
        spec.time_limit_ms = 49 * HOUR;
        spec.array = Some(Box::new(ArraySpec {
            indices: IndexRanges::from_sorted(0..320),
            ..ArraySpec::default()
        }));
    });
    harness.advance(0);
    harness.advance(28 * HOUR);
    let others = [(); 10].map(|()| {
        harness.submit(1, |spec| {
            spec.user = "b".into();
            spec.time_limit_ms = 4 * HOUR;
        })
    });
    harness.advance(20 * HOUR);
    let elements = harness.cluster.state.active.clone();
    for element in elements.into_iter().take(others.len()) {
        harness.cluster.report_exit(element, 0);
        harness.advance(MINUTE);
    }
    assert_eq!(others.map(|job| harness.is_running(job)), [true; 10]);
}

/// Volcano 4165.
#[test]
fn users_of_cpu_jobs_share_equally_whoever_came_first() {
    let jobs = [(0, "a"), (1, "b"), (2, "c")]
        .map(|(minute, user)| [(minute, user, 1, 0, 5); 60])
        .concat();
    let starts = start_minutes(cluster(&[0; 3]), &jobs, |spec| {
        let resources = &mut spec.groups[0].resources;
        resources.milligpu = 0;
        resources.millicpu = 16_000;
    });
    let second_wave = starts
        .chunks(60)
        .map(|starts| starts.iter().filter(|start| **start == 5).count());
    assert_eq!(Vec::from_iter(second_wave), [4, 4, 4]);
}

fn estimated_wait_minutes<const N: usize>(
    harness: &mut PolicyHarness,
    jobs: [JobId; N],
) -> [u64; N] {
    let estimates = harness.round().start_estimates.expect("estimates are due");
    jobs.map(|job| {
        let start = estimates[&job].expected.expect("the job has an estimate");
        (start.at_ms - harness.cluster.now_ms) / MINUTE
    })
}

/// flux-sched 1015.
#[test]
fn start_estimates_of_cluster_wide_gangs_follow_one_another() {
    let mut harness = cluster(&[1; 54]);
    let [_, waiting @ ..] = ["a", "b", "c", "d"].map(|user| {
        harness.submit(54, |spec| {
            spec.user = user.into();
            spec.time_limit_ms = 126 * MINUTE;
        })
    });
    harness.round();
    harness.cluster.now_ms += 28 * MINUTE;
    assert_eq!(
        estimated_wait_minutes(&mut harness, waiting),
        [98, 224, 350]
    );
}

/// cbio-cluster 260.
#[test]
fn start_estimate_discounts_a_time_limit_that_is_never_reached() {
    let mut harness = cluster(&[1]);
    for _ in 0..8 {
        let job = harness.start(1, |spec| spec.time_limit_ms = 10 * HOUR);
        harness.advance(18 * MINUTE);
        harness.cluster.report_exit(job, 0);
    }
    harness.start(1, |spec| spec.time_limit_ms = 10 * HOUR);
    let next = harness.submit(1, |spec| spec.user = "b".into());
    harness.cluster.now_ms += 13 * MINUTE;
    let [minutes] = estimated_wait_minutes(&mut harness, [next]);
    assert!((2..15).contains(&minutes), "{minutes}");
}

/// flux-core 6358.
#[test]
fn short_job_backfills_while_a_gang_waits_for_a_job_of_unknown_length() {
    let jobs = [
        (0, "a", 2, 0, 600),
        (1, "b", 4, 0, 60),
        (200, "c", 1, 11, 10),
        (201, "d", 1, 0, 1_200),
    ];
    let starts = start_minutes(cluster(&[1; 4]), &jobs, |_| {});
    assert_eq!(starts, [0, 600, 200, 660]);
}

/// KubeRay 2099.
#[test]
fn head_and_workers_start_together_on_different_gpu_models() {
    let mut harness = cluster(&[8; 2]);
    harness.cluster.add_node(lab::node("small", 1, "t4"));
    let mut jobs = vec![(1, "b", 16, 0, 60)];
    jobs.extend((0..9).map(|number| (10 * number, "a", 4, 0, 30)));
    let starts = start_minutes(harness, &jobs, |spec| {
        if spec.user == "b" {
            let mut head = lab::group(1, 1_000);
            head.name = "head".into();
            head.resources.gpu_types = vec!["t4".into()];
            spec.groups.insert(0, head);
        }
    });
    assert_eq!(starts[0], 30);
}
