//! Tests the daemons' systemd notifications (readiness, watchdog and shutdown), and the unit settings that they need.

use std::fs::File;
use std::io::{PipeReader, PipeWriter, Read, Write};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use berth_tests::wait::DEADLINE;
use berth_tests::{ClusterOptions, TestCluster};
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::block_until;

const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(8);
const PAGE_BYTES: u64 = 4_096;

/// Stands in for systemd's end of `NOTIFY_SOCKET`.
struct NotifyListener {
    socket: UnixDatagram,
    path: PathBuf,
}

impl NotifyListener {
    fn new(dir: &Path) -> Self {
        let path = dir.join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        Self { socket, path }
    }

    /// Returns the next message, or `None` after `timeout`.
    fn receive(&self, timeout: Duration) -> Option<String> {
        self.socket.set_read_timeout(Some(timeout)).unwrap();
        let mut buffer = [0; 4_096];
        let length = self.socket.recv(&mut buffer).ok()?;
        Some(String::from_utf8_lossy(&buffer[..length]).into_owned())
    }

    /// Waits for a message with the `expected` line, skipping others.
    fn wait_for(&self, expected: &str) {
        let deadline = Instant::now() + DEADLINE;
        while Instant::now() < deadline {
            let message = self.receive(Duration::from_secs(1)).unwrap_or_default();
            if message.lines().any(|line| line == expected) {
                return;
            }
        }
        panic!("the daemon did not send {expected} within {DEADLINE:?}");
    }
}

/// Copies a non-blocking pipe to `file` until it is closed, and pauses while `reading` is unset.
fn copy_log(mut pipe: PipeReader, mut file: File, reading: &AtomicBool) {
    let mut chunk = [0; 64 << 10];
    let pause = Duration::from_millis(5);
    loop {
        while !reading.load(Ordering::SeqCst) {
            std::thread::sleep(pause);
        }
        match pipe.read(&mut chunk) {
            Ok(0) => return,
            Ok(length) => file.write_all(&chunk[..length]).unwrap(),
            Err(_) => std::thread::sleep(pause),
        }
    }
}

/// A daemon that logs to a pipe. Blocking the pipe stalls any of its threads that logs.
struct SupervisedDaemon {
    child: Child,
    listener: NotifyListener,
    log: PipeWriter,
    reading: Arc<AtomicBool>,
}

impl SupervisedDaemon {
    fn start(binary: &Path, config: &Path) -> Self {
        let dir = config.parent().unwrap();
        let listener = NotifyListener::new(dir);
        let (reader, log) = std::io::pipe().unwrap();
        let child = Command::new(binary)
            .arg("--config")
            .arg(config)
            .env("NOTIFY_SOCKET", &listener.path)
            // Enable only the main loops' logs, so that no other thread stalls with them.
            .env(
                "BERTH_LOG",
                "off,berth_scheduler::event_loop=info,berth_agent::daemon=info",
            )
            .env("WATCHDOG_USEC", WATCHDOG_TIMEOUT.as_micros().to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.try_clone().unwrap())
            .process_group(0)
            .spawn()
            .unwrap();

        rustix::io::ioctl_fionbio(&reader, true).unwrap();
        let reading = Arc::new(AtomicBool::new(true));
        let should_read = Arc::clone(&reading);
        let log_file = File::create(dir.join("log")).unwrap();
        std::thread::spawn(move || copy_log(reader, log_file, &should_read));
        Self {
            child,
            listener,
            log,
            reading,
        }
    }

    fn assert_feeds_watchdog(&self) {
        // Skip any other messages, then require several heartbeats in a row, each within the timeout.
        self.listener.wait_for("WATCHDOG=1");
        for _ in 0..4 {
            let message = self.listener.receive(WATCHDOG_TIMEOUT).unwrap();
            assert_eq!(message.trim(), "WATCHDOG=1");
        }
    }

