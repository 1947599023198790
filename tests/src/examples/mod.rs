//! The examples of frameworks, run for real: started, cancelled, and gone on after a node is lost.

mod catalogue;
mod job;
mod node_loss;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::JobState;

use crate::cluster::{Cluster, Plan};
pub use catalogue::ALL;
use job::{Job, Seen};
use node_loss::Loss;

/// With these, a training runs until it is cancelled.
const ENDLESS: &[&str] = &["env.STEPS=1000000", "env.PAUSE=0.1", "checkpoint.copies=1"];
/// Where the examples save.
const SAVED: [&str; 4] = ["out", "checkpoint.pt", "results", "counts"];

/// A folder of `examples/`, and how to tell that its job did what it should.
#[derive(Debug)]
pub struct Example {
    /// As it is called here.
    pub name: &'static str,
    folder: &'static str,
    job: &'static str,
    environment: &'static str,
    /// Changes of the job file: GPUs are simulated, so programs must not look for them.
    set: &'static [&'static str],
    /// Builds the program in the example's folder, with the environment in `ENVIRONMENT`. Prints more changes, a line each.
    build: &'static str,
    /// What it prints at its end, among other things.
    says: &'static str,
    /// More changes that make it run until it is cancelled. The files of `tests/frameworks/endless` lie beside its own.
    endless: &'static [&'static str],
    loss: Loss,
    /// It saves when Berth asks for it.
    saves_on_request: bool,
    /// Where `outside.py` reaches it.
    outside: Option<Port>,
    nodes: Nodes,
}

#[derive(Clone, Copy, Debug)]
enum Port {
    Master,
    Dashboard,
}

#[derive(Clone, Copy, Debug)]
enum Nodes {
    /// So many, with two GPUs each.
    Alike(usize),
    /// None has a GPU. The first is labelled as a cloud and must get exactly the first so many ranks; three are at the edge.
    Sites { in_cloud: usize },
}

/// What was seen of an example.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// From submission to the end.
    pub run: Duration,
    /// From the request to the end of every process.
    pub cancel: Duration,
    /// From the loss of a node until the job works again.
    pub lost: Duration,
    /// What it did then, and what else was tried.
    pub notes: Vec<String>,
}

/// An example that is ready to be submitted.
struct Installed {
    environment: PathBuf,
    folder: PathBuf,
    sets: Vec<String>,
}

fn sources() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Installs what an example needs, once. Returns the directory.
///
/// # Errors
/// With what the installer said.
pub fn environment(name: &str) -> anyhow::Result<PathBuf> {
    if name.is_empty() {
        return Ok(PathBuf::new());
    }
    let dir = sources()
        .canonicalize()?
        .join(".deps/frameworks")
        .join(name);
    let script = sources().join("tests/frameworks/environment.py");
    let done = Command::new("python3")
        .arg(script)
        .arg(name)
        .arg(&dir)
        .output()?;
    let told = String::from_utf8_lossy(&done.stderr).into_owned();
    ensure!(done.status.success(), "environment `{name}`: {told}");
    Ok(dir)
}

/// Installs an [`environment`], and continues in a network namespace: see [`crate::network::isolate`].
///
/// # Errors
/// If either fails.
pub fn isolated_environment(name: &str) -> anyhow::Result<PathBuf> {
    let dir = environment(name)?;
    crate::network::isolate()?;
    Ok(dir)
}

/// Nodes that tell themselves apart by their addresses, as hosts do.
///
/// # Errors
/// If the cluster does not start.
pub async fn cluster() -> anyhow::Result<Cluster> {
    cluster_of(Nodes::Alike(3), false).await
}

/// A [`cluster`] with short failure detectors.
///
/// # Errors
/// If the cluster does not start.
pub async fn cluster_that_loses_nodes() -> anyhow::Result<Cluster> {
    cluster_of(Nodes::Alike(3), true).await
}

async fn cluster_of(nodes: Nodes, short_detectors: bool) -> anyhow::Result<Cluster> {
    let (agents, gpus) = match nodes {
        Nodes::Alike(agents) => (agents, 2),
        Nodes::Sites { .. } => (4, 0),
    };
    let plan = Plan {
        masters: 1,
        agents,
        gpus,
        short_detectors,
        ..Plan::default()
    };
    let mut cluster = Cluster::lay_out(plan).await?;
    for (number, agent) in cluster.agents.iter().enumerate() {
        let address = format!("127.0.0.1{}", number + 1);
        let labels = match number {
            0 => "[labels]\nsite = \"cloud\"\n",
            _ => "[labels]\nsite = \"hospital\"\ntier = \"edge\"\n",
        };
        let keys = format!("address = '{address}'\ncopies.listen = '{address}:0'\n{labels}");
        crate::configure(&agent.config, &keys)?;
    }
    cluster.start_all().await?;
    Ok(cluster)
}

