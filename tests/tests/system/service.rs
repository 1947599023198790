//! Daemons as services: what the service manager is told, and by whom.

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
use berth_tests::{Cluster, Plan};
use rustix::process::{Pid, Signal, kill_process};

/// What the manager allows between two signs of life.
const WATCHDOG: Duration = Duration::from_secs(8);

/// The service manager's side: a socket that daemons write to.
struct Manager {
    socket: UnixDatagram,
    path: PathBuf,
}

impl Manager {
    fn new(dir: &Path) -> Self {
        let path = dir.join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        Self { socket, path }
    }

    /// The next words, if they come in time.
    fn hear(&self, within: Duration) -> Option<String> {
        self.socket.set_read_timeout(Some(within)).unwrap();
        let mut words = [0; 4_096];
        let length = self.socket.recv(&mut words).ok()?;
        Some(String::from_utf8_lossy(&words[..length]).into_owned())
    }

    /// Waits for a word, whatever else comes before.
    fn hears(&self, word: &str) {
        let end = Instant::now() + DEADLINE;
        while Instant::now() < end {
            let heard = self.hear(Duration::from_secs(1)).unwrap_or_default();
            if heard.lines().any(|line| line == word) {
                return;
            }
        }
        panic!("in vain: {word}");
    }
}

/// A daemon whose log goes into a pipe. While nobody reads that, whatever part of the daemon writes a line stands still.
struct Service {
    child: Child,
    manager: Manager,
    log: std::io::PipeWriter,
    reading: Arc<AtomicBool>,
}

impl Service {
    fn start(program: &Path, config: &Path) -> Self {
        let dir = config.parent().unwrap();
        let manager = Manager::new(dir);
        let (mut reader, log) = std::io::pipe().unwrap();
        let child = Command::new(program)
            .arg("--config")
            .arg(config)
            .env("NOTIFY_SOCKET", &manager.path)
            // Only the loops have something to say, so that no other thread stands still with them.
            .env(
                "BERTH_LOG",
                "off,berth_scheduler::event_loop=info,berth_agent::daemon=info",
            )
            .env("WATCHDOG_USEC", WATCHDOG.as_micros().to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.try_clone().unwrap())
            .process_group(0)
            .spawn()
            .unwrap();
        rustix::io::ioctl_fionbio(&reader, true).unwrap();
        let reading = Arc::new(AtomicBool::new(true));
        let goes_on = Arc::clone(&reading);
        let mut copy = File::create(dir.join("log")).unwrap();
        std::thread::spawn(move || {
            let mut chunk = [0; 64 << 10];
            loop {
                let read = goes_on
                    .load(Ordering::SeqCst)
                    .then(|| reader.read(&mut chunk));
                match read {
                    Some(Ok(0)) => return,
                    Some(Ok(n)) => copy.write_all(&chunk[..n]).unwrap(),
                    Some(Err(_)) | None => std::thread::sleep(Duration::from_millis(5)),
                }
            }
        });
        Self {
            child,
            manager,
            log,
            reading,
        }
    }

    /// The manager would not restart it.
    fn is_fed(&self) {
        self.manager.hears("WATCHDOG=1");
        for _ in 0..4 {
            assert_eq!(self.manager.hear(WATCHDOG).unwrap().trim(), "WATCHDOG=1");
        }
    }

    /// Lets nobody read the log any more, and fills it.
    fn block_log(&self) {
        self.reading.store(false, Ordering::SeqCst);
        let mut log = self.log.try_clone().unwrap();
        // Ends when somebody reads again.
        std::thread::spawn(move || {
            let _ = log.write_all(&vec![b'\n'; 1 << 20]);
        });
        // Only the first page of a full pipe can have room left.
        let full = rustix::pipe::fcntl_getpipe_size(&self.log).unwrap() as u64 - 4_096;
        let is_full = || (rustix::io::ioctl_fionread(&self.log).unwrap() > full).then_some(());
        wait::blocking("the pipe is full", is_full).unwrap();
    }

    /// The manager would have restarted it.
    fn starves(&self) {
        let end = Instant::now() + DEADLINE;
        while let Some(heard) = self.manager.hear(WATCHDOG) {
            assert!(Instant::now() < end, "its loop is stuck, and yet: {heard}");
        }
    }

    fn release_log(&self) {
        self.reading.store(true, Ordering::SeqCst);
    }

    fn stops_when_asked(mut self) {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap()).unwrap();
        kill_process(pid, Signal::TERM).unwrap();
        self.manager.hears("STOPPING=1");
        assert!(self.child.wait().unwrap().success());
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

async fn files_of(masters: u64) -> Cluster {
    let plan = Plan {
        masters,
        agents: 1,
        ..Plan::default()
    };
    Cluster::lay_out(plan).await.unwrap()
}

fn master(cluster: &Cluster, id: u64) -> Service {
    Service::start(&cluster.programs().scheduler, &cluster.masters[&id].config)
}

#[tokio::test]
async fn a_master_feeds_the_watchdog_from_the_thread_that_owns_the_replica() {
    let cluster = files_of(3).await;
    let first = master(&cluster, 1);
    first.manager.hears("READY=1");
    first.is_fed();
    // It has nobody to elect a leader with. When it has, its loop has something to say, and stands still.
    first.block_log();
    let second = master(&cluster, 2);
    first.starves();
    first.release_log();
    first.is_fed();
    first.stops_when_asked();
    second.stops_when_asked();
}

#[tokio::test]
async fn an_agent_feeds_the_watchdog_from_its_loop() {
    let cluster = files_of(1).await;
    let agent = Service::start(&cluster.programs().agent, &cluster.agents[0].config);
    // Also without a master, since tasks may be there to look after.
    agent.manager.hears("READY=1");
    agent.is_fed();
    agent.block_log();
    let master = master(&cluster, 1);
    agent.starves();
    agent.release_log();
    agent.is_fed();
    agent.stops_when_asked();
    master.stops_when_asked();
}

pub(crate) fn unit(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../deploy/systemd")
        .join(name)
}

#[test]
fn the_units_say_what_the_daemons_rely_on() {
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
        let text = std::fs::read_to_string(unit(file)).unwrap();
        for line in lines.iter().chain(&[
            "Restart",
            "StateDirectory",
            "RuntimeDirectory",
            "LogsDirectory",
        ]) {
            let there = text
                .lines()
                .any(|l| l == *line || l.starts_with(&format!("{line}=")));
            assert!(there, "{file} without {line}");
        }
    }
}
