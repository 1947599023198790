//! Programs that are started in a running job go on when the leader and the agent die, and end when their caller does.

use std::path::Path;
use std::process::{Child, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use berth_proto::v1::{JobState, TaskRules};

use super::{Ground, Measured, SOON, nothing_held, wait_for};
use crate::Client;
use crate::cluster::{Cluster, Plan};
use crate::spec::{self, Shape};

/// Numbers that each program prints, and the pause between two.
const LINES: usize = 60;
const PAUSE: &str = "0.1";
/// When the first kill comes, and the time to the next.
const BETWEEN: Duration = Duration::from_millis(1_200);
/// A program whose caller was killed is stopped by that caller's guard.
const ENDS_WITHIN: Duration = Duration::from_secs(8);

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        agents: 2,
        dir: ground.dir.clone(),
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let outcome = play(&mut cluster, ground).await;
    cluster.explain(outcome)
}

/// A program that counts, here and in a file.
fn counting(file: &Path, code: u8) -> String {
    format!(
        "for i in $(seq {LINES}); do echo line-$i; echo $i >> {}.${{RANK:-0}}; sleep {PAUSE}; done; exit {code}",
        file.display()
    )
}

/// `berth`, with its output kept.
fn start(cluster: &Cluster, args: &[&str]) -> anyhow::Result<Child> {
    let mut command = cluster.berth_command(&cluster.addresses().join(","), args);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().context("`berth` cannot be started")
}

async fn output(child: Child) -> anyhow::Result<Output> {
    let ended = tokio::task::spawn_blocking(move || child.wait_with_output());
    let ended = tokio::time::timeout(SOON, ended).await;
    Ok(ended.context("`berth` still runs")???)
}

/// How often each line was printed, in order.
fn printed(output: &Output) -> Vec<usize> {
    let text = String::from_utf8_lossy(&output.stdout);
    let numbers = text.lines().filter_map(|line| line.strip_prefix("line-"));
    numbers.filter_map(|number| number.parse().ok()).collect()
}

async fn play(cluster: &mut Cluster, ground: &Ground) -> anyhow::Result<Measured> {
    let mut measured = Measured::default();
    let client = cluster.client()?;
    let mut spec = spec::shell("allocation", "sleep 3600").workers(2);
    spec.tasks = Some(TaskRules {
        allocation: true,
        ..TaskRules::default()
    });
    let job = client.submit(&spec).await?;
    client.wait_state(job, JobState::Running, SOON).await?;
    let id = job.to_string();

    outlives(cluster, &client, &id).await?;
    measured.say(
        "lines of programs that outlived leader and agents",
        3 * LINES,
    );
    let ends = ends_with_caller(cluster, ground, &id).await?;
    measured.time("a program ends after its caller was killed", ends);
    client.cancel(job).await?;
    nothing_held(&client, SOON).await?;
    Ok(measured)
}

/// A shell and a step of two ranks lose no line while the leader and both agents are killed.
async fn outlives(cluster: &mut Cluster, client: &Client, id: &str) -> anyhow::Result<()> {
    let (alone, together) = (cluster.dir().join("alone"), cluster.dir().join("together"));
    let script = counting(&alone, 7);
    let shell = start(cluster, &["shell", id, "--", "sh", "-c", &script])?;
    let script = counting(&together, 0);
    let step = start(
        cluster,
        &["run", "--job", id, "--overlap", "sh", "-c", &script],
    )?;
    tokio::time::sleep(BETWEEN).await;
    let leader = client.leader().await?;
    cluster.kill_master(leader);
    tokio::time::sleep(BETWEEN).await;
    for agent in 0..cluster.agents.len() {
        cluster.kill_agent(agent);
        cluster.start_agent(agent)?;
    }
    cluster.start_master(leader)?;

    let all: Vec<usize> = (1..=LINES).collect();
    let shell = output(shell).await?;
    let told = String::from_utf8_lossy(&shell.stderr).into_owned();
    ensure!(
        shell.status.code() == Some(7),
        "the shell ended with {}: {told}",
        shell.status
    );
    ensure!(
        printed(&shell) == all,
        "the shell printed {:?}: {told}",
        printed(&shell)
    );
    let step = output(step).await?;
    let told = String::from_utf8_lossy(&step.stderr).into_owned();
    ensure!(
        step.status.success(),
        "the step ended with {}: {told}",
        step.status
    );
    let mut twice: Vec<usize> = all.iter().flat_map(|line| [*line, *line]).collect();
    let mut lines = printed(&step);
    lines.sort_unstable();
    twice.sort_unstable();
    ensure!(lines == twice, "two ranks printed {lines:?}");
    for file in [
        alone.with_extension("0"),
        together.with_extension("0"),
        together.with_extension("1"),
    ] {
        let text = std::fs::read_to_string(&file).with_context(|| file.display().to_string())?;
        let ran: Vec<usize> = text.lines().filter_map(|line| line.parse().ok()).collect();
        ensure!(ran == all, "{} ran {ran:?}", file.display());
    }
    Ok(())
}

async fn ends_with_caller(
    cluster: &Cluster,
    ground: &Ground,
    id: &str,
) -> anyhow::Result<Duration> {
    let left = cluster.dir().join("left");
    let script = format!("echo $$ > {0}; sleep 3600", left.display());
    let mut caller = start(cluster, &["shell", id, "--", "sh", "-c", &script])?;
    let pid = || {
        std::fs::read_to_string(&left)
            .ok()?
            .trim()
            .parse::<u32>()
            .ok()
    };
    wait_for("the program runs", SOON, || pid().is_some()).await?;
    let pid = pid().context("it has written its number")?;
    caller.kill()?;
    caller.wait()?;
    let runs = || Path::new(&format!("/proc/{pid}")).exists();
    wait_for(
        "it ends with its caller",
        ground.within(ENDS_WITHIN),
        || !runs(),
    )
    .await
}
