//! Steps and shells in a running job must survive the death of the leader and the agents, and end when their caller
//! does.

use std::path::Path;
use std::process::{Child, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use berth_proto::v1::TaskRules;

use super::support::{poll, wait_for, wait_idle, wait_running};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec::{self, JobSpecExt};

/// Lines that each program prints.
const LINES: usize = 60;
const LINE_DELAY_S: &str = "0.1";
/// An arbitrary failure code, which must reach the shell's caller.
const SHELL_EXIT_CODE: u8 = 7;
/// Delay before each kill.
const KILL_INTERVAL: Duration = Duration::from_millis(1_200);
/// Time within which a program must end after its caller is killed.
const CLEANUP_BOUND: Duration = Duration::from_secs(8);

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 2,
        ..ClusterOptions::default()
    }
}

/// Returns a script that counts to standard output and to `file.RANK`, then exits with `code`.
fn counting_script(file: &Path, code: u8) -> String {
    format!(
        "for i in $(seq {LINES}); do echo line-$i; echo $i >> {}.${{RANK:-0}}; sleep {LINE_DELAY_S}; done; exit {code}",
        file.display()
    )
}

/// Starts `berth` with its output captured.
fn spawn_berth(cluster: &TestCluster, args: &[&str]) -> anyhow::Result<Child> {
    let mut command = cluster.berth_command(&cluster.addresses().join(","), args);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().context("`berth` cannot be started")
}

async fn wait_for_output(child: Child) -> anyhow::Result<Output> {
    let waiter = tokio::task::spawn_blocking(move || child.wait_with_output());
    let joined = tokio::time::timeout(TIMEOUT, waiter)
        .await
        .context("`berth` did not exit in time")?;
    joined?.context("cannot read the output of `berth`")
}

/// Waits until a counting script exits with `code`, and returns the numbers that it printed, in order.
async fn printed_numbers(child: Child, code: i32) -> anyhow::Result<Vec<usize>> {
    let output = wait_for_output(child).await?;
    ensure!(
        output.status.code() == Some(code),
        "expected exit code {code}: {output:?}"
    );
    let text = String::from_utf8_lossy(&output.stdout);
    let numbers = text.lines().filter_map(|line| line.strip_prefix("line-"));
    Ok(numbers.filter_map(|number| number.parse().ok()).collect())
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let mut spec = spec::shell("allocation", "sleep 3600").workers(2);
    spec.tasks = Some(TaskRules {
        allocation: true,
        ..TaskRules::default()
    });
    let job = client.submit(&spec).await?;
    wait_running(&client, job).await?;
    let id = job.to_string();

    survive_kills(cluster, &client, &id).await?;
    // Three programs printed: the shell, and the two ranks of the step.
    metrics.record(
        "lines of programs that outlived leader and agents",
        3 * LINES,
    );
    let cleanup_time = kill_caller(cluster, options, &id).await?;
    metrics.record_time(
        "time for a program to end after its caller is killed",
        cleanup_time,
    );
    client.cancel(job).await?;
    wait_idle(&client, TIMEOUT).await?;
    Ok(metrics)
}

/// Checks that a shell and a two-rank step lose no output while the leader and both agents are killed.
async fn survive_kills(
    cluster: &mut TestCluster,
    client: &TestClient,
    id: &str,
) -> anyhow::Result<()> {
    let shell_log = cluster.dir().join("alone");
    let step_log = cluster.dir().join("together");
    let script = counting_script(&shell_log, SHELL_EXIT_CODE);
    let shell = spawn_berth(cluster, &["shell", id, "--", "sh", "-c", &script])?;
    let script = counting_script(&step_log, 0);
    let step = spawn_berth(
        cluster,
        &["run", "--job", id, "--overlap", "sh", "-c", &script],
    )?;

    tokio::time::sleep(KILL_INTERVAL).await;
    let leader = client.leader().await?;
    cluster.kill_master(leader);
    tokio::time::sleep(KILL_INTERVAL).await;
    for agent in 0..cluster.agents.len() {
        cluster.kill_agent(agent);
        cluster.start_agent(agent)?;
    }
    cluster.start_master(leader)?;

    let expected: Vec<usize> = (1..=LINES).collect();
    let shell_lines = printed_numbers(shell, i32::from(SHELL_EXIT_CODE)).await?;
    ensure!(shell_lines == expected, "the shell printed {shell_lines:?}");
    let mut step_lines = printed_numbers(step, 0).await?;
    step_lines.sort_unstable();
    let twice: Vec<usize> = (1..=LINES).flat_map(|line| [line, line]).collect();
    ensure!(step_lines == twice, "two ranks printed {step_lines:?}");
    // A program that had been started again would have counted twice in its file.
    for file in [
        shell_log.with_extension("0"),
        step_log.with_extension("0"),
        step_log.with_extension("1"),
    ] {
        let text = std::fs::read_to_string(&file).with_context(|| file.display().to_string())?;
        let logged: Vec<usize> = text.lines().filter_map(|line| line.parse().ok()).collect();
        ensure!(logged == expected, "{} ran {logged:?}", file.display());
    }
    Ok(())
}

/// Kills a `berth shell`, and returns the time until its program has ended.
async fn kill_caller(
    cluster: &TestCluster,
    options: &ScenarioOptions,
    id: &str,
) -> anyhow::Result<Duration> {
    let pid_file = cluster.dir().join("left");
    let script = format!("echo $$ > {0}; sleep 3600", pid_file.display());
    let mut caller = spawn_berth(cluster, &["shell", id, "--", "sh", "-c", &script])?;
    let (pid, _) = poll("the program writes its pid", TIMEOUT, async || {
        Ok(std::fs::read_to_string(&pid_file)?.trim().parse::<u32>()?)
    })
    .await?;

    caller.kill()?;
    caller.wait()?;
    let has_exited = || !Path::new(&format!("/proc/{pid}")).exists();
    let deadline = options.deadline(CLEANUP_BOUND);
    wait_for("the program ends with its caller", deadline, has_exited).await
}
