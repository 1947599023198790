//! Tests of which GPUs jobs get under `learned`.

use berth_types::pods::{JobPods, KubeletStatus, PodRef, PodReport};
use berth_types::{
    AllocationKind, BatchSpec, GpuCondition, GpuDigest, JobProgress, MeasuredUsage, NodeDrain,
    NodeId, SecretValue, ServiceSpec, UsageReport,
};

use super::order::{LearnedHarness, user_job};
use super::*;

const HOUR_MS: u64 = 3_600_000;
pub(super) const THERMAL_THROTTLE: u64 = 0x20;

/// `nodes` holds `(GPU model, GiB per GPU, GPU count)` for `n0`, `n1`, and so on.
pub(super) fn with_nodes(nodes: &[(&str, u64, u16)]) -> LearnedHarness {
    let mut harness = LearnedHarness::new(&[]);
    for (index, (model, gib, gpus)) in nodes.iter().enumerate() {
        let mut spec = node(index, *gpus);
        spec.admission.abilities.scripts = true;
        spec.admission.abilities.services = true;
        for gpu in &mut spec.gpus {
            gpu.model = (*model).to_owned();
            gpu.mem_bytes = gib << 30;
        }
        harness.cluster.commit(Command::RegisterNode {
            spec: Arc::new(spec),
            incarnation: 1,
        });
    }
    harness
}

pub(super) fn on_model(model: &str, mut spec: JobSpec) -> JobSpec {
    spec.groups[0].resources.gpu_types = vec![model.to_owned()];
    spec
}

pub(super) fn job_of_hours(hours: u64, name: &str) -> JobSpec {
    JobSpec {
        expected_ms: hours * HOUR_MS,
        ..user_job("ann", name)
    }
}

/// Submits a job and runs a round. If the job starts, also returns `(node index, first GPU, placement reason)`.
pub(super) fn start(
    harness: &mut LearnedHarness,
    spec: JobSpec,
) -> (JobId, Option<(u32, u16, String)>) {
    let job = harness.submit(spec);
    harness.advance_minutes(0);
    let attempt = harness.cluster.state.jobs[&job].attempt.as_ref();
    let placed = attempt.map(|attempt| {
        let first = &attempt.tasks[0].placement;
        (
            first.node.0 - 1,
            first.gpus[0].gpu,
            attempt.placed_because.clone(),
        )
    });
    (job, placed)
}

/// Returns where a job would be placed now, by starting and cancelling it.
fn probe(harness: &mut LearnedHarness, spec: JobSpec) -> (u32, u16, String) {
    let (job, placed) = start(harness, spec);
    harness.cluster.fail(job);
    harness.cluster.commit(Command::CancelJob {
        job,
        user: "ann".to_owned(),
    });
    placed.expect("it starts")
}

pub(super) fn run_to_completion(harness: &mut LearnedHarness, spec: JobSpec, minutes: u64) {
    let (job, _) = start(harness, spec);
    harness.advance_minutes(minutes);
    harness.cluster.end(job);
}

/// Reports `(utilisation, clock in percent, NVML throttle reasons)` for each GPU of a node.
pub(super) fn report_telemetry(harness: &mut LearnedHarness, node: u32, gpus: &[(u64, u64, u64)]) {
    harness.cluster.now_ms += 10_000;
    let digests = gpus
        .iter()
        .zip(0..)
        .map(|(&(util_pct, clock, throttle), gpu)| GpuDigest {
            gpu,
            at_ms: harness.cluster.now_ms,
            condition: GpuCondition::Answering,
            util_pct: Some(util_pct),
            sm_mhz: Some(20 * clock),
            max_sm_mhz: Some(2_000),
            throttle: Some(throttle),
            ..GpuDigest::default()
        });
    harness
        .cluster
        .telemetry
        .insert(NodeId(node + 1), Arc::new(digests.collect()));
    harness.advance_minutes(0);
}

