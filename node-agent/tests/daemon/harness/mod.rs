//! Test harness: a fake master, a self-cleaning agent process, and builders for launches.

mod master;
mod node;

use std::path::Path;
use std::time::Duration;

use berth_agent_protocol::LaunchTask;
use berth_types::{Epoch, JobId, LostNodePolicy, Rank, TaskKey};

pub(crate) use berth_testkit::wait::until_true as until;
pub(crate) use master::FakeMaster;
pub(crate) use node::{TestNode, signal};

/// Timeout for any awaited event. It does not exceed the tasks' grace period, so a test cannot pass by waiting that
/// out.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// The exit codes of tasks that die of these signals.
pub(crate) const EXIT_SIGKILL: i32 = 137;
pub(crate) const EXIT_SIGTERM: i32 = 143;

/// Starts a master and one agent with the default configuration.
pub(crate) async fn start_cluster() -> (FakeMaster, TestNode) {
    let master = FakeMaster::start().await;
    let node = TestNode::start(&[&master.address]);
    (master, node)
}

/// A shell command that waits until the test creates `gate`.
pub(crate) fn wait_for_gate(gate: &Path) -> String {
    format!("until [ -e {} ]; do sleep 0.02; done", gate.display())
}

pub(crate) fn key(job: u64, epoch: u32, rank: u32) -> TaskKey {
    TaskKey {
        job: JobId(job),
        epoch: Epoch(epoch),
        rank: Rank(rank),
    }
}

/// Builds a launch that runs a shell script.
pub(crate) fn shell(key: TaskKey, script: &str) -> LaunchTask {
    LaunchTask {
        key,
        job_name: "test".into(),
        user: "tester".into(),
        command: ["sh".into(), "-c".into(), script.into()].into(),
        millicpu: 1_000,
        mem_bytes: 1 << 20,
        world_size: 1,
        local_world_size: 1,
        node_names: ["n1".into()].into(),
        master_addr: "127.0.0.1".into(),
        checkpoint_keep: 2,
        lost_node: LostNodePolicy::Restart,
        grace_ms: 60_000,
        ..LaunchTask::default()
    }
}

/// Whether the process exists and is not a zombie.
pub(crate) fn is_alive(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat
        .rsplit(')')
        .next()
        .and_then(|rest| rest.split_whitespace().next());
    state.is_some_and(|state| state != "Z" && state != "X")
}