impl Example {
    /// The example of this name.
    ///
    /// # Errors
    /// If there is none.
    pub fn named(name: &str) -> anyhow::Result<&'static Self> {
        let known = ALL.iter().find(|example| example.name == name);
        known.with_context(|| format!("there is no example `{name}`"))
    }

    /// Installs the examples' environments, and continues in a network namespace: see [`crate::network::isolate`].
    ///
    /// # Errors
    /// If either fails.
    pub fn isolate(examples: &[&Self]) -> anyhow::Result<()> {
        for example in examples {
            environment(example.environment)?;
        }
        crate::network::isolate()
    }

    /// Starts the nodes that it needs.
    ///
    /// # Errors
    /// If the cluster does not start.
    pub async fn cluster(&self) -> anyhow::Result<Cluster> {
        cluster_of(self.nodes, true).await
    }

    /// Runs it to its end. Then runs it again, takes a node from it, and cancels it once it works again.
    ///
    /// # Errors
    /// If any of these does not go as it should.
    pub async fn run(&self, cluster: &mut Cluster) -> anyhow::Result<Outcome> {
        let installed = self.install(cluster)?;
        let run = self.completes(cluster, &installed).await?;
        let mut sets = [ENDLESS, self.endless].concat();
        sets.extend(self.saves_on_request.then_some("env.SAVE_STEPS=1000000"));
        let job = self.submit(cluster, &installed, &sets).await?;
        let mut notes = Vec::new();
        if let (true, Loss::Resumes(text)) = (self.saves_on_request, self.loss) {
            let step = node_loss::moves(cluster, job, text).await?;
            notes.push(format!("saves step {step} on request"));
        }
        let before = self.loss.under_way(cluster, job, self.says).await?;
        if let Some(port) = self.outside {
            let mut program = Command::new(installed.environment.join("bin/python"));
            program
                .arg(installed.folder.join("outside.py"))
                .arg(self.folder);
            job.serves(cluster, port, &mut program).await?;
            notes.push("serves a client outside".to_owned());
        }
        let (lost, did) = self
            .loss
            .suffer(cluster, &before, &installed.folder, self.says)
            .await?;
        notes.push(did);
        let cancel = job.cancel(cluster).await?;
        Ok(Outcome {
            run,
            cancel,
            lost,
            notes,
        })
    }

    /// Runs it to its end, and cancels it while it starts, which takes less time.
    ///
    /// # Errors
    /// If it does not go as it should.
    pub async fn start_and_cancel(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let installed = self.install(cluster)?;
        self.completes(cluster, &installed).await?;
        let job = self
            .submit(cluster, &installed, &[ENDLESS, self.endless].concat())
            .await?;
        let runs = |seen: &Seen| seen.job.state() == JobState::Running;
        job.until(cluster, "runs", runs).await?;
        tokio::time::sleep(Duration::from_secs(2)).await;
        job.cancel(cluster).await.map(drop)
    }

    async fn completes(
        &self,
        cluster: &Cluster,
        installed: &Installed,
    ) -> anyhow::Result<Duration> {
        let began = Instant::now();
        let job = self
            .submit(cluster, installed, &["restart.max_restarts=0"])
            .await?;
        let seen = job.completes(cluster, self.says).await?;
        ensure!(seen.node_count() > 1, "it ran on one node");
        if let Nodes::Sites { in_cloud } = self.nodes {
            let mut ranks = seen.nodes.iter().enumerate();
            let by_label =
                ranks.all(|(rank, node)| (*node == cluster.agents[0].name) == (rank < in_cloud));
            ensure!(by_label, "it ran on {:?}", seen.nodes);
        }
        forget(&installed.folder)?;
        Ok(began.elapsed())
    }

    async fn submit(
        &self,
        cluster: &Cluster,
        installed: &Installed,
        more: &[&str],
    ) -> anyhow::Result<Job> {
        let own: Vec<&str> = installed.sets.iter().map(String::as_str).collect();
        let sets = [own.as_slice(), self.set, more].concat();
        Job::submit(cluster, &installed.folder.join(self.job), &sets).await
    }

    fn install(&self, cluster: &Cluster) -> anyhow::Result<Installed> {
        let environment = environment(self.environment)?;
        let folder = cluster.dir().join(self.name);
        copy(&sources().join("examples").join(self.folder), &folder)?;
        copy(&sources().join("tests/frameworks/endless"), &folder)?;
        let is_conda = environment.join("conda-meta").is_dir();
        let kind = if is_conda {
            "CONDA_PREFIX"
        } else {
            "VIRTUAL_ENV"
        };
        let active = format!("env.{kind}={}", environment.display());
        let built = Command::new("sh")
            .args(["-ec", self.build])
            .current_dir(&folder)
            .env("ENVIRONMENT", &environment)
            .env("SOURCES", sources().canonicalize()?)
            .output()?;
        let told = String::from_utf8_lossy(&built.stderr);
        ensure!(built.status.success(), "{}: {told}", self.name);
        let built = String::from_utf8(built.stdout)?;
        let sets = built.lines().map(str::to_owned).chain([active]).collect();
        Ok(Installed {
            environment,
            folder,
            sets,
        })
    }
}

/// Takes away what an example has saved: at once, since ranks may still write.
fn forget(folder: &Path) -> anyhow::Result<()> {
    let away = folder.join("forgotten");
    if away.exists() {
        std::fs::remove_dir_all(&away)?;
    }
    std::fs::create_dir(&away)?;
    for name in SAVED.iter().filter(|name| folder.join(name).exists()) {
        std::fs::rename(folder.join(name), away.join(name))?;
    }
    Ok(())
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        match entry.file_type()?.is_dir() {
            true => copy(&entry.path(), &to)?,
            false => _ = std::fs::copy(entry.path(), to)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_job_file_has_more_than_six_lines_for_each_role() {
        for example in ALL {
            let file = sources()
                .join("examples")
                .join(example.folder)
                .join(example.job);
            let text = std::fs::read_to_string(file).unwrap();
            let lines = text
                .lines()
                .filter(|line| !line.starts_with('#') && !line.is_empty());
            let roles = text.matches("[[groups]]").count();
            assert!(lines.count() <= 6 * (1 + roles), "{}", example.name);
        }
    }
}
