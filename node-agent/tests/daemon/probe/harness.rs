//! Runs the NVML probe as a child process and parses its output.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use berth_agent::gpu::protocol::ProbeMessage;
use berth_agent_core::telemetry::{GpuIdentity, GpuReading};
use berth_fake_nvml::ScenarioPlayer;
use berth_fake_nvml::scenario::{HangingCall, NvmlScenario};
use tempfile::TempDir;

pub(crate) const AGENT_BINARY: &str = env!("CARGO_BIN_EXE_berth-agent");
/// How long anything may take before a test fails; generous, because the machine may be busy.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// A probe process, killed on drop.
pub(crate) struct TestProbe {
    child: Child,
    lines: Receiver<ProbeMessage>,
    /// Controls the fake library; `None` with NVIDIA's.
    player: Option<(TempDir, ScenarioPlayer)>,
}

impl TestProbe {
    /// Starts a probe on the fake NVML library.
    pub(crate) fn fake(scenario: &NvmlScenario) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut player = ScenarioPlayer::new(dir.path());
        player.play(scenario).unwrap();
        let mut command = Command::new(AGENT_BINARY);
        command
            .args(["nvml-probe", "--interval", "30ms", "--library"])
            .arg(berth_fake_nvml::library_path().unwrap())
            .args(["--tasks-dir", "/d/tasks"])
            .env("FAKE_NVML_SCENARIO", player.file());
        Self::start(command, Some((dir, player)))
    }

    /// Starts a probe on NVIDIA's library. `None` if that is not installed.
    pub(crate) fn real() -> Option<Self> {
        let start = || {
            let mut command = Command::new(AGENT_BINARY);
            command.args(["nvml-probe", "--interval", "200ms"]);
            Self::start(command, None)
        };
        let first = start().wait_for("the driver's status", |line| match line {
            ProbeMessage::Driver(_) | ProbeMessage::Failed { .. } => Some(line.clone()),
            _ => None,
        });
        if let ProbeMessage::Failed { reason } = first {
            let is_missing = reason.contains("libnvidia-ml") && reason.contains("cannot open");
            assert!(is_missing, "NVML is installed but fails: {reason}");
            return None;
        }
        // The trial has consumed the first messages, so tests get a new probe.
        Some(start())
    }

    fn start(mut command: Command, player: Option<(TempDir, ScenarioPlayer)>) -> Self {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                let line = ProbeMessage::decode(&line).unwrap_or_else(|e| panic!("{e}: {line}"));
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Self {
            child,
            lines,
            player,
        }
    }

    /// Switches the fake library to another scenario.
    pub(crate) fn play(&mut self, scenario: &NvmlScenario) {
        let (_, player) = self.player.as_mut().expect("the probe uses fake NVML");
        player.play(scenario).unwrap();
    }

    /// Reads lines until `extract` returns a value.
    pub(crate) fn wait_for<T>(
        &mut self,
        description: &str,
        mut extract: impl FnMut(&ProbeMessage) -> Option<T>,
    ) -> T {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(remaining) {
                Ok(line) => {
                    if let Some(found) = extract(&line) {
                        return found;
                    }
                }
                Err(RecvTimeoutError::Timeout) => panic!("timed out waiting for {description}"),
                Err(RecvTimeoutError::Disconnected) => {
                    panic!("the probe ended before {description}")
                }
            }
        }
    }

    pub(crate) fn next_reading(&mut self, index: u16) -> GpuReading {
        self.wait_for_reading(index, "a reading", |_| true)
    }

    /// Waits for a reading of GPU `index` that satisfies `predicate`.
    pub(crate) fn wait_for_reading(
        &mut self,
        index: u16,
        description: &str,
        predicate: impl Fn(&GpuReading) -> bool,
    ) -> GpuReading {
        self.wait_for(description, |line| match line {
            ProbeMessage::Reading { reading, .. }
                if reading.index == index && predicate(reading) =>
            {
                Some((**reading).clone())
            }
            _ => None,
        })
    }

    pub(crate) fn wait_for_identity(&mut self, index: u16) -> GpuIdentity {
        self.wait_for("an identity", |line| match line {
            ProbeMessage::Gpu(identity) if identity.index == index => Some(identity.clone()),
            _ => None,
        })
    }

    pub(crate) fn send(&mut self, command: &str) {
        let stdin = self.child.stdin.as_mut().unwrap();
        writeln!(stdin, "{command}").unwrap();
        stdin.flush().unwrap();
    }

    /// Closes the probe's standard input, as an exiting agent does, and waits for it to exit.
    pub(crate) fn close_and_wait(mut self) {
        drop(self.child.stdin.take());
        let ended = || self.child.try_wait().unwrap();
        berth_testkit::wait::until_blocking("the probe ends with its agent", ended).unwrap();
    }
}

impl Drop for TestProbe {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// An NVML call that hangs for as long as its scenario plays.
pub(crate) fn hang(call: &str, gpu: Option<u32>) -> HangingCall {
    HangingCall {
        call: call.into(),
        gpu,
        from: 0.0,
        until: None,
    }
}

/// Writes a script that runs the agent binary with `FAKE_NVML_SCENARIO` set.
pub(crate) fn write_agent_wrapper(dir: &TempDir, player: &ScenarioPlayer) -> PathBuf {
    let path = dir.path().join("agent.sh");
    let script = format!(
        "#!/bin/sh\nFAKE_NVML_SCENARIO='{}' exec '{AGENT_BINARY}' \"$@\"\n",
        player.file().display()
    );
    std::fs::write(&path, script).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    path
}
