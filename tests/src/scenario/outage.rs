//! Running work outlives the control plane: steps of a script and of an allocation, and a service.

use std::time::Duration;

use anyhow::{Context, ensure};
use berth_proto::v1::JobState;
use serde_json::json;
use tokio::time::sleep;

use super::{Ground, Measured, SOON, nothing_held, restored_elsewhere, service, wait_for};
use crate::Client;
use crate::cluster::{Cluster, Plan};
use crate::process::{self, Daemon};
use crate::rng::Dice;
use crate::streams::{self, Streams, is_whole};

/// Numbers lines until the file `$2` exists, then prints more than any window holds. `$1.RANK` gets a copy.
const TASK: &str = r#"
{ n=0; until [ -e $2 ]; do echo $((n += 1)); sleep 0.2; done; seq -f %0100g 9000; } | tee -a $1.$SLURM_PROCID
touch $1.$SLURM_PROCID.done
until [ $(ls $1.*.done | wc -l) = $SLURM_NTASKS ]; do sleep 0.2; done
exit 7
"#;
/// One step spans the outage, one ends during it, and one is started during it. `$1` names the files, and the rest starts steps.
const SCRIPT: &str = r#"
name=$1; shift; start="$* --overlap --label"
step() { $start -n $1 sh task $name-$2 $3 > $name-$2.out; echo $? >> $name-$2.code; }
step 2 spans back &
step 1 ends away &
until [ -e away ]; do sleep 0.2; done
step 1 begins away
wait
"#;
const NAMES: [&str; 2] = ["script", "allocation"];
const FAULT_LASTS: Duration = Duration::from_millis(800);

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    lasting(ground, 4, Duration::from_secs(10)).await
}