fn reboot(harness: &mut LearnedHarness, index: u32) {
    let record = Arc::clone(&harness.cluster.state.nodes[&NodeId(index + 1)]);
    harness.cluster.commit(Command::MarkNodeLost {
        node: record.id,
        reason: String::new(),
    });
    harness.cluster.commit(Command::RegisterNode {
        spec: Arc::clone(&record.spec),
        incarnation: record.incarnation + 1,
    });
}

#[test]
fn data_sheet_decides_without_measurements_in_any_node_order() {
    for (nodes, fast) in [
        ([("t4", 16, 4), ("h100", 80, 8)], 1),
        ([("h100", 80, 8), ("t4", 16, 4)], 0),
    ] {
        let (node, _, reason) = probe(&mut with_nodes(&nodes), user_job("ann", "train"));
        assert_eq!(node, fast);
        assert!(
            reason.contains("h100 at speed 1.00, estimated")
                && reason.contains("(t4 at speed 0.09"),
            "{reason}"
        );
    }
}

#[test]
fn each_family_gets_its_fastest_model_after_failover() {
    let mut harness = with_nodes(&[("alpha", 40, 2), ("beta", 40, 2)]);
    for _ in 0..3 {
        for (name, model, minutes) in [
            ("vision", "alpha", 40),
            ("vision", "beta", 10),
            ("graph", "alpha", 10),
            ("graph", "beta", 40),
        ] {
            run_to_completion(
                &mut harness,
                on_model(model, user_job("ann", name)),
                minutes,
            );
        }
    }
    harness.change_leader();
    let [vision, graph] =
        ["vision-7", "graph-7"].map(|name| probe(&mut harness, user_job("ann", name)));
    assert_eq!((vision.0, graph.0), (1, 0));
    assert!(
        vision.2.contains("beta at speed 1.00, from 3 runs"),
        "{}",
        vision.2
    );
}

#[test]
fn step_rates_overrule_the_data_sheet() {
    let mut harness = with_nodes(&[("h100", 80, 2), ("a100", 80, 2)]);
    for (model, steps) in [("h100", 100), ("a100", 200)] {
        let (job, _) = start(&mut harness, on_model(model, user_job("ann", "loader")));
        for minute in 1..5 {
            let progress = JobProgress {
                step: minute * steps,
                at_ms: harness.cluster.now_ms,
                ..JobProgress::default()
            };
            let epoch = harness.cluster.state.jobs[&job].epoch;
            harness.cluster.commit(Command::RecordProgress {
                progress: vec![(job, epoch, progress)],
            });
            harness.advance_minutes(1);
        }
        harness.cluster.end(job);
    }
    assert_eq!(probe(&mut harness, user_job("ann", "loader")).0, 1);
}

#[test]
fn less_memory_is_chosen_only_once_the_family_was_seen_to_fit() {
    for (peak_gib, expected) in [(None, 1), (Some(10), 0), (Some(30), 1)] {
        let mut harness = with_nodes(&[("a100", 24, 2), ("t4", 48, 2)]);
        if let Some(gib) = peak_gib {
            let (job, _) = start(&mut harness, on_model("t4", user_job("ann", "train")));
            let usage = MeasuredUsage {
                read_ms: HOUR_MS,
                busy_ms: HOUR_MS,
                gpu_mem_read_ms: HOUR_MS,
                gpu_mem_peak_bytes: gib << 30,
                ..MeasuredUsage::default()
            };
            let report = (
                job,
                harness.cluster.state.jobs[&job].epoch,
                UsageReport { usage, idle_ms: 0 },
            );
            harness.cluster.commit(Command::RecordUsage(vec![report]));
            harness.advance_minutes(60);
            harness.cluster.end(job);
        }
        assert_eq!(
            probe(&mut harness, user_job("ann", "train")).0,
            expected,
            "{peak_gib:?}"
        );
        if peak_gib == Some(30) {
            (0..2).for_each(|_| {
                drop(start(
                    &mut harness,
                    on_model("t4", job_of_hours(1, "holder")),
                ))
            });
            assert_eq!(
                start(&mut harness, user_job("ann", "train")).1,
                None,
                "it would run out of memory"
            );
        }
    }
}

