//! Runs the framework examples end to end: completion, cancellation and recovery from a lost node.

mod catalogue;
mod job;
mod node_loss;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::JobState;

use crate::cluster::{ClusterOptions, TestCluster};
pub use catalogue::EXAMPLES;
use job::{ExampleJob, ObservedJob};
use node_loss::ExpectedRecovery;

/// Overrides that make a training job run until it is cancelled.
const ENDLESS_OVERRIDES: &[&str] = &["env.STEPS=1000000", "env.PAUSE=0.1", "checkpoint.copies=1"];
/// Paths to which the examples write checkpoints and results.
const OUTPUT_PATHS: [&str; 4] = ["out", "checkpoint.pt", "results", "counts"];

/// A directory in `examples/`, and the behaviour expected of its job.
#[derive(Debug)]
pub struct FrameworkExample {
    /// Name by which tests and the command line select the example.
    pub name: &'static str,
    dir: &'static str,
    job_file: &'static str,
    /// The Python environment in `.deps/frameworks` that the job needs; empty for none.
    environment: &'static str,
    /// `--set` overrides for the job file. GPUs are simulated, so programs must not try to use them.
    overrides: &'static [&'static str],
    /// Shell script that builds the example in its directory, with the environment's path in `ENVIRONMENT`. Prints
    /// further overrides, one per line.
    build_script: &'static str,
    /// Text that the logs of a completed run must contain.
    final_output: &'static str,
    /// Further overrides that make the job run until cancelled. They may refer to the files of
    /// `tests/frameworks/endless`.
    endless_overrides: &'static [&'static str],
    recovery: ExpectedRecovery,
    /// Whether to check that the job saves a checkpoint when it is requeued.
    checkpoints_on_request: bool,
    /// The port to which `outside.py`, a client outside the cluster, connects.
    client_port: Option<ForwardedPort>,
    nodes: NodeLayout,
}

#[derive(Clone, Copy, Debug)]
enum ForwardedPort {
    /// The framework's rendezvous port on rank 0, not that of a Berth master.
    Master,
    Dashboard,
}

#[derive(Clone, Copy, Debug)]
enum NodeLayout {
    /// This many nodes, with two GPUs each.
    Uniform(usize),
    /// One cloud node, which must get exactly the first `cloud_ranks` ranks, and three edge nodes. None has a GPU.
    Sites { cloud_ranks: usize },
}

#[derive(Clone, Debug, Default)]
pub struct ExampleReport {
    /// Time from submission to completion.
    pub run_time: Duration,
    /// Time from the cancel request until all processes have exited.
    pub cancel_time: Duration,
    /// Time from the loss of a node until the job works again.
    pub recovery_time: Duration,
    /// How the job recovered, and which other checks it passed.
    pub notes: Vec<String>,
}

/// An example that is ready to be submitted.
struct InstalledExample {
    environment: PathBuf,
    dir: PathBuf,
    overrides: Vec<String>,
}

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Installs the named environment on first use, and returns its directory. An empty name gives an empty path.
pub fn install_environment(name: &str) -> anyhow::Result<PathBuf> {
    if name.is_empty() {
        return Ok(PathBuf::new());
    }
    let dir = repo_root()
        .canonicalize()?
        .join(".deps/frameworks")
        .join(name);
    let script = repo_root().join("tests/frameworks/environment.py");
    let output = Command::new("python3")
        .arg(script)
        .arg(name)
        .arg(&dir)
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "environment `{name}`: {stderr}");
    Ok(dir)
}

/// Calls [`install_environment`], then continues in a network namespace: see [`crate::network::isolate`].
pub fn isolated_environment(name: &str) -> anyhow::Result<PathBuf> {
    let dir = install_environment(name)?;
    crate::network::isolate()?;
    Ok(dir)
}

/// Starts three nodes that have distinct addresses, as real hosts do.
pub async fn start_cluster() -> anyhow::Result<TestCluster> {
    let production_timeouts = false;
    start_with_layout(NodeLayout::Uniform(3), production_timeouts).await
}

