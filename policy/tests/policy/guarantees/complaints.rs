//! Situations that users of other schedulers have reported, scaled down and with default settings. Each test cites the
//! project and issue that it comes from.

use std::sync::Arc;

use berth_types::{ArraySpec, BatchSpec, IndexRanges, JobId, JobSpec, SecretValue, ServiceSpec};

use super::{HOUR, MINUTE, PolicyHarness};
use crate::lab;

/// A job to submit. Times are in minutes.
#[derive(Clone, Copy)]
struct Submission {
    user: &'static str,
    gpus: u32,
    submitted_at: u64,
    runtime: u64,
    /// 0 means no limit.
    time_limit: u64,
}

/// A job that is submitted in minute 0, without a time limit.
fn gang(user: &'static str, gpus: u32) -> Submission {
    Submission {
        user,
        gpus,
        submitted_at: 0,
        runtime: 0,
        time_limit: 0,
    }
}

impl Submission {
    fn at(self, submitted_at: u64) -> Self {
        Self {
            submitted_at,
            ..self
        }
    }

    fn lasting(self, runtime: u64) -> Self {
        Self { runtime, ..self }
    }

    fn limit(self, time_limit: u64) -> Self {
        Self { time_limit, ..self }
    }
}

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
        for (index, job) in jobs.iter().enumerate() {
            if job.submitted_at == minute {
                ids[index] = harness.submit(job.gpus, |spec| {
                    spec.user = job.user.into();
                    spec.time_limit_ms = job.time_limit * MINUTE;
                    adjust(spec);
                });
            } else if starts[index].saturating_add(job.runtime) == minute {
                harness.cluster.report_exit(ids[index], 0);
            }
        }
        harness.schedule_now();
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
            .map(|gpus| gang("a", gpus).lasting(10).limit(limit));
        let starts = start_minutes(cluster(&[1; 4]), &jobs, |_| {});
        // 28 GPUs in all make seven perfect waves on four GPUs. An eighth starts in minute 70.
        assert!(starts.iter().all(|start| *start <= 70), "{starts:?}");
    }
}

/// KAI-Scheduler 1969.
#[test]
fn freed_nodes_gather_for_a_gang_and_a_short_job_uses_them_meanwhile() {
    let mut jobs = vec![
        gang("b", 32).at(50).lasting(120).limit(121),
        gang("c", 8).at(65).lasting(10).limit(11),
    ];
    jobs.extend((0..20).map(|number| gang("a", 8).at(15 * number).lasting(60).limit(61)));
    let starts = start_minutes(cluster(&[8; 4]), &jobs, |_| {});
    // The last job ahead of the large gang runs from minute 45 to 105. The short job starts on arrival.
    assert_eq!(starts[..2], [105, 65]);
}

/// Volcano 3095.
#[test]
fn small_jobs_do_not_overtake_a_large_one_with_a_higher_priority() {
    let mut jobs = vec![gang("a", 4).lasting(10), gang("b", 5).at(1).lasting(10)];
    jobs.extend((2..20).map(|minute| gang("c", 1).at(minute).lasting(20)));
    let starts = start_minutes(cluster(&[6]), &jobs, |spec| {
        spec.priority = if spec.user == "c" { 0 } else { 1 };
    });
    assert_eq!(starts[1], 10, "b starts as soon as a's job ends");
}

