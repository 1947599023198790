//! A master's files are torn, emptied or removed. It must refuse to vote, report the problem, and suggest a repair
//! command that works.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, ensure};
use berth_proto::v1::JobState;

use super::support::{run_replace_command, wait_completed, wait_for_voters};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec;

type CorruptionFn = fn(&Path) -> io::Result<()>;

/// Label, name prefix of the files to damage, and the damage to each.
const CORRUPTIONS: [(&str, &str, CorruptionFn); 6] = [
    ("log emptied", "journal", truncate),
    ("log torn in its middle", "journal", tear),
    ("log removed", "journal", remove),
    ("vote emptied", "berth.acked", truncate),
    ("identity emptied", "berth.format", truncate),
    ("identity removed", "berth.format", remove),
];
/// Length to which errors are cut for the table of results.
const MAX_MESSAGE_CHARS: usize = 90;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 1,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    // Give the log some entries to lose.
    for _ in 0..20 {
        client.submit(&spec::shell("before", "true")).await?;
    }
    let leader = client.leader().await?;
    let victim = *cluster
        .masters
        .keys()
        .find(|id| **id != leader)
        .context("the cluster has no follower")?;
    cluster.kill_master(victim);

    let data = cluster.master(victim)?.data_dir.clone();
    let pristine = cluster.dir().join("copy");
    copy_dir(&data, &pristine)?;
    for (label, prefix, corrupt) in CORRUPTIONS {
        fs::remove_dir_all(&data)?;
        copy_dir(&pristine, &data)?;
        corrupt_files(&data, prefix, corrupt)?;
        let message = expect_refusal(cluster, victim)
            .await
            .with_context(|| format!("{label}: master {victim}"))?;
        metrics.record(label, message);
    }

    // The two healthy masters still form a quorum.
    let after = client.submit(&spec::shell("after", "true")).await?;
    wait_completed(&client, after).await?;
    replace_master(cluster, victim, &mut metrics).await?;
    Ok(metrics)
}

/// Starts the master, expects it to exit with an error that names the repair, and returns that error.
async fn expect_refusal(cluster: &mut TestCluster, id: u64) -> anyhow::Result<String> {
    let log = cluster.master(id)?.config.with_file_name("log");
    let _ = fs::remove_file(&log);
    cluster.start_master(id)?;
    let master = cluster.masters.get_mut(&id).context("unknown master")?;
    let mut daemon = master.daemon.take().context("the master did not start")?;
    let status = daemon.wait(TIMEOUT).await?;
    let output = daemon.output();
    ensure!(!status.success(), "the master exited without an error");
    let repair = format!("berth masters replace {id}");
    ensure!(
        output.contains(&repair),
        "the error does not suggest `{repair}`:\n{output}"
    );
    let error = output.lines().rev().find(|line| line.starts_with("error:"));
    let message = error
        .context("the output has no `error:` line")?
        .trim_start_matches("error: ");
    Ok(message.chars().take(MAX_MESSAGE_CHARS).collect())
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
    run_replace_command(cluster, id, new, &address).await?;
    cluster.forget_master(id);
    let client = cluster.client()?;
    let members: Vec<u64> = cluster.masters.keys().copied().collect();
    wait_for_voters(&client, &members).await?;
    metrics.record_time(
        "time until the replacement restores three voters",
        started.elapsed(),
    );

    // With another master down, a quorum needs the new master's vote.
    let leader = client.leader().await?;
    let other = *cluster
        .masters
        .keys()
        .find(|other| **other != leader && **other != new)
        .context("the cluster has no other follower")?;
    cluster.kill_master(other);
    let job = client.submit(&spec::shell("with-the-new", "true")).await?;
    wait_completed(&client, job).await?;
    let status = TestClient::new(&[address])?.job(job).await?;
    ensure!(
        status.state() == JobState::Completed,
        "the new master does not show job {job} as completed"
    );
    Ok(())
}

fn corrupt_files(dir: &Path, prefix: &str, corrupt: CorruptionFn) -> anyhow::Result<()> {
    let mut found = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(prefix) {
            corrupt(&entry.path())?;
            found += 1;
        }
    }
    ensure!(found > 0, "no file {prefix}* in {}", dir.display());
    Ok(())
}

fn truncate(path: &Path) -> io::Result<()> {
    fs::write(path, "")
}

fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
}

/// Zeroes the second half of a file's data, as if the disk had lost its write cache.
fn tear(path: &Path) -> io::Result<()> {
    let mut bytes = fs::read(path)?;
    // Trailing zeros do not count as data, since zeroing them would damage nothing.
    let used = bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |index| index + 1);
    bytes[used / 2..].fill(0);
    fs::write(path, bytes)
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
