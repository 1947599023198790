//! Tests of agents with GPUs, using the fake NVML library in place of the driver's.

mod changes;

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use berth_agent::metrics::table::METRICS;
use berth_agent_protocol::LaunchTask;
use berth_fake_nvml::ScenarioPlayer;
use berth_fake_nvml::scenario::{
    FakeMigDevice, FakeProcess, HangingCall, NvmlScenario, ValueCurve, XidEvent,
};
use berth_types::{GpuShare, NodeSpec, TaskKey};

use crate::harness::{FakeMaster, TestNode, is_alive, key, shell, until};

struct GpuNode {
    node: TestNode,
    player: ScenarioPlayer,
    /// The port of the metrics server.
    port: u16,
}

impl GpuNode {
    fn start(master: &FakeMaster, scenario: &NvmlScenario) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut player = ScenarioPlayer::new(dir.path());
        player.play(scenario).unwrap();
        let port = TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .port();
        // The agent looks for CUDA beside NVML.
        let library = dir.path().join("libcuda.so.1");
        std::os::unix::fs::symlink(berth_fake_nvml::library_path().unwrap(), &library).unwrap();
        let extra_config = format!(
            "gpus = \"auto\"\nmetrics = \"127.0.0.1:{port}\"\n[telemetry]\ninterval = \"50ms\"\ndeadline = \"1500ms\"\nlibrary = {library:?}\n"
        );
        let file = player.file().to_path_buf();
        let env = [("FAKE_NVML_SCENARIO", file.as_path())];
        let node = TestNode::start_in(dir, &[&master.address], &extra_config, &env);
        Self { node, player, port }
    }

    fn play(&mut self, scenario: &NvmlScenario) {
        self.player.play(scenario).unwrap();
    }

    /// Fetches `path` from the metrics server. Empty if it is not listening yet.
    fn http_get(&self, path: &str) -> String {
        let Ok(mut stream) = TcpStream::connect(("127.0.0.1", self.port)) else {
            return String::new();
        };
        stream
            .set_read_timeout(Some(Duration::from_secs(20)))
            .unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: n1\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut text = String::new();
        let _ = stream.read_to_string(&mut text);
        text
    }

    /// Waits until `/metrics` has a series with this name, these labels and this value.
    async fn wait_for_series(&self, name: &str, labels: &[&str], value: &str) {
        until(&format!("{name} {labels:?} {value}"), || {
            self.http_get("/metrics").lines().any(|line| {
                line.starts_with(&format!("{name}{{"))
                    && labels.iter().all(|part| line.contains(part))
                    && line.ends_with(&format!(" {value}"))
            })
        })
        .await;
    }

    async fn wait_for_condition(&self, gpu: u16, condition: &str) {
        let gpu = format!("gpu=\"{gpu}\"");
        let condition = format!("condition=\"{condition}\"");
        self.wait_for_series("berth_gpu_condition", &[gpu.as_str(), &condition], "1.0")
            .await;
    }
}

fn gpu_process(pid: u32, memory_gib: u64) -> FakeProcess {
    FakeProcess {
        pid,
        memory: Some(memory_gib << 30),
        ..FakeProcess::default()
    }
}

/// Waits for a registration with at least `gpus` GPUs. The agent registers again as it discovers them one by one.
async fn wait_for_gpus(master: &FakeMaster, gpus: usize) {
    let mut index = 0;
    while registered_spec(master, index).await.gpus.len() < gpus {
        index += 1;
    }
}

async fn registered_spec(master: &FakeMaster, index: usize) -> NodeSpec {
    let register = master.registration(index).await;
    NodeSpec::try_from(register.spec.unwrap()).unwrap()
}

