//! Replays captures of healthy machines, which must offer their GPUs, run jobs and raise no health alarm.
//! `berth-agent doctor --report` must itself produce a capture that can be replayed.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use berth_fake_nvml::scenario::NvmlScenario;
use berth_proto::v1::JobState;
use berth_state::health::{GpuContext, HealthMonitor};
use berth_tests::binaries::TestBinaries;
use berth_tests::cluster::{ClusterOptions, TestCluster};
use berth_tests::scenario::TIMEOUT;
use berth_tests::spec::{self, JobSpecExt};
use berth_tests::wait;
use berth_types::{GpuDigest, HealthStage, NodeView};

use crate::harness::single_master;

const WEEK_MS: u64 = 7 * 86_400_000;

fn read_capture(name: &str) -> String {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/fake-nvml/captures");
    std::fs::read_to_string(Path::new(dir).join(name)).unwrap()
}

/// Plays a capture on a cluster, runs a job on its last GPU, and returns the node.
pub(crate) async fn check_nvidia_capture(capture: &str) -> NodeView {
    let scenario = NvmlScenario::parse(capture).unwrap();
    // A GPU that is partitioned with MIG counts once per instance.
    let devices: usize = scenario.gpu.iter().map(|gpu| gpu.mig.len().max(1)).sum();
    check_node(devices, |cluster| cluster.play_nvml(0, &scenario).unwrap()).await
}

/// Like `check_nvidia_capture`, for AMD GPUs in a copy of sysfs.
pub(crate) async fn check_amd_sysfs(sysfs: &Path, devices: usize) -> NodeView {
    // The library does not exist, so the agent finds no NVIDIA GPUs.
    let keys = format!(
        "sysfs = {sysfs:?}\ntelemetry.library = {:?}",
        sysfs.join("no-nvml.so")
    );
    check_node(devices, |cluster| {
        berth_tests::configure(&cluster.agents[0].config, &keys).unwrap()
    })
    .await
}

async fn check_node(devices: usize, prepare: impl FnOnce(&mut TestCluster)) -> NodeView {
    let options = ClusterOptions {
        // This only turns GPU discovery on. `prepare` decides what the agent finds.
        nvml_gpus: Some(1),
        ..single_master(1)
    };
    let mut cluster = TestCluster::prepare(options).await.unwrap();
    prepare(&mut cluster);
    cluster.start_all().await.unwrap();
    let client = cluster.client().unwrap();
    let read_node = async || {
        let node = NodeView::try_from(client.node("n1").await.unwrap()).unwrap();
        let has_all_gpus = node.spec.gpus.len() == devices && node.telemetry.len() == devices;
        if has_all_gpus {
            Ok(node)
        } else {
            Err(format!("expected {devices} GPUs with telemetry"))
        }
    };
    let (node, _) = wait::until("all GPUs are read", TIMEOUT, &read_node)
        .await
        .unwrap();

    let gpu = node.spec.gpus.last().unwrap();
    let script = r#"test -n "$CUDA_VISIBLE_DEVICES""#;
    let mut job = spec::shell("looks", script).gpus(1);
    let resources = job.groups[0].resources.as_mut().unwrap();
    resources.gpu_types = vec![gpu.model.clone()];
    resources.gpu_mem_bytes = gpu.mem_bytes.min(1 << 30);
    let job = client.submit(&job).await.unwrap();
    let result = client.wait_state(job, JobState::Completed, TIMEOUT).await;
    cluster.keep_on_error(result).unwrap();

    let node = read_node().await.unwrap();
    for health in &node.health {
        assert_eq!(health.stage, HealthStage::Healthy, "{health:?}");
        assert!(health.evidence.is_empty(), "{health:?}");
    }
    assert_healthy_for_a_week(&node);
    node
}

/// Feeds the node's readings to the leader's health model once per simulated minute.
fn assert_healthy_for_a_week(node: &NodeView) {
    let context = GpuContext {
        record: None,
        forgives_old_errors: false,
        gpus: &node.spec.gpus,
        jobs: BTreeMap::new(),
    };
    let mut monitor = HealthMonitor::default();
    for elapsed_ms in (0..WEEK_MS).step_by(60_000) {
        let later = |digest: &GpuDigest| GpuDigest {
            at_ms: digest.at_ms + elapsed_ms,
            ..digest.clone()
        };
        let digests: Vec<_> = node.telemetry.iter().map(later).collect();
        assert_eq!(monitor.observe(&digests, &context), [], "{elapsed_ms} ms");
    }
}

