//! `fence` tasks whose keeper or guard is frozen. The keeper is told here what an agent of 0.1.0 would tell it, which knows no guard.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use berth_agent::keeper::client::KeeperClient;
use berth_agent::keeper::confinement::Groups;
use berth_agent::keeper::protocol::{Reply, Request, SpawnRequest};
use berth_agent::layout::Layout;
use berth_types::TaskKey;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::sleep;

use crate::harness::{alive, key, signal, until};

const PROGRAM: &str = env!("CARGO_BIN_EXE_berth-agent");

/// A keeper without an agent.
struct Keeper {
    dir: TempDir,
    client: KeeperClient,
    /// To be thawed in the end.
    frozen: Vec<u32>,
}

impl Keeper {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path().canonicalize().unwrap());
        let program = Path::new(PROGRAM);
        let client = KeeperClient::connect_or_start(&layout, program, &Groups::Off).await;
        Self {
            dir,
            client: client.unwrap(),
            frozen: Vec::new(),
        }
    }

    fn tell(&self, requests: &[Request]) {
        self.client.send(requests).unwrap();
    }

    /// A `fence` task, and after it the lease.
    fn start_task(&self, key: TaskKey, script: &str, lease_ms: u64) {
        let task_dir = self.task_dir(key).display().to_string();
        let spawn = SpawnRequest {
            entry: None,
            key,
            program: "/bin/sh".into(),
            args: ["sh", "-c", script].map(String::from).into(),
            env: vec![("BERTH_TASK_DIR".into(), task_dir.clone())],
            work_dir: "/".into(),
            task_dir,
            fence: true,
            memo: Vec::new(),
        };
        let lease = Request::Lease { ms: lease_ms };
        self.tell(&[Request::Spawn(Box::new(spawn)), lease]);
    }

    fn task_dir(&self, key: TaskKey) -> PathBuf {
        Layout::new(self.dir.path().canonicalize().unwrap()).task_dir(key)
    }

    async fn reply<T>(&mut self, test: impl Fn(&Reply) -> Option<T>) -> T {
        loop {
            let replies = self.client.replies.recv().await.unwrap();
            if let Some(found) = replies.iter().find_map(&test) {
                return found;
            }
        }
    }

    async fn running(&mut self, task: TaskKey) -> u32 {
        self.reply(|reply| match reply {
            Reply::Spawned { key, pid, .. } if *key == task => Some(*pid),
            _ => None,
        })
        .await
    }

    async fn ended(&mut self, task: TaskKey) {
        self.reply(|reply| match reply {
            Reply::Exited { key, .. } if *key == task => Some(()),
            _ => None,
        })
        .await;
    }

    /// The process that guards this keeper's tasks.
    async fn guard(&self) -> u32 {
        let ours = self.dir.path().canonicalize().unwrap();
        let is_ours = |pid: &u32| {
            let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let mut words = line.split(|byte| *byte == 0);
            words.next() == Some(b"berth-guard")
                && words.any(|w| w == ours.as_os_str().as_encoded_bytes())
        };
        let mut found = None;
        until("the guard runs", || {
            let processes = std::fs::read_dir("/proc").unwrap().flatten();
            let mut pids = processes.filter_map(|p| p.file_name().to_str()?.parse().ok());
            found = pids.find(is_ours);
            found.is_some()
        })
        .await;
        found.unwrap()
    }

    fn freeze(&mut self, pid: u32) {
        signal(pid, Signal::STOP);
        self.frozen.push(pid);
    }

    fn thaw(&mut self) {
        for pid in self.frozen.drain(..).filter(|pid| alive(*pid)) {
            signal(pid, Signal::CONT);
        }
    }

    fn stop(&self) -> std::process::Output {
        let mut command = Command::new(PROGRAM);
        command.args(["keeper-stop", "--grace", "0s", "--dir"]);
        command.arg(self.dir.path()).output().unwrap()
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.thaw();
        self.stop();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guard_ends_a_task_with_its_lease_while_the_keeper_is_frozen() {
    let mut keeper = Keeper::start().await;
    let task = key(1, 1, 0);
    // One process leaves the group, and is found by what it was started with.
    let script = "setsid sleep 600 & echo $!; wait";
    keeper.start_task(task, script, 5_000);
    let pid = keeper.running(task).await;
    keeper.guard().await;
    let log = keeper.task_dir(task).join("stdout.log");
    let child = || std::fs::read_to_string(&log).unwrap().trim().parse().ok();
    until("the task has a child", || child().is_some()).await;
    let child: u32 = child().unwrap();
    keeper.freeze(keeper.client.pid);
    until("nothing of it is left", || !alive(pid) && !alive(child)).await;
    keeper.thaw();
    keeper.ended(task).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guard_that_stood_still_hears_of_the_renewals_before_it_judges() {
    let mut keeper = Keeper::start().await;
    let task = key(1, 1, 0);
    keeper.start_task(task, "sleep 600", 3_000);
    let pid = keeper.running(task).await;
    let guard = keeper.guard().await;
    for _ in 0..2 {
        // Let it hear of the task first.
        sleep(Duration::from_millis(500)).await;
        keeper.freeze(guard);
        for _ in 0..10 {
            keeper.tell(&[Request::Lease { ms: 3_000 }]);
            sleep(Duration::from_millis(400)).await;
        }
        keeper.thaw();
    }
    keeper.tell(&[Request::Lease { ms: 60_000 }]);
    sleep(Duration::from_millis(500)).await;
    assert!(alive(pid) && alive(guard));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lease_of_a_task_that_is_over_does_not_end_the_next_one() {
    let mut keeper = Keeper::start().await;
    let (first, second) = (key(1, 1, 0), key(2, 1, 0));
    keeper.start_task(first, "exit 0", 500);
    keeper.ended(first).await;
    keeper.guard().await;
    // Nobody renews a lease while there are no tasks.
    sleep(Duration::from_millis(1_500)).await;
    keeper.start_task(second, "sleep 600", 60_000);
    let pid = keeper.running(second).await;
    sleep(Duration::from_millis(1_000)).await;
    assert!(alive(pid));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keeper_ends_without_its_frozen_guard() {
    let mut keeper = Keeper::start().await;
    let task = key(1, 1, 0);
    keeper.start_task(task, "sleep 600", 60_000);
    keeper.running(task).await;
    let guard = keeper.guard().await;
    keeper.freeze(guard);
    let stopped = keeper.stop();
    assert!(stopped.status.success(), "{stopped:?}");
    until("the guard is gone", || !alive(guard)).await;
}
