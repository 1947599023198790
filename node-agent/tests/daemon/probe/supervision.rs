//! Tests of the agent's probe supervision: a probe is replaced if it is silent or hung, or to release a driver or GPU.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_agent::gpu::supervisor::{ProbeHandle, ProbeSettings, ProbeUpdate, start};
use berth_fake_nvml::ScenarioPlayer;
use berth_fake_nvml::playback::device_file;
use berth_fake_nvml::scenario::NvmlScenario;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::harness::{AGENT_BINARY, DEADLINE, TestProbe, hang, write_agent_wrapper};

struct SupervisedProbe {
    dir: TempDir,
    player: ScenarioPlayer,
    handle: ProbeHandle,
    updates: UnboundedReceiver<ProbeUpdate>,
}

impl SupervisedProbe {
    fn start(scenario: &NvmlScenario) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut player = ScenarioPlayer::new(dir.path());
        player.play(scenario).unwrap();
        let program = write_agent_wrapper(&dir, &player);
        let library = berth_fake_nvml::library_path();
        Self::with_library(dir, player, program, library.ok())
    }

    fn with_library(
        dir: TempDir,
        player: ScenarioPlayer,
        program: PathBuf,
        library: Option<PathBuf>,
    ) -> Self {
        let settings = ProbeSettings {
            program,
            library,
            tasks_dir: dir.path().join("tasks"),
            // A released GPU is checked every 30 intervals, which is more than once per deadline.
            interval: Duration::from_millis(20),
            deadline: Duration::from_millis(1_500),
            host_root: dir.path().into(),
            sysfs: "/nowhere".into(),
        };
        let (sender, updates) = unbounded_channel();
        let handle = start(settings, move |update| drop(sender.send(update)));
        Self {
            dir,
            player,
            handle,
            updates,
        }
    }

    /// One probe on the fake NVML library, and one on NVIDIA's if it is installed.
    fn on_each_library() -> Vec<Self> {
        let mut probes = vec![Self::start(&NvmlScenario::healthy(2))];
        if TestProbe::real().is_some() {
            let dir = tempfile::tempdir().unwrap();
            let player = ScenarioPlayer::new(dir.path());
            probes.push(Self::with_library(dir, player, AGENT_BINARY.into(), None));
        }
        probes
    }

    async fn wait_for<T>(
        &mut self,
        description: &str,
        mut extract: impl FnMut(ProbeUpdate) -> Option<T>,
    ) -> T {
        let search = async {
            loop {
                let update = self.updates.recv().await.expect("the supervisor runs");
                if let Some(found) = extract(update) {
                    return found;
                }
            }
        };
        let found = tokio::time::timeout(DEADLINE, search).await;
        found.unwrap_or_else(|_| panic!("timed out waiting for {description}"))
    }

    /// Waits for a probe to start. Returns its PID and the number of restarts so far.
    async fn wait_for_start(&mut self) -> (u32, u64) {
        self.wait_for("a start", |update| match update {
            ProbeUpdate::Started { pid, restarts, .. } => Some((pid, restarts)),
            _ => None,
        })
        .await
    }

    async fn wait_for_silence(&mut self) -> String {
        self.wait_for("silence", |update| match update {
            ProbeUpdate::Silent { reason } => Some(reason),
            _ => None,
        })
        .await
    }

    /// Waits for a reading of GPU `index`, and returns its poll id.
    async fn wait_for_reading(&mut self, index: u16) -> u64 {
        self.wait_for("a reading", |update| match update {
            ProbeUpdate::Reading { poll, reading } if reading.index == index => Some(poll),
            _ => None,
        })
        .await
    }
}

fn pid(raw_pid: u32) -> Pid {
    Pid::from_raw(i32::try_from(raw_pid).unwrap()).unwrap()
}

fn is_alive(raw_pid: u32) -> bool {
    Path::new(&format!("/proc/{raw_pid}")).exists()
}

#[tokio::test]
async fn gpu_operator_driver_is_picked_up_and_released() {
    let dir = tempfile::tempdir().unwrap();
    let libraries = dir.path().join("run/nvidia/driver/usr/lib64");
    let ready = dir.path().join("run/nvidia/validations/.driver-ctr-ready");
    std::fs::create_dir_all(&libraries).unwrap();
    std::fs::create_dir_all(ready.parent().unwrap()).unwrap();
    let library = berth_fake_nvml::library_path().unwrap();
    std::fs::copy(library, libraries.join("libnvidia-ml.so.1")).unwrap();
    let mut player = ScenarioPlayer::new(dir.path());
    player.play(&NvmlScenario::healthy(1)).unwrap();
    let program = write_agent_wrapper(&dir, &player);
    let mut probe = SupervisedProbe::with_library(dir, player, program, None);
    probe.wait_for_start().await;

    // NVIDIA's GPU Operator marks its driver as ready, and a new probe loads it.
    std::fs::write(&ready, "").unwrap();
    let (holder, _) = probe.wait_for_start().await;
    probe.wait_for_reading(0).await;

    // The driver is withdrawn, so the probe that holds it must exit.
    std::fs::remove_file(&ready).unwrap();
    probe.wait_for_start().await;
    assert!(!is_alive(holder));
}

