//! Runs a real agent in a temporary directory.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use berth_agent::layout::DataLayout;
use berth_types::TaskKey;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::until;

const AGENT_BINARY: &str = env!("CARGO_BIN_EXE_berth-agent");
/// How much of each log a failed test prints.
const LOG_TAIL_LINES: usize = 40;

/// An agent process with its own directory. Dropping it kills the agent, its keeper and its tasks.
pub(crate) struct TestNode {
    pub(crate) dir: TempDir,
    agent: Option<Child>,
    /// Extra environment variables for the agent.
    env: Vec<(String, String)>,
}

impl TestNode {
    pub(crate) fn start(masters: &[&str]) -> Self {
        Self::start_with(masters, "")
    }

    pub(crate) fn start_with(masters: &[&str], extra_config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self::start_in(dir, masters, extra_config, &[])
    }

    /// Starts an agent in `dir`, with extra environment variables.
    pub(crate) fn start_in(
        dir: TempDir,
        masters: &[&str],
        extra_config: &str,
        env: &[(&str, &Path)],
    ) -> Self {
        // Tests run in parallel, and cannot share the default metrics port.
        let metrics = if extra_config.contains("metrics = ") {
            ""
        } else {
            "metrics = \"off\"\n"
        };
        let config = format!(
            "accounts = 'agent'\nname = \"n1\"\nmasters = {masters:?}\ndata_dir = {:?}\nheartbeat = \"100ms\"\nsilence = \"5s\"\n{metrics}{extra_config}",
            dir.path().join("data")
        );
        std::fs::write(dir.path().join("agent.toml"), config).unwrap();
        let env = env
            .iter()
            .map(|(name, value)| ((*name).to_owned(), value.display().to_string()))
            .collect();
        let mut node = Self {
            dir,
            agent: None,
            env,
        };
        node.start_agent();
        node
    }

    pub(crate) fn start_agent(&mut self) {
        assert!(self.agent.is_none());
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.dir.path().join("agent.log"))
            .unwrap();
        let agent = Command::new(AGENT_BINARY)
            .arg("--config")
            .arg(self.dir.path().join("agent.toml"))
            .env("BERTH_LOG", "info,berth_agent=debug,requests=debug")
            // Tests check that tasks and hooks do not inherit this.
            .env("SECRET_OF_THE_AGENT", "s")
            .envs(self.env.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .process_group(0)
            .spawn()
            .unwrap();
        self.agent = Some(agent);
    }

    /// Sends SIGKILL to the agent only.
    pub(crate) fn kill_agent(&mut self) {
        let mut agent = self.agent.take().unwrap();
        agent.kill().unwrap();
        agent.wait().unwrap();
    }

    /// Suspends the agent until [`Self::thaw_agent`].
    pub(crate) fn freeze_agent(&self) {
        signal(self.agent.as_ref().unwrap().id(), Signal::STOP);
    }

    pub(crate) fn thaw_agent(&self) {
        signal(self.agent.as_ref().unwrap().id(), Signal::CONT);
    }

    /// Stops the agent with SIGTERM, as an upgrade would.
    pub(crate) fn stop_agent(&mut self) {
        let mut agent = self.agent.take().unwrap();
        signal(agent.id(), Signal::TERM);
        assert!(agent.wait().unwrap().success());
    }

    pub(crate) fn layout(&self) -> DataLayout {
        DataLayout::new(self.dir.path().join("data").canonicalize().unwrap())
    }

    pub(crate) fn keeper_pid(&self) -> u32 {
        let text = std::fs::read_to_string(self.layout().keeper_pid_file()).unwrap();
        text.parse().unwrap()
    }

    pub(crate) fn task_file(&self, key: TaskKey, name: &str) -> PathBuf {
        self.layout().task_dir(key).join(name)
    }

    pub(crate) fn stdout(&self, key: TaskKey) -> String {
        std::fs::read_to_string(self.task_file(key, "stdout.log")).unwrap_or_default()
    }

    /// Waits until a task has printed a line, and parses it as a PID.
    pub(crate) async fn printed_pid(&self, key: TaskKey) -> u32 {
        until("the task prints a PID", || self.stdout(key).ends_with('\n')).await;
        self.stdout(key).trim().parse().unwrap()
    }

    /// The PIDs that a task has printed so far.
    pub(crate) fn pids_in_stdout(&self, key: TaskKey) -> Vec<u32> {
        self.stdout(key)
            .split_whitespace()
            .map(|pid| pid.parse().unwrap())
            .collect()
    }

    pub(crate) fn keeper_stop(&self, grace: &str) -> std::process::Output {
        Command::new(AGENT_BINARY)
            .args(["keeper-stop", "--grace", grace, "--dir"])
            .arg(self.dir.path().join("data"))
            .output()
            .unwrap()
    }
}

impl Drop for TestNode {
    #[allow(clippy::print_stderr)]
    fn drop(&mut self) {
        if let Some(mut agent) = self.agent.take() {
            let _ = agent.kill();
            let _ = agent.wait();
        }
        if self.dir.path().join("data").exists() {
            let _ = self.keeper_stop("0s");
        }
        if std::thread::panicking() {
            for name in ["agent.log", "data/keeper/log"] {
                let log = self.dir.path().join(name);
                eprintln!("--- {}\n{}", log.display(), tail(&log));
            }
        }
    }
}

fn tail(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
}

pub(crate) fn signal(pid: u32, signal: Signal) {
    let pid = Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
    kill_process(pid, signal).unwrap();
}
