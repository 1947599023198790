//! A master's files are torn, emptied or removed. It must refuse to vote, report the problem, and suggest a repair
//! command that works.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::JobState;

use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::{spec, wait};

/// Damages the files in a master's data directory.
type CorruptionFn = fn(&Path) -> anyhow::Result<()>;

const CORRUPTIONS: &[(&str, CorruptionFn)] = &[
    ("log emptied", |dir| {
        for_each_file(dir, "journal", |path| Ok(fs::write(path, "")?))
    }),
    ("log torn in its middle", |dir| {
        for_each_file(dir, "journal", tear)
    }),
    ("log removed", |dir| {
        for_each_file(dir, "journal", |path| Ok(fs::remove_file(path)?))
    }),
    ("vote emptied", |dir| {
        for_each_file(dir, "berth.acked", |path| Ok(fs::write(path, "")?))
    }),
    ("identity emptied", |dir| {
        for_each_file(dir, "berth.format", |path| Ok(fs::write(path, "")?))
    }),
    ("identity removed", |dir| {
        for_each_file(dir, "berth.format", |path| Ok(fs::remove_file(path)?))
    }),
];

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 1,
        short_detectors: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    for _ in 0..20 {
        client.submit(&spec::shell("before", "true")).await?;
    }
    let leader = client.leader().await?;
    let victim = *cluster
        .masters
        .keys()
        .find(|id| **id != leader)
        .context("a follower")?;
    cluster.kill_master(victim);
    let data = cluster.master(victim)?.data_dir.clone();
    let pristine = cluster.dir().join("copy");
    copy_dir(&data, &pristine)?;
    for (label, corrupt) in CORRUPTIONS {
        fs::remove_dir_all(&data)?;
        copy_dir(&pristine, &data)?;
        corrupt(&data)?;
        let message = expect_refusal(cluster, victim)
            .await
            .with_context(|| format!("{label}: master {victim}"))?;
        metrics.record(label, message);
    }
    let after = client.submit(&spec::shell("after", "true")).await?;
    client
        .wait_state(after, JobState::Completed, TIMEOUT)
        .await?;
    replace_master(cluster, victim, &mut metrics).await?;
    Ok(metrics)
}

/// Starts the master, expects it to exit with an error that names the repair, and returns that error.
async fn expect_refusal(cluster: &mut TestCluster, id: u64) -> anyhow::Result<String> {
    let log = cluster.master(id)?.config.with_file_name("log");
    let _ = fs::remove_file(&log);
    cluster.start_master(id)?;
    let master = cluster.masters.get_mut(&id).context("a master")?;
    let mut daemon = master.daemon.take().context("it was started")?;
    let status = daemon.wait(TIMEOUT).await?;
    let output = daemon.output();
    ensure!(!status.success(), "it ended as if all were well");
    let repair = format!("berth masters replace {id}");
    ensure!(
        output.contains(&repair),
        "it does not name `{repair}`:\n{output}"
    );
    let error = output.lines().rev().find(|line| line.starts_with("error:"));
    let message = error
        .context("it prints no `error:`")?
        .trim_start_matches("error: ");
    Ok(message.chars().take(90).collect())
}

/// Runs the suggested repair, and checks that the new master's vote counts.
async fn replace_master(
    cluster: &mut TestCluster,
    id: u64,
    metrics: &mut ScenarioMetrics,
) -> anyhow::Result<()> {
    let new = cluster.masters.keys().max().copied().unwrap_or(0) + 1;
    let address = cluster.start_joining_master(new).await?;
    let started = Instant::now();
    let new_id = new.to_string();
    let old_id = id.to_string();
    let replace = [
        "masters",
        "replace",
        &old_id,
        "--with",
        &new_id,
        "--address",
        &address,
    ];
    cluster.berth(&replace).await?.ok()?;
    cluster.forget_master(id);
    let client = cluster.client()?;
    wait_for_voters(
        &client,
        &cluster.masters.keys().copied().collect::<Vec<_>>(),
    )
    .await?;
    metrics.record_time("replaced: three voters again after", started.elapsed());
    // With another master down, a quorum needs the new master's vote.
    let leader = client.leader().await?;
    let other = *cluster
        .masters
        .keys()
        .find(|other| **other != leader && **other != new)
        .context("three masters")?;
    cluster.kill_master(other);
    let job = client.submit(&spec::shell("with-the-new", "true")).await?;
    client.wait_state(job, JobState::Completed, TIMEOUT).await?;
    let new_master = TestClient::new(&[address])?;
    let status = new_master.job(job).await?;
    ensure!(
        status.state() == JobState::Completed,
        "the new master does not know it"
    );
    Ok(())
}

/// Waits until exactly these masters vote.
pub(super) async fn wait_for_voters(client: &TestClient, ids: &[u64]) -> anyhow::Result<Duration> {
    let (_, elapsed) = wait::until(&format!("the voters are {ids:?}"), TIMEOUT, async || {
        let status = client.status().await.map_err(|e| format!("{e:#}"))?;
        let mut voters: Vec<u64> = status
            .masters
            .iter()
            .filter(|m| m.voter)
            .map(|m| m.id)
            .collect();
        voters.sort_unstable();
        if voters == ids && status.masters.len() == ids.len() {
            Ok(())
        } else {
            Err(format!("{:?}", status.masters))
        }
    })
    .await?;
    Ok(elapsed)
}

fn for_each_file(
    dir: &Path,
    prefix: &str,
    corrupt: impl Fn(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut found = 0;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path
            .file_name()
            .map(|name| name.to_string_lossy().into_owned());
        if name.is_some_and(|name| name.starts_with(prefix)) {
            corrupt(&path)?;
            found += 1;
        }
    }
    ensure!(found > 0, "no file {prefix}* in {}", dir.display());
    Ok(())
}

/// Zeroes the second half of a file's data, as if the disk had lost its write cache.
fn tear(path: &Path) -> anyhow::Result<()> {
    let mut bytes = fs::read(path)?;
    let used = bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |index| index + 1);
    bytes[used / 2..].fill(0);
    Ok(fs::write(path, bytes)?)
}

fn copy_dir(from: &Path, to: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