#[tokio::test]
async fn silent_probe_is_replaced() {
    for probe in SupervisedProbe::on_each_library() {
        check_silent_probe(probe).await;
    }
}

async fn check_silent_probe(mut probe: SupervisedProbe) {
    let (first, restarts) = probe.wait_for_start().await;
    assert_eq!(restarts, 0);
    probe.wait_for_reading(0).await;

    let poll_id = 5;
    probe.handle.request_poll(poll_id);
    kill_process(pid(first), Signal::STOP).unwrap();
    let reason = probe.wait_for_silence().await;
    assert!(reason.contains("silent for 1.5s"), "{reason}");
    assert!(!is_alive(first));

    let (second, restarts) = probe.wait_for_start().await;
    assert_ne!(second, first);
    assert_eq!(restarts, 1);
    // The request sent to the old probe is repeated to the new one.
    while probe.wait_for_reading(0).await < poll_id {}
}

#[tokio::test]
async fn hung_call_is_reported_and_probe_replaced() {
    let mut scenario = NvmlScenario::healthy(2);
    let mut probe = SupervisedProbe::start(&scenario);
    let (first, _) = probe.wait_for_start().await;
    probe.wait_for_reading(0).await;
    probe.wait_for_reading(1).await;

    scenario.hang = vec![hang("*", Some(1))];
    probe.player.play(&scenario).unwrap();
    let calls = probe
        .wait_for("the hang", |update| match update {
            ProbeUpdate::Hanging(calls) => Some(calls),
            _ => None,
        })
        .await;
    assert!(calls.iter().any(|call| call.index == Some(1)), "{calls:?}");

    let (second, _) = probe.wait_for_start().await;
    assert!(!is_alive(first));
    assert_ne!(second, first);
    // The new probe still reads the other GPU.
    probe.wait_for_reading(0).await;
    scenario.hang.clear();
    probe.player.play(&scenario).unwrap();
    probe.wait_for_reading(1).await;
}

#[tokio::test]
async fn driver_loaded_later_is_found() {
    let mut scenario = NvmlScenario::healthy(1);
    scenario.driver_loaded = false;
    let mut probe = SupervisedProbe::start(&scenario);
    let reason = probe.wait_for_silence().await;
    assert!(reason.contains("driver is not loaded"), "{reason}");
    scenario.driver_loaded = true;
    probe.player.play(&scenario).unwrap();
    probe.wait_for_reading(0).await;
}

#[tokio::test]
async fn probe_exits_when_handle_is_dropped() {
    for mut probe in SupervisedProbe::on_each_library() {
        let (first, _) = probe.wait_for_start().await;
        probe.wait_for_reading(0).await;
        let SupervisedProbe {
            handle,
            mut updates,
            dir: _dir,
            ..
        } = probe;
        drop(handle);
        let closed = async { while updates.recv().await.is_some() {} };
        tokio::time::timeout(DEADLINE, closed).await.unwrap();
        assert!(!is_alive(first));
    }
}

/// Counts the processes that have a GPU's device file open.
fn holder_count(file: &Path) -> usize {
    let file = file.canonicalize().unwrap();
    let has_open = |process: &std::fs::DirEntry| {
        let Ok(descriptors) = std::fs::read_dir(process.path().join("fd")) else {
            return false;
        };
        let mut links = descriptors.flatten();
        links.any(|link| std::fs::read_link(link.path()).is_ok_and(|target| target == file))
    };
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    processes.filter(has_open).count()
}

#[tokio::test]
async fn gpu_awaiting_reset_is_released_until_reset() {
    let mut scenario = NvmlScenario::healthy(2);
    let mut probe = SupervisedProbe::start(&scenario);
    let healthy_device = device_file(probe.player.file(), 0);
    let faulty_device = device_file(probe.player.file(), 1);
    probe.wait_for_reading(1).await;
    assert_eq!(holder_count(&faulty_device), 1);

    // NVML's recovery action 1 asks for a reset, and 0 for nothing.
    scenario.set_reading(1, "recovery_action", 1.0);
    probe.player.play(&scenario).unwrap();
    let excluded_gpus = |update| match update {
        ProbeUpdate::Started { without, .. } => Some(without),
        _ => None,
    };
    assert_eq!(probe.wait_for("another probe", excluded_gpus).await, [1]);
    probe.wait_for_reading(0).await;
    assert_eq!(holder_count(&healthy_device), 1);
    // The device is closed, except for brief checks of whether it has been reset.
    let released = async {
        while holder_count(&faulty_device) > 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE, released).await.unwrap();

    scenario.set_reading(1, "recovery_action", 0.0);
    probe.player.play(&scenario).unwrap();
    let excluded = probe.wait_for("another probe", excluded_gpus).await;
    assert!(excluded.is_empty(), "{excluded:?}");
    probe.wait_for_reading(1).await;
}
