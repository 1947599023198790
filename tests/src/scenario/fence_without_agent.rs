//! Rule `fence` where the agent cannot help: it is frozen while a task ends, and killed under others, with the
//! keeper frozen or killed as well.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::{JobState, LostNodeRule, NodeState};

use super::{Ground, HEAL, Measured, SOON, end, epoch, wait_for};
use crate::client::{Client, summary};
use crate::cluster::{Cluster, Plan};
use crate::config::Settings;
use crate::ledger::Ledger;
use crate::process::{self, Daemon};
use crate::spec::{self, Shape};
use crate::{procfs, wait};

/// Longer than the lease, shorter than until the node is fenced.
const FROZEN: Duration = Duration::from_secs(5);

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        masters: 1,
        agents: 2,
        settings: Settings {
            timeouts: vec![("node", "2s"), ("lease", "4s"), ("fence_margin", "8s")],
            ..Settings::default()
        },
        dir: ground.dir.clone(),
        short_detectors: true,
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let mut measured = Measured::default();
    let client = cluster.client()?;
    let mut outcome = frozen(&mut cluster, &client, ground, &mut measured).await;
    for keeper in [Keeper::Frozen, Keeper::Killed] {
        if outcome.is_ok() {
            outcome = alone(&mut cluster, &client, keeper, &mut measured).await;
        }
    }
    cluster.explain(outcome).map(|()| measured)
}

/// What ended while its agent was frozen has ended: it does not run twice.
async fn frozen(
    cluster: &mut Cluster,
    client: &Client,
    ground: &Ground,
    measured: &mut Measured,
) -> anyhow::Result<()> {
    let ledger = Ledger::new(cluster.dir(), "frozen");
    let gate = cluster.dir().join("gate");
    let work = format!("until [ -e '{}' ]; do sleep 0.1; done", gate.display());
    let job = spec::shell("ends", &ledger.script(&work)).on_lost_node(LostNodeRule::Fence);
    let job = client.submit(&job).await?;
    client.wait_state(job, JobState::Running, SOON).await?;
    let agent = cluster.tasks_of(job).first().context("it runs")?.agent;
    let agent = cluster.agents[agent].daemon.as_ref().map(Daemon::pid);
    let agent = agent.context("the agent runs")?;

    process::freeze(agent);
    let began = Instant::now();
    std::fs::write(&gate, "")?;
    let done = || !ledger.of(job, "end").is_empty();
    let done = wait_for("the task ends", SOON, done).await;
    client.wait_state(job, JobState::Fencing, SOON).await?;
    tokio::time::sleep(FROZEN.saturating_sub(began.elapsed())).await;
    process::thaw(agent);
    done?;
    let (view, known) = client
        .wait_state(job, JobState::Completed, ground.within(HEAL))
        .await?;
    measured.time("an end is known after the agent woke up", known);
    ensure!(
        epoch(&view) == 1 && ledger.of(job, "start").len() == 1,
        "a task that was done ran again: {}",
        summary(&view)
    );
    Ok(())
}

/// What becomes of the keeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keeper {
    Frozen,
    Killed,
}

/// Agent and keeper are of no use: the node's own guard ends the task, with what it has started, and no second copy runs beside it.
async fn alone(
    cluster: &mut Cluster,
    client: &Client,
    keeper: Keeper,
    measured: &mut Measured,
) -> anyhow::Result<()> {
    let name = format!("{keeper:?}").to_lowercase();
    let ledger = Ledger::new(cluster.dir(), &format!("keeper-{name}"));
    let script = format!("setsid sleep 3600 & {}", ledger.endless());
    let job = spec::shell("stays", &script).on_lost_node(LostNodeRule::Fence);
    let job = client.submit(&job).await?;
    client.wait_state(job, JobState::Running, SOON).await?;
    let both = || cluster.tasks_of(job).len() >= 2;
    wait_for("the task has started another process", SOON, both).await?;
    let agent = cluster.tasks_of(job).first().context("it runs")?.agent;
    let old = cluster.tasks_of(job);

    let pid = cluster.agents[agent].data_dir.join("keeper/pid");
    let pid: i32 = std::fs::read_to_string(pid)?.trim().parse()?;
    cluster.kill_agent(agent);
    match keeper {
        Keeper::Frozen => process::freeze(pid),
        Keeper::Killed => process::kill_9(pid),
    }
    let began = Instant::now();
    let gone = || !old.iter().any(|task| procfs::alive(task.pid));
    let gone = wait_for("nothing of the task is left", SOON, gone).await;
    let moved = wait::until("the job runs elsewhere", SOON, async || {
        match ledger.of(job, "start").len() {
            2 => Ok(()),
            n => Err(format!("{n} starts")),
        }
    })
    .await;
    if keeper == Keeper::Frozen {
        process::thaw(pid);
    }
    measured.time(&format!("the task is gone, keeper {name}"), gone?);
    moved?;
    measured.time("it runs elsewhere after that", began.elapsed());
    end(cluster, client, job).await?;
    cluster.start_agent(agent)?;
    let name = cluster.agents[agent].name.clone();
    client
        .wait_node(&name, NodeState::Ready, true, SOON)
        .await?;
    Ok(())
}