#[test]
fn throttled_gpu_is_used_last_until_the_evidence_decays() {
    let mut harness = with_nodes(&[("h100", 80, 2)]);
    let (both, _) = start(
        &mut harness,
        JobSpec {
            name: "both".to_owned(),
            ..job(2, 1_000)
        },
    );
    (0..3).for_each(|_| {
        report_telemetry(&mut harness, 0, &[(97, 60, THERMAL_THROTTLE), (97, 100, 0)])
    });
    harness.cluster.end(both);
    report_telemetry(&mut harness, 0, &[(0, 10, 1), (0, 10, 1)]);
    harness.change_leader();
    let (first, placed) = start(&mut harness, job_of_hours(72, "first"));
    let (_, gpu, reason) = placed.expect("it starts");
    assert!(
        gpu == 1 && reason.contains("n0 GPU 0: clock at 6") && reason.contains("thermal"),
        "{reason}"
    );
    assert_eq!(
        probe(&mut harness, job_of_hours(1, "second")).1,
        0,
        "better slow than much later"
    );
    harness.cluster.end(first);
    harness.advance_minutes(60 * 24 * 60);
    assert_eq!(probe(&mut harness, job_of_hours(72, "first")).1, 0);
}

#[test]
fn uniformly_lowered_clocks_are_not_suspect() {
    let mut harness = with_nodes(&[("t4", 16, 2), ("t4", 16, 2)]);
    for node in [0, 1, 0, 1] {
        report_telemetry(&mut harness, node, &[(97, 62, 0x4), (97, 61, 0x4)]);
    }
    assert!(
        probe(&mut harness, job_of_hours(72, "train"))
            .2
            .ends_with("on n0")
    );
}

#[test]
fn failed_node_is_used_last_unless_it_was_drained() {
    for (is_drained, expected) in [(false, 1), (true, 0)] {
        let mut harness = with_nodes(&[("h100", 80, 2), ("h100", 80, 8)]);
        let drain = |drain| Command::SetDrain {
            node: NodeId(1),
            drain,
        };
        harness.cluster.commit(drain(is_drained.then(|| NodeDrain {
            reason: "firmware".to_owned(),
            evict: false,
        })));
        reboot(&mut harness, 0);
        harness.cluster.commit(drain(None));
        harness.change_leader();
        let (node, _, reason) = probe(&mut harness, job_of_hours(24, "train"));
        assert_eq!(node, expected);
        assert_eq!(reason.contains("n0: 1 outage"), !is_drained, "{reason}");
    }
}

#[test]
fn long_job_waits_a_bounded_time_for_a_fast_gpu() {
    let with_fast_gpu_taken = || {
        let mut harness = with_nodes(&[("h100", 80, 1), ("t4", 80, 1)]);
        let (holder, _) = start(&mut harness, job_of_hours(1, "holder"));
        (harness, holder)
    };
    let (mut harness, holder) = with_fast_gpu_taken();
    let (long, placed) = start(&mut harness, job_of_hours(48, "long"));
    assert_eq!(placed, None);
    let plan = harness.cluster.plan_with(&mut *harness.policy);
    assert!(
        plan.wait_reasons[&long]
            .text
            .contains("waits for faster GPUs than t4")
            && plan.wake_ms.is_some(),
        "{:?}",
        plan.wait_reasons
    );
    harness.cluster.end(holder);
    assert_eq!(harness.advance_minutes(0), [long.0]);
    assert_eq!(
        harness.cluster.state.jobs[&long]
            .attempt
            .as_ref()
            .expect("it runs")
            .tasks[0]
            .placement
            .node,
        NodeId(1)
    );

    let (mut harness, holder) = with_fast_gpu_taken();
    let (long, _) = start(&mut harness, job_of_hours(48, "long"));
    assert_eq!(
        harness.advance_minutes(10 * 24 * 60),
        [holder.0, long.0],
        "the holder has outlived its estimate"
    );

    let (mut harness, _) = with_fast_gpu_taken();
    let brief = JobSpec {
        expected_ms: 60_000,
        ..user_job("ann", "brief")
    };
    assert!(start(&mut harness, brief).1.is_some());

    let (mut harness, _) = with_fast_gpu_taken();
    harness.submit(JobSpec {
        priority: -1,
        ..job_of_hours(48, "low")
    });
    assert!(
        start(&mut harness, job_of_hours(48, "long")).1.is_some(),
        "a lower priority would pass it"
    );
}