/// PBS community thread 533.
#[test]
fn backfill_reservation_does_not_slip_for_a_heavier_user_in_another_queue() {
    let mut jobs = vec![
        gang("light", 2).at(10).lasting(60).limit(61),
        gang("heavy", 1).lasting(60).limit(61),
        gang("heavy", 1).lasting(120).limit(121),
    ];
    jobs.extend([gang("heavy", 1).at(11).lasting(180).limit(181); 5]);
    let mut harness = cluster(&[1; 2]);
    for queue in ["light", "heavy"] {
        harness.set_queue(queue, |_| {});
    }
    let starts = start_minutes(harness, &jobs, |spec| spec.queue.clone_from(&spec.user));
    assert_eq!(starts[0], 120, "light waits only for the two running jobs");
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
    harness.schedule_now();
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
        .map(|(minute, user)| [gang(user, 1).at(minute).lasting(5); 60])
        .concat();
    let starts = start_minutes(cluster(&[0; 3]), &jobs, |spec| {
        request_cpus(spec, 16);
    });
    let second_wave = starts
        .chunks(60)
        .map(|starts| starts.iter().filter(|start| **start == 5).count());
    // Three nodes of 64 CPUs hold twelve jobs.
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
    // The running gang has 126 - 28 minutes left, and each later one adds 126.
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
    // Earlier jobs ran for 25 minutes, including the 7 that `start` takes, so the wait is minutes rather than hours.
    assert!((2..15).contains(&minutes), "{minutes}");
}

/// flux-core 6358.
#[test]
fn short_job_backfills_while_a_gang_waits_for_a_job_of_unknown_length() {
    let jobs = [
        gang("a", 2).lasting(600),
        gang("b", 4).at(1).lasting(60),
        gang("c", 1).at(200).lasting(10).limit(11),
        gang("d", 1).at(201).lasting(1_200),
    ];
    let starts = start_minutes(cluster(&[1; 4]), &jobs, |_| {});
    // Only c has a time limit, so d waits until b has run.
    assert_eq!(starts, [0, 600, 200, 660]);
}

/// KubeRay 2099.
#[test]
fn head_and_workers_start_together_on_different_gpu_models() {
    let mut harness = cluster(&[8; 2]);
    harness.cluster.add_node(lab::node("small", 1, "t4"));
    let mut jobs = vec![gang("b", 16).at(1).lasting(60)];
    jobs.extend((0..9).map(|number| gang("a", 4).at(10 * number).lasting(30)));
    let starts = start_minutes(harness, &jobs, |spec| {
        if spec.user == "b" {
            let mut head = lab::group(1, 1_000);
            head.name = "head".into();
            head.resources.gpu_types = vec!["t4".into()];
            spec.groups.insert(0, head);
        }
    });
    assert_eq!(starts[0], 30, "b starts as soon as a's first job ends");
}

/// Turns a job into a batch script, as `sbatch` submits it.
fn make_batch_script(spec: &mut JobSpec) {
    spec.batch = Some(Arc::new(BatchSpec {
        payload: SecretValue(vec![7]),
        ..BatchSpec::default()
    }));
    spec.tasks.allocation = true;
}

/// Requests CPUs instead of GPUs. A node has 64.
fn request_cpus(spec: &mut JobSpec, cpus: u32) {
    let resources = &mut spec.groups[0].resources;
    resources.milligpu = 0;
    resources.millicpu = cpus * 1_000;
}

fn running_jobs_of(harness: &PolicyHarness, user: &str) -> usize {
    let active = harness.cluster.state.active_jobs();
    active.filter(|job| job.spec.user == user).count()
}

/// Slurm: <https://github.com/jade-hpc-gpu/jade-hpc-gpu.github.io/issues/34>. The array's own limit stands in for the
/// per-user limit that the reporter suspected.
#[test]
fn array_at_its_limit_does_not_hold_up_the_job_behind_it() {
    let mut harness = cluster(&[8; 3]);
    let script = |user: &'static str| {
        move |spec: &mut JobSpec| {
            make_batch_script(spec);
            spec.user = user.into();
            spec.time_limit_ms = 24 * HOUR;
        }
    };
    let others = [(); 8].map(|()| harness.start(1, script("a")));
    harness.submit(1, |spec| {
        script("b")(spec);
        spec.array = Some(Box::new(ArraySpec {
            indices: IndexRanges::from_sorted(0..25),
            limit: 16,
            ..ArraySpec::default()
        }));
    });
    harness.schedule_now();
    harness.advance(10 * HOUR);
    let behind = harness.submit(1, script("c"));
    harness.advance(HOUR);
    assert!(!harness.is_running(behind));

    harness.cluster.report_exit(others[0], 0);
    harness.schedule_now();
    assert!(harness.is_running(behind));
    assert_eq!(running_jobs_of(&harness, "b"), 16);
}