/// Like [`start_cluster`], for tests that lose nodes.
pub async fn start_cluster_with_production_timeouts() -> anyhow::Result<TestCluster> {
    let production_timeouts = true;
    start_with_layout(NodeLayout::Uniform(3), production_timeouts).await
}

async fn start_with_layout(
    nodes: NodeLayout,
    production_timeouts: bool,
) -> anyhow::Result<TestCluster> {
    let (agents, gpus) = match nodes {
        NodeLayout::Uniform(agents) => (agents, 2),
        NodeLayout::Sites { .. } => (4, 0),
    };
    let options = ClusterOptions {
        masters: 1,
        agents,
        gpus,
        production_timeouts,
        ..ClusterOptions::default()
    };
    let mut cluster = TestCluster::prepare(options).await?;
    for (index, agent) in cluster.agents.iter().enumerate() {
        // 127.0.0.11, 127.0.0.12 and so on.
        let address = format!("127.0.0.1{}", index + 1);
        let labels = match index {
            0 => "[labels]\nsite = \"cloud\"\n",
            _ => "[labels]\nsite = \"hospital\"\ntier = \"edge\"\n",
        };
        let keys = format!("address = '{address}'\ncopies.listen = '{address}:0'\n{labels}");
        crate::configure(&agent.config, &keys)?;
    }
    cluster.start_all().await?;
    Ok(cluster)
}