/// Returns each GPU's model, and its memory in MiB.
fn inventory(node: &NodeView) -> Vec<(&str, u64)> {
    let gpus = node.spec.gpus.iter();
    gpus.map(|gpu| (&*gpu.model, gpu.mem_bytes >> 20)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn gpu_on_half_its_pcie_lanes_is_healthy() {
    let node = check_nvidia_capture(&read_capture("eight-lanes.xml")).await;
    assert_eq!(inventory(&node), [("t4", 15_360)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn page_cache_does_not_occupy_gpu() {
    let node = check_nvidia_capture(&read_capture("page-cache.xml")).await;
    assert_eq!(inventory(&node), [("gh200", 97_871)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn mig_instances_are_offered_by_profile() {
    let node = check_nvidia_capture(&read_capture("mig.txt")).await;
    let instances = [("a100-mig-3g.20gb", 19_968), ("a100-mig-1g.5gb", 4_864)];
    assert_eq!(inventory(&node), instances);
}

#[tokio::test(flavor = "multi_thread")]
async fn unified_memory_gpu_reports_host_memory() {
    let node = check_nvidia_capture(&read_capture("unified-memory.json")).await;
    let host_mib = berth_agent::config::HostDefaults::detect().mem_bytes >> 20;
    assert_eq!(inventory(&node), [("gb10", host_mib)]);
}

#[test]
fn hardware_report_round_trips_and_omits_identifiers() {
    let binaries = TestBinaries::find().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let library = berth_fake_nvml::library_path().unwrap();
    std::os::unix::fs::symlink(library, dir.path().join("libnvidia-ml.so.1")).unwrap();
    let report = |scenario: &Path| {
        let mut doctor = Command::new(&binaries.agent);
        doctor
            .args(["doctor", "--report"])
            .env("LD_LIBRARY_PATH", dir.path());
        let output = doctor.env("FAKE_NVML_SCENARIO", scenario).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let mut report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        // The duration of a reading differs between runs.
        report["gpus"][0]["reading"]["took_us"] = 0.into();
        report.to_string()
    };

    let captures = [
        "eight-lanes.xml",
        "page-cache.xml",
        "mig.txt",
        "shared-mig.txt",
        "desktop.txt",
    ]
    .map(read_capture);
    let generated = NvmlScenario::healthy(1).to_toml().unwrap();
    for text in captures.into_iter().chain([generated]) {
        let file = dir.path().join("capture");
        std::fs::write(&file, text).unwrap();
        let first = report(&file);
        assert!(
            first.contains("NVIDIA") || first.contains("Tesla"),
            "{first}"
        );
        // Parts of the fake GPUs' UUIDs, and of the process ids in `desktop.txt`.
        for identifier in ["fa4e0000", "419000"] {
            assert!(!first.contains(identifier), "{first}");
        }
        // Replaying the report as a capture must yield the same report.
        std::fs::write(&file, &first).unwrap();
        assert_eq!(report(&file), first);
    }
}

#[test]
fn doctor_blames_cuda_only_for_errors_that_affect_all_tasks() {
    let binaries = TestBinaries::find().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let library = berth_fake_nvml::library_path().unwrap();
    for name in ["libnvidia-ml.so.1", "libcuda.so.1"] {
        std::os::unix::fs::symlink(&library, dir.path().join(name)).unwrap();
    }
    for (code, mig_mode, is_blamed) in [
        (0, 0.0, false),
        (802, 1.0, true),
        (999, 0.0, true),
        (999, 1.0, false),
        (34, 0.0, false), // a stub library
        (46, 0.0, false), // busy in exclusive mode
    ] {
        let mut scenario = NvmlScenario::healthy(8);
        scenario.cuda_error = code;
        scenario.set_reading(0, "mig_mode", mig_mode);
        let file = dir.path().join("scenario");
        std::fs::write(&file, scenario.to_toml().unwrap()).unwrap();
        let mut doctor = Command::new(&binaries.agent);
        doctor.arg("doctor").env("LD_LIBRARY_PATH", dir.path());
        let output = doctor.env("FAKE_NVML_SCENARIO", file).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert_eq!(
            text.contains("CUDA cannot start"),
            is_blamed,
            "{code}: {text}"
        );
    }
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn desktop_processes_do_not_occupy_gpu() {
        let node = check_nvidia_capture(&read_capture("desktop.txt")).await;
        assert_eq!(inventory(&node), [("rtx4090", 24_564)]);
    }
}
