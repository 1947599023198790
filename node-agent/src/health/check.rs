//! The operator's test of a GPU or of the node: a command whose exit code decides.
//!
//! It is told what to test by `CUDA_VISIBLE_DEVICES` (the GPU's UUID, or its number where it has none),
//! `BERTH_TEST_GPU` (its number; empty for the whole node) and `BERTH_NODE`. The last line of its standard output,
//! or else of its standard error, is kept as the reason.

use std::time::Duration;

use berth_agent_core::Input;
use berth_host::subprocess::{RunError, Stdout, Subprocess};
use berth_types::HealthCheck;
use tokio::process::Command;

use super::hooks::last_words;
use crate::daemon::agent::Agent;
use crate::daemon::event::Event;

impl Agent {
    /// Runs the test beside the event loop; without a command the core's own look suffices.
    pub(crate) fn run_check(&mut self, check: HealthCheck) {
        if self.health.test.is_empty() {
            let text = match check.gpu {
                Some(_) => "it answers, its memory is free and no repair is pending",
                None => "its agent answers",
            };
            let input = checked(check, true, text.to_owned());
            self.feed(input);
            return;
        }
        let gpu = check.gpu.map(|gpu| gpu.to_string()).unwrap_or_default();
        let known = check
            .gpu
            .and_then(|gpu| self.node.gpus.get(usize::from(gpu)));
        let device = match known.map(|known| known.uuid.clone()) {
            Some(uuid) if !uuid.is_empty() => uuid,
            _ => gpu.clone(),
        };
        let mut command = Command::new(&self.health.test[0]);
        command
            .args(&self.health.test[1..])
            .env("CUDA_VISIBLE_DEVICES", device)
            .env("BERTH_TEST_GPU", gpu)
            .env("BERTH_NODE", &self.node.name);
        let (timeout, out) = (self.health.test_timeout, self.out.clone());
        tokio::spawn(async move {
            let (passed, text) = run(command, timeout).await;
            tracing::info!(gpu = ?check.gpu, passed, text, "tested");
            out.send(Event::Fact(checked(check, passed, text)));
        });
    }
}

fn checked(check: HealthCheck, passed: bool, text: String) -> Input {
    Input::Checked {
        check,
        passed,
        text,
    }
}

async fn run(command: Command, timeout: Duration) -> (bool, String) {
    let program = command.as_std().get_program().display().to_string();
    let subprocess = Subprocess {
        timeout,
        input: &[],
        stdout: Stdout::Tail,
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
        Err(RunError::Io(error)) => format!("cannot be run: {error}"),
        Err(_) => format!("took longer than {}", humantime::format_duration(timeout)),
    };
    let streams = [&finished.stdout, &finished.stderr].into_iter();
    let lines = streams.flat_map(|stream| stream.rsplit(|byte| *byte == b'\n'));
    match lines.map(last_words).find(|line| !line.is_empty()) {
        Some(line) => (passed, format!("{program} {verdict}: {line}")),
        None => (passed, format!("{program} {verdict}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_exit_code_decides_however_much_a_test_prints() {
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
                run(command, Duration::from_secs(120)).await,
                (passed, text.to_owned())
            );
        }
    }
}
