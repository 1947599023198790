//! The operator's test of a GPU or of the node: a command whose exit code decides.
//!
//! The target is given by `CUDA_VISIBLE_DEVICES` (the GPU's UUID, or its number where it has none),
//! `BERTH_TEST_GPU` (its number; empty for the whole node) and `BERTH_NODE`. The last line of its standard output,
//! or else of its standard error, is kept as the reason.

use std::time::Duration;

use berth_agent_core::AgentInput;
use berth_host::subprocess::{StdoutMode, Subprocess, SubprocessError};
use berth_types::HealthCheck;
use tokio::process::Command;

use super::hooks::output_tail;
use crate::daemon::agent::Agent;
use crate::daemon::event::AgentEvent;

impl Agent {
    /// Runs the test in the background. Without a configured command, the core's own checks suffice.
    pub(crate) fn run_check(&mut self, check: HealthCheck) {
        if self.health.test.is_empty() {
            let text = match check.gpu {
                Some(_) => "it answers, its memory is free and no repair is pending",
                None => "its agent answers",
            };
            let input = check_result(check, true, text.to_owned());
            self.push_input(input);
            return;
        }
        let gpu = check.gpu.map(|gpu| gpu.to_string()).unwrap_or_default();
        let info = check
            .gpu
            .and_then(|gpu| self.node.gpus.get(usize::from(gpu)));
        let device = match info.map(|info| info.uuid.clone()) {
            Some(uuid) if !uuid.is_empty() => uuid,
            _ => gpu.clone(),
        };
        let mut command = Command::new(&self.health.test[0]);
        command
            .args(&self.health.test[1..])
            .env("CUDA_VISIBLE_DEVICES", device)
            .env("BERTH_TEST_GPU", gpu)
            .env("BERTH_NODE", &self.node.name);
        let timeout = self.health.test_timeout;
        let events = self.events.clone();
        tokio::spawn(async move {
            let (passed, text) = run_test(command, timeout).await;
            tracing::info!(gpu = ?check.gpu, passed, text, "tested");
            events.send(AgentEvent::CoreInput(check_result(check, passed, text)));
        });
    }
}

fn check_result(check: HealthCheck, passed: bool, text: String) -> AgentInput {
    AgentInput::Checked {
        check,
        passed,
        text,
    }
}

async fn run_test(command: Command, timeout: Duration) -> (bool, String) {
    let program = command.as_std().get_program().display().to_string();
    let subprocess = Subprocess {
        timeout,
        input: &[],
        stdout: StdoutMode::Tail,
        kill_group: true,
    };
    let finished = subprocess.run(command).await;
    let passed = finished
        .status
        .as_ref()
        .is_ok_and(|status| status.success());
    let verdict = match finished.status.map(|status| status.code()) {
        Ok(Some(0)) => "passed".to_owned(),
        Ok(Some(code)) => format!("exited {code}"),
        Ok(None) => "was killed".to_owned(),
        Err(SubprocessError::Io(error)) => format!("cannot be run: {error}"),
        Err(_) => format!("took longer than {}", humantime::format_duration(timeout)),
    };
    let streams = [&finished.stdout, &finished.stderr].into_iter();
    let lines = streams.flat_map(|stream| stream.rsplit(|byte| *byte == b'\n'));
    match lines.map(output_tail).find(|line| !line.is_empty()) {
        Some(line) => (passed, format!("{program} {verdict}: {line}")),
        None => (passed, format!("{program} {verdict}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn exit_code_decides_regardless_of_output_size() {
        for (script, passed, text) in [
            (
                "seq 90000; seq 90000 >&2; echo fine",
                true,
                "sh passed: fine",
            ),
            ("seq 90000; echo ECC; exit 2", false, "sh exited 2: ECC"),
            (
                "echo no device >&2; exit 1",
                false,
                "sh exited 1: no device",
            ),
            ("sleep 600 &", true, "sh passed"),
        ] {
            let mut command = Command::new("sh");
            command.args(["-ec", script]);
            assert_eq!(
                run_test(command, Duration::from_secs(120)).await,
                (passed, text.to_owned())
            );
        }
    }
}
