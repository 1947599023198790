//! Which GPUs jobs get under `learned`.

use berth_types::pods::{Kubelet, PodRef, PodReport, Pods};
use berth_types::{
    Batch, Drain, GpuCondition, GpuDigest, HeldFor, NodeId, Progress, SecretValue, ServiceSpec,
    Usage, UsageReport,
};

use super::order::{Site, of};
use super::*;

const HOUR_MS: u64 = 3_600_000;
pub(super) const THERMAL: u64 = 0x20;

/// Nodes by model, GiB of memory and GPUs, from `n0` on.
pub(super) fn site(nodes: &[(&str, u64, u16)]) -> Site {
    let mut site = Site::new(&[]);
    for (index, (model, gib, gpus)) in nodes.iter().enumerate() {
        let mut spec = node(index, *gpus);
        (
            spec.admission.abilities.scripts,
            spec.admission.abilities.services,
        ) = (true, true);
        for gpu in &mut spec.gpus {
            (gpu.model, gpu.mem_bytes) = ((*model).to_owned(), gib << 30);
        }
        site.cluster.commit(Command::RegisterNode {
            spec: Arc::new(spec),
            incarnation: 1,
        });
    }
    site
}

pub(super) fn on(model: &str, mut spec: JobSpec) -> JobSpec {
    spec.groups[0].resources.gpu_types = vec![model.to_owned()];
    spec
}

pub(super) fn lasting(hours: u64, name: &str) -> JobSpec {
    JobSpec {
        expected_ms: hours * HOUR_MS,
        ..of("ann", name)
    }
}

