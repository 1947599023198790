//! Healthy machines as they really report themselves are offered, take jobs, and raise no alarm.

use std::path::Path;

use berth_fake_nvml::scenario::Scenario;
use berth_proto::v1::JobState;
use berth_state::health::{Surroundings, Watch};
use berth_tests::cluster::{Cluster, Plan};
use berth_tests::scenario::SOON;
use berth_tests::spec::{self, Shape};
use berth_tests::wait;
use berth_types::{GpuDigest, HealthStage, NodeView};

const WEEK_MS: u64 = 7 * 86_400_000;

fn own(name: &str) -> String {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/fake-nvml/captures");
    std::fs::read_to_string(Path::new(dir).join(name)).unwrap()
}

/// Plays a capture on a cluster, runs a job on its last GPU, and returns the node.
pub(crate) async fn replayed(capture: &str) -> NodeView {
    let scenario = Scenario::parse(capture).unwrap();
    let devices: usize = scenario.gpu.iter().map(|gpu| gpu.mig.len().max(1)).sum();
    tried(devices, |cluster| cluster.play(0, &scenario).unwrap()).await
}

/// The same for AMD's GPUs, from a copy of sysfs.
pub(crate) async fn read_from(sysfs: &Path, devices: usize) -> NodeView {
    let keys = format!(
        "sysfs = {sysfs:?}\ntelemetry.library = {:?}",
        sysfs.join("no-nvml.so")
    );
    tried(devices, |cluster| {
        berth_tests::configure(&cluster.agents[0].config, &keys).unwrap()
    })
    .await
}

async fn tried(devices: usize, prepare: impl FnOnce(&mut Cluster)) -> NodeView {
    let plan = Plan {
        masters: 1,
        agents: 1,
        driver_gpus: Some(1),
        ..Plan::default()
    };
    let mut cluster = Cluster::lay_out(plan).await.unwrap();
    prepare(&mut cluster);
    cluster.start_all().await.unwrap();
    let client = cluster.client().unwrap();
    let read = async || {
        let node = NodeView::try_from(client.node("n1").await.unwrap()).unwrap();
        let is_whole = node.spec.gpus.len() == devices && node.telemetry.len() == devices;
        is_whole.then_some(node).ok_or("not yet".to_owned())
    };
    let (node, _) = wait::until("all GPUs are read", SOON, &read).await.unwrap();
    let gpu = node.spec.gpus.last().unwrap();
    let mut job = spec::shell(
        "looks",
        "test -n \"$CUDA_VISIBLE_DEVICES$ROCR_VISIBLE_DEVICES\"",
    )
    .gpus(1);
    let resources = job.groups[0].resources.as_mut().unwrap();
    resources.gpu_types = vec![gpu.model.clone()];
    resources.gpu_mem_bytes = gpu.mem_bytes.min(1 << 30);
    let job = client.submit(&job).await.unwrap();
    let ran = client.wait_state(job, JobState::Completed, SOON).await;
    cluster.explain(ran).unwrap();
    let node = read().await.unwrap();
    let is_well = |health: &berth_types::HealthView| {
        health.stage == HealthStage::Healthy && health.evidence.is_empty()
    };
    assert!(node.health.iter().all(is_well), "{:?}", node.health);
    nothing_happens_in_a_week(&node);
    node
}

/// The leader's health model sees the node's readings once a minute.
fn nothing_happens_in_a_week(node: &NodeView) {
    let surroundings = Surroundings {
        record: None,
        gpus: &node.spec.gpus,
        jobs: std::collections::BTreeMap::new(),
    };
    let mut watch = Watch::default();
    for passed_ms in (0..WEEK_MS).step_by(60_000) {
        let later = |digest: &GpuDigest| GpuDigest {
            at_ms: digest.at_ms + passed_ms,
            ..digest.clone()
        };
        let digests = Vec::from_iter(node.telemetry.iter().map(later));
        assert_eq!(watch.take(&digests, &surroundings), [], "{passed_ms} ms");
    }
}

fn inventory(node: &NodeView) -> Vec<(&str, u64)> {
    let gpus = node.spec.gpus.iter();
    gpus.map(|gpu| (&*gpu.model, gpu.mem_bytes >> 20)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gpu_on_half_of_its_lanes_is_healthy() {
    let node = replayed(&own("eight-lanes.xml")).await;
    assert_eq!(inventory(&node), [("t4", 15_360)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_cache_occupies_no_gpu() {
    let node = replayed(&own("page-cache.xml")).await;
    assert_eq!(inventory(&node), [("gh200", 97_871)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn mig_instances_are_offered_by_profile() {
    let node = replayed(&own("mig.txt")).await;
    let instances = [("a100-mig-3g.20gb", 19_968), ("a100-mig-1g.5gb", 4_864)];
    assert_eq!(inventory(&node), instances);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gpu_without_memory_of_its_own_has_the_hosts() {
    let node = replayed(&own("unified-memory.json")).await;
    let host_mib = berth_agent::config::Host::detect().mem_bytes >> 20;
    assert_eq!(inventory(&node), [("gb10", host_mib)]);
}

#[test]
fn a_hardware_report_replays_as_itself_and_names_nothing_private() {
    let programs = berth_tests::binaries::Programs::find().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let library = berth_fake_nvml::library().unwrap();
    std::os::unix::fs::symlink(library, dir.path().join("libnvidia-ml.so.1")).unwrap();
    let report = |scenario: &Path| {
        let mut doctor = std::process::Command::new(&programs.agent);
        doctor
            .args(["doctor", "--report"])
            .env("LD_LIBRARY_PATH", dir.path());
        let said = doctor.env("FAKE_NVML_SCENARIO", scenario).output().unwrap();
        assert!(said.status.success(), "{said:?}");
        let mut report: serde_json::Value = serde_json::from_slice(&said.stdout).unwrap();
        report["gpus"][0]["reading"]["took_us"] = 0.into();
        report.to_string()
    };
    let texts = [
        "eight-lanes.xml",
        "page-cache.xml",
        "mig.txt",
        "desktop.txt",
    ]
    .map(own);
    for text in texts.into_iter().chain(Scenario::healthy(1).to_toml()) {
        let file = dir.path().join("capture");
        std::fs::write(&file, text).unwrap();
        let first = report(&file);
        assert!(
            first.contains("NVIDIA") || first.contains("Tesla"),
            "{first}"
        );
        assert!(
            !first.contains("fa4e0000") && !first.contains("419000"),
            "{first}"
        );
        std::fs::write(&file, &first).unwrap();
        assert_eq!(report(&file), first);
    }
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_desktop_occupies_no_gpu() {
        let node = replayed(&own("desktop.txt")).await;
        assert_eq!(inventory(&node), [("rtx4090", 24_564)]);
    }
}
