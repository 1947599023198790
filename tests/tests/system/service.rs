//! Tests the daemons' systemd notifications: readiness, watchdog and shutdown.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use berth_tests::wait::{self, DEADLINE};
use berth_tests::{ClusterOptions, TestCluster};
use rustix::process::{Pid, Signal, kill_process};

const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(8);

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
        panic!("in vain: {expected}");
    }
}

/// A daemon that logs to a pipe. Blocking the pipe stalls any of its threads that logs.
struct SupervisedDaemon {
    child: Child,
    listener: NotifyListener,
    log: std::io::PipeWriter,
    reading: Arc<AtomicBool>,
}

impl SupervisedDaemon {
    fn start(binary: &Path, config: &Path) -> Self {
        let dir = config.parent().unwrap();
        let listener = NotifyListener::new(dir);
        let (mut reader, log) = std::io::pipe().unwrap();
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
        let mut log_file = File::create(dir.join("log")).unwrap();
        std::thread::spawn(move || {
            let mut chunk = [0; 64 << 10];
            loop {
                let read = should_read
                    .load(Ordering::SeqCst)
                    .then(|| reader.read(&mut chunk));
                match read {
                    Some(Ok(0)) => return,
                    Some(Ok(n)) => log_file.write_all(&chunk[..n]).unwrap(),
                    Some(Err(_)) | None => std::thread::sleep(Duration::from_millis(5)),
                }
            }
        });
        Self {
            child,
            listener,
            log,
            reading,
        }
    }

    fn assert_feeds_watchdog(&self) {
        self.listener.wait_for("WATCHDOG=1");
        for _ in 0..4 {
            assert_eq!(
                self.listener.receive(WATCHDOG_TIMEOUT).unwrap().trim(),
                "WATCHDOG=1"
            );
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
        let full = rustix::pipe::fcntl_getpipe_size(&self.log).unwrap() as u64 - 4_096;
        let is_full = || (rustix::io::ioctl_fionread(&self.log).unwrap() > full).then_some(());
        wait::until_blocking("the pipe is full", is_full).unwrap();
    }

    /// Waits for a silence long enough that systemd would restart the daemon.
    fn assert_watchdog_expires(&self) {
        let deadline = Instant::now() + DEADLINE;
        while let Some(message) = self.listener.receive(WATCHDOG_TIMEOUT) {
            assert!(
                Instant::now() < deadline,
                "its loop is stuck, and yet: {message}"
            );
        }
    }

    fn unblock_log(&self) {
        self.reading.store(true, Ordering::SeqCst);
    }

    fn assert_stops_on_sigterm(mut self) {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap()).unwrap();
        kill_process(pid, Signal::TERM).unwrap();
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
    for (file, lines) in [
        (
            "berth-agent.service",
            &[
                "Type=notify",
                "WatchdogSec=30s",
                "KillMode=process",
                "Delegate=yes",
                "OOMPolicy=continue",
            ][..],
        ),
        (
            "berth-scheduler.service",
            &[
                "Type=notify",
                "WatchdogSec=30s",
                "KillMode=process",
                "User=berth",
            ][..],
        ),
    ] {
        let text = std::fs::read_to_string(unit_path(file)).unwrap();
        for line in lines.iter().chain(&[
            "Restart",
            "StateDirectory",
            "RuntimeDirectory",
            "LogsDirectory",
        ]) {
            let is_present = text
                .lines()
                .any(|l| l == *line || l.starts_with(&format!("{line}=")));
            assert!(is_present, "{file} without {line}");
        }
    }
}