#[test]
fn idle_cluster_uses_fast_gpus_whatever_the_weights() {
    for weight in [-9.0, 9.0] {
        let mut harness = with_nodes(&[("t4", 80, 4), ("h100", 80, 8)]);
        let mut artifact = ModelArtifact::untrained();
        artifact.placement.linear.fill(weight);
        harness.policy = Box::new(LearnedPolicy::from_artifact(
            &artifact,
            FamilyPriors::default(),
        ));
        for _ in 0..4 {
            assert_eq!(
                start(&mut harness, job_of_hours(1, "train"))
                    .1
                    .expect("it starts")
                    .0,
                1
            );
        }
    }
}

#[test]
fn network_decides_on_a_busy_cluster() {
    let nodes = [-9.0, 9.0].map(|weight| {
        let mut harness = with_nodes(&[("a100", 80, 8), ("h100", 80, 8)]);
        let mut artifact = ModelArtifact::untrained();
        artifact.placement.linear[0] = weight;
        harness.policy = Box::new(LearnedPolicy::from_artifact(
            &artifact,
            FamilyPriors::default(),
        ));
        start(&mut harness, on_model("h100", job(6, 1_000)));
        probe(&mut harness, job_of_hours(1, "train")).0
    });
    assert_eq!(nodes, [0, 1]);
}

#[test]
fn unknown_display_card_is_not_tried_beside_a_free_accelerator() {
    let mut harness = with_nodes(&[("quadro p400", 2, 1), ("a100", 40, 2)]);
    run_to_completion(
        &mut harness,
        on_model("quadro p400", user_job("ann", "small")),
        1,
    );
    assert_eq!(probe(&mut harness, user_job("ann", "small")).0, 1);
}

fn job_of_kind(kind: &str) -> JobSpec {
    let mut spec = job_of_hours(48, "train");
    match kind {
        "array" => {
            spec.array = Some(Box::new(ArraySpec {
                indices: IndexRanges::from_sorted(0..2),
                ..ArraySpec::default()
            }))
        }
        "script" => {
            spec.batch = Some(Arc::new(BatchSpec {
                payload: SecretValue(vec![7]),
                ..BatchSpec::default()
            }))
        }
        "allocation" => {
            spec.batch = Some(Arc::new(BatchSpec {
                held_for: AllocationKind::Caller,
                ..BatchSpec::default()
            }))
        }
        "service" => {
            spec.service = Some(Arc::new(ServiceSpec {
                min_replicas: 1,
                max_replicas: 1,
                ..ServiceSpec::default()
            }))
        }
        _ => {
            let members = vec![PodRef {
                name: "p".into(),
                uid: "u".into(),
                selector: 7,
                ..PodRef::default()
            }];
            let pods = JobPods {
                cluster: "c".into(),
                namespace: "vision".into(),
                members,
                ..JobPods::default()
            };
            spec = JobSpec {
                name: spec.name,
                groups: spec.groups,
                ..pods.into_job()
            };
        }
    }
    spec.tasks.allocation = spec.batch.is_some();
    spec
}