/// Slurm: <https://github.com/ai4d-iasc/trixie/issues/18>, where such a script was due the next day.
#[test]
fn one_minute_script_without_gpus_starts_while_gpu_jobs_queue() {
    let mut jobs = vec![gang("b", 1).at(120).lasting(1).limit(1)];
    jobs.extend([gang("a", 1).lasting(1_440).limit(1_441); 6]);
    let starts = start_minutes(cluster(&[4; 3]), &jobs, |spec| {
        make_batch_script(spec);
        if spec.user == "a" {
            request_cpus(spec, 32);
            spec.groups[0].resources.milligpu = 4_000;
        } else {
            request_cpus(spec, 1);
        }
    });
    assert_eq!(starts[0], 120, "the script starts on arrival");
}

/// Slurm: <https://github.com/ArjunaCluster/ArjunaUsers/issues/68>. The reporter fears that a week-long job's usage is
/// forgotten by the time that it ends.
#[test]
fn users_who_held_all_cpu_nodes_for_a_week_go_after_a_newcomer() {
    const DAY: u64 = 24 * HOUR;
    let mut harness = cluster(&[0; 4]);
    let submit = |harness: &mut PolicyHarness, user: &str| {
        harness.submit(1, |spec| {
            make_batch_script(spec);
            request_cpus(spec, 64);
            spec.user = user.into();
            spec.time_limit_ms = 7 * DAY + HOUR;
        })
    };
    let first_week = ["a", "b", "a", "b"].map(|user| submit(&mut harness, user));
    harness.schedule_now();
    for user in ["a", "b"].repeat(4) {
        submit(&mut harness, user);
    }
    for _ in 0..3 {
        harness.advance(DAY);
    }
    let newcomer = submit(&mut harness, "c");
    for _ in 0..4 {
        harness.advance(DAY);
    }
    assert!(!harness.is_running(newcomer));

    for job in first_week {
        harness.cluster.report_exit(job, 0);
    }
    harness.schedule_now();
    assert!(harness.is_running(newcomer));
}

/// <https://github.com/kubernetes/kubernetes/issues/88108>.
#[test]
fn service_starts_at_once_on_a_node_that_a_long_backlog_cannot_use() {
    let mut harness = cluster(&[0; 12]);
    let mut backend = lab::node("backend", 0, "a100");
    backend.millicpu = 8_000;
    backend.admission.capabilities.services = true;
    harness.cluster.add_node(backend);
    for _ in 0..300 {
        harness.submit(1, |spec| request_cpus(spec, 63));
    }
    harness.schedule_now();
    harness.advance(50 * MINUTE);
    harness.submit(1, |spec| {
        request_cpus(spec, 2);
        spec.user = "backend".into();
        spec.service = Some(Arc::new(ServiceSpec::default()));
    });
    harness.schedule_now();
    assert_eq!(running_jobs_of(&harness, "backend"), 1);
    // The backlog belongs to the default user, and runs one job on each large node.
    assert_eq!(running_jobs_of(&harness, "ann"), 12);
}

/// <https://github.com/kubernetes/kubernetes/issues/106546>.
#[test]
fn pod_without_requests_starts_while_large_pods_of_a_higher_priority_wait() {
    let mut harness = PolicyHarness::with_kubelets(&[0; 2]);
    for number in 0..20 {
        harness.submit_pods_with(&[&format!("large-{number}")], |spec| {
            request_cpus(spec, 48);
            spec.priority = 5;
        });
    }
    harness.cluster.now_ms += HOUR;
    harness.round();
    assert_eq!(harness.cluster.state.active.len(), 2);

    let small = harness.submit_pods_with(&["small"], |spec| request_cpus(spec, 0));
    assert!(harness.is_running(small));
}