pub(super) async fn lasting(
    ground: &Ground,
    faults: u32,
    outage: Duration,
) -> anyhow::Result<Measured> {
    let plan = Plan {
        agents: 2,
        dir: ground.dir.clone(),
        short_detectors: true,
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let outcome = play(&mut cluster, faults, outage).await;
    cluster.explain(outcome)
}

async fn play(cluster: &mut Cluster, faults: u32, outage: Duration) -> anyhow::Result<Measured> {
    let dir = cluster.dir().to_owned();
    let (_gateway, address) = streams::gateway(cluster).await?;
    std::fs::write(dir.join("tokens.py"), streams::SERVER)?;
    service::submit(
        cluster,
        "echo >> replicas; exec python3 tokens.py $BERTH_PORT first",
    )
    .await?
    .ok()?;
    let jobs = submit(cluster).await?;
    let all_have = |file: &str| {
        NAMES
            .iter()
            .all(|name| dir.join(format!("{name}-{file}")).exists())
    };
    wait_for("the steps run", SOON, || {
        ["spans.0", "spans.1", "ends.0"].into_iter().all(all_have)
    })
    .await?;
    let load = Streams::start(&address, service::NAME, 2);
    strike(cluster, faults).await?;

    (1..=3).for_each(|id| cluster.kill_master(id));
    std::fs::write(dir.join("away"), "")?;
    wait_for("tasks print and end without masters", SOON, || {
        all_have("ends.0.done")
    })
    .await?;
    cluster.kill_agent(0);
    sleep(outage).await;
    cluster.start_agent(0)?;
    (1..=3).try_for_each(|id| cluster.start_master(id))?;
    wait_for("the callers hear of it", SOON, || {
        all_have("ends.code") && all_have("begins.code")
    })
    .await?;

    cluster.berth(&["backup", "backup"]).await?.ok()?;
    restored_elsewhere::restored(cluster, "backup").await?;
    (0..2).try_for_each(|agent| cluster.tell_agent_of_masters(agent))?;
    std::fs::write(dir.join("back"), "")?;
    let client = cluster.client()?;
    for (name, id) in NAMES.into_iter().zip(jobs) {
        check_records(&client, name, id).await?;
        check_output(cluster, name)?;
    }
    let answers = load.end().await;
    let cut = answers.iter().find(|answer| !is_whole(answer));
    ensure!(
        cut.is_none() && !answers.is_empty(),
        "of {} streams, one is cut: {cut:?}",
        answers.len()
    );
    ensure!(
        std::fs::read(dir.join("replicas"))?.len() == 2,
        "a replica was restarted"
    );
    cluster
        .berth(&["cancel", "--yes", service::NAME])
        .await?
        .ok()?;
    nothing_held(&client, SOON).await?;
    let mut measured = Measured::default();
    measured.time("without masters", outage);
    measured.say("streams, none of them cut", answers.len());
    Ok(measured)
}

async fn submit(cluster: &Cluster) -> anyhow::Result<Vec<u64>> {
    let allocation = json!({ "allocation": true, "workers": 2, "gpus": 1, "command": "sh steps allocation berth run" }).to_string();
    let files = [
        (
            "job.sh",
            "#!/bin/sh\n#SBATCH -N2 --mem=200M\nsh steps script srun\n",
        ),
        ("job.json", &allocation),
        ("steps", SCRIPT),
        ("task", TASK),
    ];
    for (name, text) in files {
        std::fs::write(cluster.dir().join(name), text)?;
    }
    let mut jobs = Vec::new();
    for (name, _) in &files[..2] {
        jobs.push(
            cluster
                .berth(&["submit", "--parsable", name])
                .await?
                .ok()?
                .trim()
                .parse()?,
        );
    }
    Ok(jobs)
}

/// The faults that cost no node, in turn.
async fn strike(cluster: &mut Cluster, faults: u32) -> anyhow::Result<()> {
    let mut dice = Dice::new(46);
    for fault in 0..faults {
        let leader = cluster.client()?.leader().await?;
        match fault % 4 {
            0 => {
                let pid = cluster
                    .master(leader)?
                    .daemon
                    .as_ref()
                    .map(Daemon::pid)
                    .context("the leader runs")?;
                process::freeze(pid);
                sleep(2 * FAULT_LASTS).await;
                process::thaw(pid);
            }
            1 => {
                let agent = usize::try_from(dice.below(2))?;
                cluster.kill_agent(agent);
                sleep(FAULT_LASTS).await;
                cluster.start_agent(agent)?;
            }
            kind => {
                let master = if kind == 2 {
                    leader
                } else {
                    (leader + dice.below(2)) % 3 + 1
                };
                cluster.kill_master(master);
                sleep(FAULT_LASTS).await;
                cluster.start_master(master)?;
            }
        }
        sleep(FAULT_LASTS).await;
    }
    Ok(())
}

/// The job completes in its first attempt, with one record for each step.
async fn check_records(client: &Client, name: &str, id: u64) -> anyhow::Result<()> {
    client.wait_state(id, JobState::Completed, SOON).await?;
    let job = client.job(id).await?;
    let codes = Vec::from_iter(
        job.steps
            .iter()
            .filter(|step| step.name == "sh")
            .map(|step| step.exit.map(|exit| exit.code)),
    );
    ensure!(
        job.restarts == 0 && codes == [Some(7); 3],
        "{name}: {} restarts, and steps with {codes:?}",
        job.restarts
    );
    Ok(())
}

/// Each task ran once, and its caller has exactly its lines and its code.
fn check_output(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    for (step, rank) in [("spans", 0), ("spans", 1), ("ends", 0), ("begins", 0)] {
        let read = |kind: &str| {
            std::fs::read_to_string(cluster.dir().join(format!("{name}-{step}.{kind}")))
        };
        let (out, printed, code, label) = (
            read("out")?,
            read(&rank.to_string())?,
            read("code")?,
            format!("{rank}: "),
        );
        let arrived = out.lines().filter_map(|line| line.strip_prefix(&label));
        let is_once = printed.lines().filter(|line| line.len() == 100).count() == 9_000;
        ensure!(
            is_once && arrived.eq(printed.lines()) && code == "7\n",
            "rank {rank} of {name}-{step} has other output, or code {code}"
        );
    }
    Ok(())
}