#[test]
fn every_kind_of_work_gets_the_fast_model_and_only_batch_work_waits_for_it() {
    for (kind, waits) in [
        ("array", true),
        ("script", true),
        ("allocation", false),
        ("service", false),
        ("pods", false),
    ] {
        for is_taken in [false, true] {
            let mut harness = with_nodes(&[("t4", 80, 2), ("h100", 80, 4)]);
            let kubelet = KubeletStatus {
                cluster: "c".into(),
                millicpu: 8_000,
                mem_bytes: u64::MAX,
                selectors: vec![7],
                ..KubeletStatus::default()
            };
            let kubelets = ["n0", "n1"].map(|name| (name.into(), Some(kubelet.clone())));
            let report = PodReport {
                kubelets: kubelets.into(),
                ..PodReport::default()
            };
            harness.cluster.commit(Command::RecordPods(report.into()));
            let holders = if is_taken { 4 } else { 0 };
            (0..holders).for_each(|_| {
                drop(start(
                    &mut harness,
                    on_model("h100", job_of_hours(1, "holder")),
                ))
            });
            harness.submit(job_of_kind(kind));
            let plan = harness.cluster.plan_with(&mut *harness.policy);
            let starts = plan.bundles.iter().flat_map(|bundle| &bundle.starts);
            let nodes = std::collections::BTreeSet::from_iter(
                starts.map(|start| start.placements[0].node.0 - 1),
            );
            let expected = Some(u32::from(!is_taken)).filter(|_| !(is_taken && waits));
            assert_eq!(
                Vec::from_iter(nodes),
                Vec::from_iter(expected),
                "{kind}, {is_taken}: {:?}",
                plan.wait_reasons
            );
        }
    }
}

#[test]
fn immediate_round_follows_only_an_accepted_start() {
    let mut harness = with_nodes(&[("t4", 80, 2), ("h100", 80, 2)]);
    start(&mut harness, job_of_hours(2, "holder"));
    harness.advance_minutes(60);
    let pause_ms = |harness: &mut LearnedHarness| {
        let plan = harness.cluster.plan_with(&mut *harness.policy);
        (
            plan.stats.starts,
            plan.wake_ms.map(|ms| ms - harness.cluster.now_ms),
        )
    };
    harness.submit(job_of_hours(48, "small"));
    assert_eq!(pause_ms(&mut harness), (1, Some(1)));
    harness.submit(JobSpec {
        priority: 1,
        ..job(4, 1_000)
    });
    let (starts, pause_ms) = pause_ms(&mut harness);
    assert!(
        starts == 0 && pause_ms >= Some(60_000),
        "{starts} {pause_ms:?}"
    );
}

#[test]
fn job_tries_another_model_after_two_immediate_failures() {
    let mut harness = with_nodes(&[("t4", 16, 1), ("h100", 80, 1)]);
    let (job, _) = start(&mut harness, job_of_hours(48, "train"));
    let nodes = [(); 2].map(|()| {
        harness.cluster.fail(job);
        harness.advance_minutes(5);
        let attempt = harness.cluster.state.jobs[&job].attempt.as_ref();
        attempt.expect("it has restarted").tasks[0].placement.node
    });
    assert_eq!(nodes, [NodeId(2), NodeId(1)]);
}

#[test]
fn mixed_model_gang_omits_the_slowest_model() {
    let mut harness = with_nodes(&[
        ("t4", 16, 2),
        ("h100", 16, 2),
        ("v100", 16, 2),
        ("h100", 16, 2),
    ]);
    let reason = probe(&mut harness, job(3, 2_000)).2;
    assert!(reason.contains("; h100 and v100 at speed"), "{reason}");
}

#[test]
fn job_does_not_wait_for_a_fast_gpu_beyond_break_even() {
    let mut harness = with_nodes(&[("h100", 80, 1), ("t4", 80, 1)]);
    start(&mut harness, job_of_hours(30 * 24, "holder"));
    assert!(
        start(&mut harness, job_of_hours(3 * 24, "train"))
            .1
            .is_some()
    );
}