    /// Stops reading the log pipe, and fills it.
    fn block_log(&self) {
        self.reading.store(false, Ordering::SeqCst);
        let mut log = self.log.try_clone().unwrap();
        // This thread ends once reading resumes.
        std::thread::spawn(move || {
            let _ = log.write_all(&vec![b'\n'; 1 << 20]);
        });
        // Only the first page of a full pipe can have room left.
        let capacity = rustix::pipe::fcntl_getpipe_size(&self.log).unwrap() as u64;
        let is_full = || rustix::io::ioctl_fionread(&self.log).unwrap() > capacity - PAGE_BYTES;
        block_until("the pipe is full", is_full);
    }

    /// Waits for a silence long enough that systemd would restart the daemon.
    fn assert_watchdog_expires(&self) {
        let deadline = Instant::now() + DEADLINE;
        while let Some(message) = self.listener.receive(WATCHDOG_TIMEOUT) {
            assert!(
                Instant::now() < deadline,
                "the daemon's loop is stuck, but it still sends {message}"
            );
        }
    }

    fn unblock_log(&self) {
        self.reading.store(true, Ordering::SeqCst);
    }

    fn assert_stops_on_sigterm(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        self.listener.wait_for("STOPPING=1");
        assert!(self.child.wait().unwrap().success());
    }
}

impl Drop for SupervisedDaemon {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

async fn prepare_cluster(masters: u64) -> TestCluster {
    let options = ClusterOptions {
        masters,
        agents: 1,
        ..ClusterOptions::default()
    };
    TestCluster::prepare(options).await.unwrap()
}

fn start_master(cluster: &TestCluster, id: u64) -> SupervisedDaemon {
    SupervisedDaemon::start(&cluster.binaries().scheduler, &cluster.masters[&id].config)
}

#[tokio::test]
async fn master_feeds_watchdog_from_replica_thread() {
    let cluster = prepare_cluster(3).await;
    let first = start_master(&cluster, 1);
    first.listener.wait_for("READY=1");
    first.assert_feeds_watchdog();
    // One master alone cannot elect a leader. Once the second starts, the first one's loop logs the election and
    // stalls.
    first.block_log();
    let second = start_master(&cluster, 2);
    first.assert_watchdog_expires();
    first.unblock_log();
    first.assert_feeds_watchdog();
    first.assert_stops_on_sigterm();
    second.assert_stops_on_sigterm();
}

#[tokio::test]
async fn agent_feeds_watchdog_from_main_loop() {
    let cluster = prepare_cluster(1).await;
    let agent = SupervisedDaemon::start(&cluster.binaries().agent, &cluster.agents[0].config);
    // The agent is ready even without a master, since it may have tasks to supervise.
    agent.listener.wait_for("READY=1");
    agent.assert_feeds_watchdog();
    // Once a master starts, the agent's loop logs the connection and stalls.
    agent.block_log();
    let master = start_master(&cluster, 1);
    agent.assert_watchdog_expires();
    agent.unblock_log();
    agent.assert_feeds_watchdog();
    agent.assert_stops_on_sigterm();
    master.assert_stops_on_sigterm();
}

pub(crate) fn unit_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../deploy/systemd")
        .join(name)
}

#[test]
fn units_have_settings_that_daemons_need() {
    // A setting without `=` may have any value.
    let shared = [
        "Type=notify",
        "WatchdogSec=30s",
        "KillMode=process",
        "Restart",
        "StateDirectory",
        "RuntimeDirectory",
        "LogsDirectory",
    ];
    let agent: &[&str] = &["Delegate=yes", "OOMPolicy=continue"];
    let master: &[&str] = &["User=berth"];
    for (file, specific) in [
        ("berth-agent.service", agent),
        ("berth-scheduler.service", master),
    ] {
        let text = std::fs::read_to_string(unit_path(file)).unwrap();
        for setting in shared.iter().chain(specific) {
            let sets = |line: &str| line == *setting || line.starts_with(&format!("{setting}="));
            assert!(text.lines().any(sets), "{file} lacks {setting}");
        }
    }
}