/// Starts a job. Its node's index, its first GPU, and why it is there.
pub(super) fn start(site: &mut Site, spec: JobSpec) -> (JobId, Option<(u32, u16, String)>) {
    let job = site.submit(spec);
    site.after(0);
    let attempt = site.cluster.state.jobs[&job].attempt.as_ref();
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

/// Where such a job goes now.
fn probe(site: &mut Site, spec: JobSpec) -> (u32, u16, String) {
    let (job, placed) = start(site, spec);
    site.cluster.fail(job);
    site.cluster.commit(Command::CancelJob {
        job,
        user: "ann".to_owned(),
    });
    placed.expect("it starts")
}

pub(super) fn run(site: &mut Site, spec: JobSpec, minutes: u64) {
    let (job, _) = start(site, spec);
    site.after(minutes);
    site.cluster.end(job);
}

/// Each GPU of a node with its utilisation, its clock in percent, and NVML's reasons.
pub(super) fn read(site: &mut Site, node: u32, gpus: &[(u64, u64, u64)]) {
    site.cluster.now_ms += 10_000;
    let digests = gpus
        .iter()
        .zip(0..)
        .map(|(&(util_pct, clock, throttle), gpu)| GpuDigest {
            gpu,
            at_ms: site.cluster.now_ms,
            condition: GpuCondition::Answering,
            util_pct: Some(util_pct),
            sm_mhz: Some(20 * clock),
            max_sm_mhz: Some(2_000),
            throttle: Some(throttle),
            ..GpuDigest::default()
        });
    site.cluster
        .telemetry
        .insert(NodeId(node + 1), Arc::new(digests.collect()));
    site.after(0);
}

fn reboot(site: &mut Site, index: u32) {
    let known = Arc::clone(&site.cluster.state.nodes[&NodeId(index + 1)]);
    site.cluster.commit(Command::MarkNodeLost {
        node: known.id,
        reason: String::new(),
    });
    site.cluster.commit(Command::RegisterNode {
        spec: Arc::clone(&known.spec),
        incarnation: known.incarnation + 1,
    });
}

#[test]
fn without_measurements_the_data_sheet_decides_in_any_order_of_registration() {
    for (nodes, fast) in [
        ([("t4", 16, 4), ("h100", 80, 8)], 1),
        ([("h100", 80, 8), ("t4", 16, 4)], 0),
    ] {
        let (node, _, why) = probe(&mut site(&nodes), of("ann", "train"));
        assert_eq!(node, fast);
        assert!(
            why.contains("h100 at speed 1.00, estimated") && why.contains("(t4 at speed 0.09"),
            "{why}"
        );
    }
}

#[test]
fn each_family_goes_where_its_runtimes_were_shortest_also_under_the_next_leader() {
    let mut site = site(&[("alpha", 40, 2), ("beta", 40, 2)]);
    for _ in 0..3 {
        for (name, model, minutes) in [
            ("vision", "alpha", 40),
            ("vision", "beta", 10),
            ("graph", "alpha", 10),
            ("graph", "beta", 40),
        ] {
            run(&mut site, on(model, of("ann", name)), minutes);
        }
    }
    site.change_leader();
    let [vision, graph] = ["vision-7", "graph-7"].map(|name| probe(&mut site, of("ann", name)));
    assert_eq!((vision.0, graph.0), (1, 0));
    assert!(
        vision.2.contains("beta at speed 1.00, from 3 runs"),
        "{}",
        vision.2
    );
}

#[test]
fn step_rates_overrule_the_data_sheet() {
    let mut site = site(&[("h100", 80, 2), ("a100", 80, 2)]);
    for (model, steps) in [("h100", 100), ("a100", 200)] {
        let (job, _) = start(&mut site, on(model, of("ann", "loader")));
        for minute in 1..5 {
            let progress = Progress {
                step: minute * steps,
                at_ms: site.cluster.now_ms,
                ..Progress::default()
            };
            let epoch = site.cluster.state.jobs[&job].epoch;
            site.cluster.commit(Command::RecordProgress {
                progress: vec![(job, epoch, progress)],
            });
            site.after(1);
        }
        site.cluster.end(job);
    }
    assert_eq!(probe(&mut site, of("ann", "loader")).0, 1);
}

#[test]
fn less_memory_is_chosen_only_once_the_family_was_seen_to_fit() {
    for (peak_gib, expected) in [(None, 1), (Some(10), 0), (Some(30), 1)] {
        let mut site = site(&[("a100", 24, 2), ("t4", 48, 2)]);
        if let Some(gib) = peak_gib {
            let (job, _) = start(&mut site, on("t4", of("ann", "train")));
            let usage = Usage {
                read_ms: HOUR_MS,
                busy_ms: HOUR_MS,
                gpu_mem_read_ms: HOUR_MS,
                gpu_mem_peak_bytes: gib << 30,
                ..Usage::default()
            };
            let report = (
                job,
                site.cluster.state.jobs[&job].epoch,
                UsageReport { usage, idle_ms: 0 },
            );
            site.cluster.commit(Command::RecordUsage(vec![report]));
            site.after(60);
            site.cluster.end(job);
        }
        assert_eq!(
            probe(&mut site, of("ann", "train")).0,
            expected,
            "{peak_gib:?}"
        );
        if peak_gib == Some(30) {
            (0..2).for_each(|_| drop(start(&mut site, on("t4", lasting(1, "holder")))));
            assert_eq!(
                start(&mut site, of("ann", "train")).1,
                None,
                "it would run out of memory"
            );
        }
    }
}

#[test]
fn a_throttled_gpu_is_taken_last_until_the_evidence_has_faded() {
    let mut site = site(&[("h100", 80, 2)]);
    let (both, _) = start(
        &mut site,
        JobSpec {
            name: "both".to_owned(),
            ..job(2, 1_000)
        },
    );
    (0..3).for_each(|_| read(&mut site, 0, &[(97, 60, THERMAL), (97, 100, 0)]));
    site.cluster.end(both);
    read(&mut site, 0, &[(0, 10, 1), (0, 10, 1)]);
    site.change_leader();
    let (first, placed) = start(&mut site, lasting(72, "first"));
    let (_, gpu, why) = placed.expect("it starts");
    assert!(
        gpu == 1 && why.contains("n0 GPU 0: clock at 6") && why.contains("thermal"),
        "{why}"
    );
    assert_eq!(
        probe(&mut site, lasting(1, "second")).1,
        0,
        "better slow than much later"
    );
    site.cluster.end(first);
    site.after(60 * 24 * 60);
    assert_eq!(probe(&mut site, lasting(72, "first")).1, 0);
}

#[test]
fn gpus_that_all_run_below_their_highest_clock_are_not_suspects() {
    let mut site = site(&[("t4", 16, 2), ("t4", 16, 2)]);
    for node in [0, 1, 0, 1] {
        read(&mut site, node, &[(97, 62, 0x4), (97, 61, 0x4)]);
    }
    assert!(probe(&mut site, lasting(72, "train")).2.ends_with("on n0"));
}

#[test]
fn a_node_that_has_failed_is_taken_last_unless_it_was_drained_for_that() {
    for (is_drained, expected) in [(false, 1), (true, 0)] {
        let mut site = site(&[("h100", 80, 2), ("h100", 80, 8)]);
        let drain = |drain| Command::SetDrain {
            node: NodeId(1),
            drain,
        };
        site.cluster.commit(drain(is_drained.then(|| Drain {
            reason: "firmware".to_owned(),
            evict: false,
        })));
        reboot(&mut site, 0);
        site.cluster.commit(drain(None));
        site.change_leader();
        let (node, _, why) = probe(&mut site, lasting(24, "train"));
        assert_eq!(node, expected);
        assert_eq!(why.contains("n0: 1 outage"), !is_drained, "{why}");
    }
}

#[test]
fn a_long_job_waits_for_a_fast_gpu_that_is_soon_free_but_never_for_long() {
    let busy = || {
        let mut site = site(&[("h100", 80, 1), ("t4", 80, 1)]);
        let (holder, _) = start(&mut site, lasting(1, "holder"));
        (site, holder)
    };
    let (mut site, holder) = busy();
    let (long, placed) = start(&mut site, lasting(48, "long"));
    assert_eq!(placed, None);
    let plan = site.cluster.ask(&mut *site.policy);
    assert!(
        plan.waiting[&long]
            .text
            .contains("waits for faster GPUs than t4")
            && plan.wake_ms.is_some(),
        "{:?}",
        plan.waiting
    );
    site.cluster.end(holder);
    assert_eq!(site.after(0), [long.0]);
    assert_eq!(
        site.cluster.state.jobs[&long]
            .attempt
            .as_ref()
            .expect("it runs")
            .tasks[0]
            .placement
            .node,
        NodeId(1)
    );

    let (mut site, holder) = busy();
    let (long, _) = start(&mut site, lasting(48, "long"));
    assert_eq!(
        site.after(10 * 24 * 60),
        [holder.0, long.0],
        "the holder has outlived its estimate"
    );

    let (mut site, _) = busy();
    let brief = JobSpec {
        expected_ms: 60_000,
        ..of("ann", "brief")
    };
    assert!(start(&mut site, brief).1.is_some());

    let (mut site, _) = busy();
    site.submit(JobSpec {
        priority: -1,
        ..lasting(48, "low")
    });
    assert!(
        start(&mut site, lasting(48, "long")).1.is_some(),
        "a lower priority would pass it"
    );
}

#[test]
fn no_weights_send_a_job_to_a_slow_gpu_of_an_idle_cluster() {
    for weight in [-9.0, 9.0] {
        let mut site = site(&[("t4", 80, 4), ("h100", 80, 8)]);
        let mut artifact = Artifact::untrained();
        artifact.placement.linear.fill(weight);
        site.policy = Box::new(Learned::of(&artifact, Priors::default()));
        for _ in 0..4 {
            assert_eq!(
                start(&mut site, lasting(1, "train"))
                    .1
                    .expect("it starts")
                    .0,
                1
            );
        }
    }
}

#[test]
fn on_a_busy_cluster_the_network_decides() {
    let nodes = [-9.0, 9.0].map(|weight| {
        let mut site = site(&[("a100", 80, 8), ("h100", 80, 8)]);
        let mut artifact = Artifact::untrained();
        artifact.placement.linear[0] = weight;
        site.policy = Box::new(Learned::of(&artifact, Priors::default()));
        start(&mut site, on("h100", job(6, 1_000)));
        probe(&mut site, lasting(1, "train")).0
    });
    assert_eq!(nodes, [0, 1]);
}

#[test]
fn a_display_card_without_a_data_sheet_is_not_tried_beside_a_free_accelerator() {
    let mut site = site(&[("quadro p400", 2, 1), ("a100", 40, 2)]);
    run(&mut site, on("quadro p400", of("ann", "small")), 1);
    assert_eq!(probe(&mut site, of("ann", "small")).0, 1);
}

fn of_kind(kind: &str) -> JobSpec {
    let mut spec = lasting(48, "train");
    match kind {
        "array" => {
            spec.array = Some(Box::new(ArraySpec {
                indices: Indices::of_numbers(0..2),
                ..ArraySpec::default()
            }))
        }
        "script" => {
            spec.batch = Some(Arc::new(Batch {
                parcel: SecretValue(vec![7]),
                ..Batch::default()
            }))
        }
        "allocation" => {
            spec.batch = Some(Arc::new(Batch {
                held_for: HeldFor::Caller,
                ..Batch::default()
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
            let pods = Pods {
                cluster: "c".into(),
                namespace: "vision".into(),
                members,
                ..Pods::default()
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
            let mut site = site(&[("t4", 80, 2), ("h100", 80, 4)]);
            let kubelet = Kubelet {
                cluster: "c".into(),
                millicpu: 8_000,
                mem_bytes: u64::MAX,
                selectors: vec![7],
                ..Kubelet::default()
            };
            let kubelets = ["n0", "n1"].map(|name| (name.into(), Some(kubelet.clone())));
            let report = PodReport {
                kubelets: kubelets.into(),
                ..PodReport::default()
            };
            site.cluster.commit(Command::RecordPods(report.into()));
            let holders = if is_taken { 4 } else { 0 };
            (0..holders).for_each(|_| drop(start(&mut site, on("h100", lasting(1, "holder")))));
            site.submit(of_kind(kind));
            let plan = site.cluster.ask(&mut *site.policy);
            let starts = plan.bundles.iter().flat_map(|bundle| &bundle.starts);
            let nodes = std::collections::BTreeSet::from_iter(
                starts.map(|start| start.placements[0].node.0 - 1),
            );
            let expected = Some(u32::from(!is_taken)).filter(|_| !(is_taken && waits));
            assert_eq!(
                Vec::from_iter(nodes),
                Vec::from_iter(expected),
                "{kind}, {is_taken}: {:?}",
                plan.waiting
            );
        }
    }
}

#[test]
fn a_round_follows_a_start_at_once_but_not_a_start_that_the_planner_refuses() {
    let mut site = site(&[("t4", 80, 2), ("h100", 80, 2)]);
    start(&mut site, lasting(2, "holder"));
    site.after(60);
    let pause_ms = |site: &mut Site| {
        let plan = site.cluster.ask(&mut *site.policy);
        (
            plan.stats.starts,
            plan.wake_ms.map(|ms| ms - site.cluster.now_ms),
        )
    };
    site.submit(lasting(48, "small"));
    assert_eq!(pause_ms(&mut site), (1, Some(1)));
    site.submit(JobSpec {
        priority: 1,
        ..job(4, 1_000)
    });
    let (starts, pause_ms) = pause_ms(&mut site);
    assert!(
        starts == 0 && pause_ms >= Some(60_000),
        "{starts} {pause_ms:?}"
    );
}

#[test]
fn a_job_that_fails_at_once_twice_tries_another_model() {
    let mut site = site(&[("t4", 16, 1), ("h100", 80, 1)]);
    let (job, _) = start(&mut site, lasting(48, "train"));
    let nodes = [(); 2].map(|()| {
        site.cluster.fail(job);
        site.after(5);
        let attempt = site.cluster.state.jobs[&job].attempt.as_ref();
        attempt.expect("it has restarted").tasks[0].placement.node
    });
    assert_eq!(nodes, [NodeId(2), NodeId(1)]);
}

#[test]
fn a_gang_that_must_mix_models_leaves_out_the_slowest() {
    let mut site = site(&[
        ("t4", 16, 2),
        ("h100", 16, 2),
        ("v100", 16, 2),
        ("h100", 16, 2),
    ]);
    let why = probe(&mut site, job(3, 2_000)).2;
    assert!(why.contains("; h100 and v100 at speed"), "{why}");
}

#[test]
fn no_job_waits_for_a_gpu_that_is_taken_for_longer_than_the_wait_could_pay() {
    let mut site = site(&[("h100", 80, 1), ("t4", 80, 1)]);
    start(&mut site, lasting(30 * 24, "holder"));
    assert!(start(&mut site, lasting(3 * 24, "train")).1.is_some());
}