impl FrameworkExample {
    pub fn by_name(name: &str) -> anyhow::Result<&'static Self> {
        let found = EXAMPLES.iter().find(|example| example.name == name);
        found.with_context(|| format!("there is no example `{name}`"))
    }

    /// Installs the examples' environments, then continues in a network namespace: see [`crate::network::isolate`].
    pub fn isolate(examples: &[&Self]) -> anyhow::Result<()> {
        for example in examples {
            install_environment(example.environment)?;
        }
        crate::network::isolate()
    }

    /// Starts a cluster with the nodes that this example needs.
    pub async fn start_cluster(&self) -> anyhow::Result<TestCluster> {
        let production_timeouts = true;
        start_with_layout(self.nodes, production_timeouts).await
    }

    /// Runs the example to completion. Then runs it again, kills a node, and cancels the job once it has recovered.
    pub async fn run(&self, cluster: &mut TestCluster) -> anyhow::Result<ExampleReport> {
        let installed = self.install(cluster)?;
        let run_time = self.run_to_completion(cluster, &installed).await?;

        let mut overrides = [ENDLESS_OVERRIDES, self.endless_overrides].concat();
        if self.checkpoints_on_request {
            // Turn off periodic checkpoints, so that only a request can produce one.
            overrides.push("env.SAVE_STEPS=1000000");
        }
        let job = self.submit(cluster, &installed, &overrides).await?;
        let mut notes = Vec::new();
        if self.checkpoints_on_request
            && let ExpectedRecovery::Resumes(text) = self.recovery
        {
            let step = node_loss::verify_requeue(cluster, job, text).await?;
            notes.push(format!("saves step {step} on request"));
        }
        let before = self
            .recovery
            .wait_for_progress(cluster, job, self.final_output)
            .await?;
        if let Some(port) = self.client_port {
            let mut program = Command::new(installed.environment.join("bin/python"));
            program.arg(installed.dir.join("outside.py")).arg(self.dir);
            job.run_external_client(cluster, port, &mut program).await?;
            notes.push("serves a client outside".to_owned());
        }

        let (recovery_time, summary) = self
            .recovery
            .kill_node_and_verify(cluster, &before, &installed.dir, self.final_output)
            .await?;
        notes.push(summary);
        let cancel_time = job.cancel(cluster).await?;
        Ok(ExampleReport {
            run_time,
            cancel_time,
            recovery_time,
            notes,
        })
    }

    /// A quicker check than `run`: runs the example to completion, then cancels a second run during start-up.
    pub async fn start_and_cancel(&self, cluster: &TestCluster) -> anyhow::Result<()> {
        let installed = self.install(cluster)?;
        self.run_to_completion(cluster, &installed).await?;
        let overrides = [ENDLESS_OVERRIDES, self.endless_overrides].concat();
        let job = self.submit(cluster, &installed, &overrides).await?;
        let is_running = |observed: &ObservedJob| observed.job.state() == JobState::Running;
        job.wait_until(cluster, "runs", is_running).await?;
        // Let the framework get part of the way through its start-up.
        tokio::time::sleep(Duration::from_secs(2)).await;
        job.cancel(cluster).await.map(drop)
    }

    async fn run_to_completion(
        &self,
        cluster: &TestCluster,
        installed: &InstalledExample,
    ) -> anyhow::Result<Duration> {
        let started = Instant::now();
        let job = self
            .submit(cluster, installed, &["restart.max_restarts=0"])
            .await?;
        let observed = job.wait_for_completion(cluster, self.final_output).await?;
        ensure!(observed.node_count() > 1, "the job ran on only one node");
        if let NodeLayout::Sites { cloud_ranks } = self.nodes {
            for (rank, node) in observed.nodes.iter().enumerate() {
                let is_in_cloud = *node == cluster.agents[0].name;
                ensure!(
                    is_in_cloud == (rank < cloud_ranks),
                    "rank {rank} ran at the wrong site: {:?}",
                    observed.nodes
                );
            }
        }
        // The next run must not resume from this one's files.
        discard_outputs(&installed.dir)?;
        Ok(started.elapsed())
    }

    async fn submit(
        &self,
        cluster: &TestCluster,
        installed: &InstalledExample,
        extra: &[&str],
    ) -> anyhow::Result<ExampleJob> {
        let base: Vec<&str> = installed.overrides.iter().map(String::as_str).collect();
        let overrides = [base.as_slice(), self.overrides, extra].concat();
        ExampleJob::submit(cluster, &installed.dir.join(self.job_file), &overrides).await
    }

    /// Installs the example's environment, copies its files into the cluster's directory, and builds it there.
    fn install(&self, cluster: &TestCluster) -> anyhow::Result<InstalledExample> {
        let environment = install_environment(self.environment)?;
        let dir = cluster.dir().join(self.name);
        copy_dir(&repo_root().join("examples").join(self.dir), &dir)?;
        copy_dir(&repo_root().join("tests/frameworks/endless"), &dir)?;
        let variable = if environment.join("conda-meta").is_dir() {
            "CONDA_PREFIX"
        } else {
            "VIRTUAL_ENV"
        };

        let built = Command::new("sh")
            .args(["-ec", self.build_script])
            .current_dir(&dir)
            .env("ENVIRONMENT", &environment)
            .env("SOURCES", repo_root().canonicalize()?)
            .output()?;
        let stderr = String::from_utf8_lossy(&built.stderr);
        ensure!(built.status.success(), "{}: {stderr}", self.name);
        let stdout = String::from_utf8(built.stdout)?;
        let mut overrides: Vec<String> = stdout.lines().map(str::to_owned).collect();
        overrides.push(format!("env.{variable}={}", environment.display()));
        Ok(InstalledExample {
            environment,
            dir,
            overrides,
        })
    }
}

/// Moves an example's outputs away. Renames rather than deletes them, since ranks may still be writing.
fn discard_outputs(dir: &Path) -> anyhow::Result<()> {
    let trash = dir.join("forgotten");
    if trash.exists() {
        std::fs::remove_dir_all(&trash)?;
    }
    std::fs::create_dir(&trash)?;
    for name in OUTPUT_PATHS.iter().filter(|name| dir.join(name).exists()) {
        std::fs::rename(dir.join(name), trash.join(name))?;
    }
    Ok(())
}

fn copy_dir(from: &Path, to: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &to)?;
        } else {
            std::fs::copy(entry.path(), to)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_files_have_at_most_six_lines_per_role() {
        for example in EXAMPLES {
            let dir = repo_root().join("examples").join(example.dir);
            let text = std::fs::read_to_string(dir.join(example.job_file)).unwrap();
            let lines = text
                .lines()
                .filter(|line| !line.starts_with('#') && !line.is_empty());
            let roles = text.matches("[[groups]]").count();
            // The top-level settings get six lines too.
            assert!(lines.count() <= 6 * (1 + roles), "{}", example.name);
        }
    }
}