fn on_gpu(key: TaskKey, gpu: u16, script: &str) -> LaunchTask {
    LaunchTask {
        gpus: vec![GpuShare {
            gpu,
            milligpu: 1_000,
        }],
        ..shell(key, script)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_registers_the_gpus_that_the_driver_lists() {
    let master = FakeMaster::start().await;
    let mut scenario = NvmlScenario::healthy(3);
    scenario.gpu[2].numa = Some(1);
    scenario.gpu[2].nvlink = None;
    let mut machine = GpuNode::start(&master, &scenario);
    let spec = registered_spec(&master, 0).await;
    assert!(!spec.simulated_gpus);
    for gpu in spec.gpus.iter() {
        assert_eq!(gpu.model, "h100");
        assert_eq!(gpu.mem_bytes >> 30, 80);
    }
    let topology = Vec::from_iter(spec.gpus.iter().map(|gpu| (gpu.nvlink_group, gpu.numa)));
    // GPU 2 has no NVLink, so it forms a group of its own.
    assert_eq!(topology, [(0, 0), (0, 0), (2, 1)]);

    master
        .launch([on_gpu(key(1, 1, 0), 1, "echo $CUDA_VISIBLE_DEVICES")])
        .await;
    assert_eq!(master.wait_ended(key(1, 1, 0)).await.code, 0);
    // The GPU is named by UUID until all GPUs are discovered, and by index afterwards.
    let visible = machine.node.stdout(key(1, 1, 0));
    assert!(
        ["1", &spec.gpus[1].uuid].contains(&visible.trim()),
        "{visible}"
    );

    // GPU indices survive a restart, even if a GPU has disappeared.
    machine.node.stop_agent();
    scenario.gpu.remove(0);
    machine.play(&scenario);
    machine.node.start_agent();
    assert_eq!(registered_spec(&master, 1).await.gpus, spec.gpus);
    machine.wait_for_condition(0, "lost").await;
    master.launch([on_gpu(key(2, 1, 0), 0, "true")]).await;
    let exit = master.wait_ended(key(2, 1, 0)).await;
    assert!(exit.node_fault, "{exit:?}");
    assert!(exit.reason.contains("GPU 0 fell off"), "{exit:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_declared_metric_is_served() {
    let master = FakeMaster::start().await;
    // Some metrics have a series only with an XID (a driver error), a MIG instance, a task or a process.
    let mut scenario = NvmlScenario::healthy(2);
    scenario.event = vec![XidEvent {
        at: 2.0,
        gpu: 1,
        xid: 31,
        gpu_instance_id: None,
    }];
    let mut machine = GpuNode::start(&master, &scenario);
    wait_for_gpus(&master, 2).await;
    scenario.set_reading(0, "mig_mode", 1.0);
    scenario.gpu[0].mig = vec![FakeMigDevice {
        gpu_instance: 3,
        compute_instance: 3,
        memory_mib: 40_192,
        ..FakeMigDevice::default()
    }];
    let task = key(7, 2, 0);
    master
        .launch([on_gpu(task, 1, "echo $$; exec sleep 600")])
        .await;
    master.wait_running(task).await;
    let pid = machine.node.printed_pid(task).await;
    scenario.gpu[1].process = vec![gpu_process(pid, 3)];
    machine.play(&scenario);

    let task_labels = ["gpu=\"1\"", "job=\"7\"", "attempt=\"2\"", "rank=\"0\""];
    machine
        .wait_for_series(
            "berth_gpu_process_memory_bytes",
            &task_labels,
            // 3 GiB.
            "3221225472.0",
        )
        .await;
    machine
        .wait_for_series("berth_gpu_xid_total", &["gpu=\"1\"", "xid=\"31\""], "1.0")
        .await;

    let text = machine.http_get("/metrics");
    for metric in METRICS {
        let name = metric.served_name();
        let series = text
            .lines()
            .find(|line| line.starts_with(&format!("{name}{{")));
        let series = series.unwrap_or_else(|| panic!("{name} is declared and not served:\n{text}"));
        for label in metric.labels() {
            assert!(series.contains(&format!(",{label}=")), "{series}");
        }
    }
    // The labels are exactly those of NVIDIA's exporter.
    let line = "DCGM_FI_DEV_GPU_TEMP{gpu=\"1\",UUID=\"GPU-fa4e0000-0000-4000-8000-000000000001\",device=\"nvidia1\",modelName=\"NVIDIA H100 80GB HBM3\",Hostname=\"n1\"} 61.0";
    assert!(text.contains(line), "{text}");
    machine
        .wait_for_series("berth_gpu_task_info", &task_labels, "1.0")
        .await;
    machine
        .wait_for_series("DCGM_FI_DEV_XID_ERRORS", &["gpu=\"1\""], "31.0")
        .await;
    assert!(machine.http_get("/healthz").ends_with("ok\n"));
    master.tombstone(task).await;
    master.wait_ended(task).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unsupported_readings_have_no_series() {
    let master = FakeMaster::start().await;
    let machine = GpuNode::start(&master, &NvmlScenario::bare(1));
    machine.wait_for_condition(0, "answering").await;
    let text = machine.http_get("/metrics");
    let served: Vec<&str> = METRICS
        .iter()
        .map(|metric| metric.name)
        .filter(|name| name.starts_with("DCGM_FI_") && text.contains(&format!("\n{name}{{")))
        .collect();
    // This one does not come from a reading, and is 0 until an error occurs.
    assert_eq!(served, ["DCGM_FI_DEV_XID_ERRORS"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn driver_hang_affects_only_its_gpu() {
    let master = FakeMaster::start().await;
    let mut scenario = NvmlScenario::healthy(2);
    let mut machine = GpuNode::start(&master, &scenario);
    machine.wait_for_condition(1, "answering").await;
    scenario.hang = vec![HangingCall {
        call: "*".into(),
        gpu: Some(1),
        from: 0.0,
        until: None,
    }];
    machine.play(&scenario);
    machine.wait_for_condition(1, "unresponsive").await;
    machine.wait_for_condition(0, "answering").await;

    // The other GPU takes work meanwhile; a task for this one waits, and starts when it answers again.
    master
        .launch([
            on_gpu(key(1, 1, 0), 0, "true"),
            on_gpu(key(2, 1, 0), 1, "echo started"),
        ])
        .await;
    assert_eq!(master.wait_ended(key(1, 1, 0)).await.code, 0);
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(machine.node.stdout(key(2, 1, 0)).is_empty());
    scenario.hang.clear();
    machine.play(&scenario);
    assert_eq!(master.wait_ended(key(2, 1, 0)).await.code, 0);
    assert_eq!(machine.node.stdout(key(2, 1, 0)), "started\n");
    assert_eq!(master.registration_count(), 1, "the agent reconnected");
}

#[tokio::test(flavor = "multi_thread")]
async fn leftover_process_is_killed_before_gpu_is_reused() {
    let master = FakeMaster::start().await;
    let mut scenario = NvmlScenario::healthy(1);
    let mut machine = GpuNode::start(&master, &scenario);
    wait_for_gpus(&master, scenario.gpu.len()).await;
    // A process of a task that ended under an earlier keeper, so the current keeper does not look for it.
    let old_task_dir = machine.node.layout().task_dir(key(9, 1, 0));
    let mut process = std::process::Command::new("sleep")
        .arg("600")
        .env("BERTH_TASK_DIR", old_task_dir)
        .spawn()
        .unwrap();
    let pid = process.id();
    master.launch([on_gpu(key(1, 1, 0), 0, "sleep 1")]).await;
    master.wait_running(key(1, 1, 0)).await;
    scenario.gpu[0].process = vec![gpu_process(pid, 30)];
    let used = ValueCurve::Constant(30.0 * f64::from(1 << 30));
    scenario.gpu[0].values.insert("mem_used".into(), used);
    machine.play(&scenario);
    assert_eq!(master.wait_ended(key(1, 1, 0)).await.code, 0);
    until("the leftover is gone", || !is_alive(pid)).await;
    process.wait().unwrap();
    machine
        .wait_for_series("berth_gpu_leftovers_ended_total", &[], "1.0")
        .await;

    // The GPU's memory is still in use, so the next task must wait.
    master
        .launch([on_gpu(key(2, 1, 0), 0, "echo started; exit 5")])
        .await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(machine.node.stdout(key(2, 1, 0)).is_empty());
    scenario.gpu[0]
        .values
        .insert("mem_used".into(), ValueCurve::Constant(0.0));
    machine.play(&scenario);
    assert_eq!(master.wait_ended(key(2, 1, 0)).await.code, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_driver_runs_without_gpus() {
    let master = FakeMaster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let extra_config = "gpus = \"auto\"\n[telemetry]\nlibrary = \"/does/not/exist.so\"\n";
    let _node = TestNode::start_in(dir, &[&master.address], extra_config, &[]);
    assert_eq!(registered_spec(&master, 0).await.gpus, []);
    master.launch_script(key(1, 1, 0), "exit 4").await;
    assert_eq!(master.wait_ended(key(1, 1, 0)).await.code, 4);
}
