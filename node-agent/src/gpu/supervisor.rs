//! The agent's side: keeps a probe running, and says what it says.
//!
//! ```text
//! start --> follow --any call longer than the deadline--> kill --> start      (the other GPUs go on being read)
//!             |                                            ^
//!             `--no line within the deadline, end of file--'--> pause --> start
//! ```
//! A GPU that is to be reset is let go of: no process may have it open meanwhile, so the probe is replaced by one that does
//! not touch it. Every half a minute another child looks at that GPU for a moment, until it can be used again.
//!
//! A probe is also replaced as soon as the driver's [`Location`] changes, so that the GPU Operator can unload its driver.
//!
//! The pause doubles with each restart and shrinks back once a probe has lived. Nothing here is waited for by anything
//! else of the agent, and a killed child that does not go away (a call inside the kernel) is left behind: a few of them
//! at most, then none is started until one is gone.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use berth_agent_core::telemetry::{GpuIdentity, GpuPath, GpuReading, GpuXid};
use berth_types::GpuCondition;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at, sleep, timeout, timeout_at};

use crate::gpu::location::Location;
use crate::gpu::protocol::{Beat, Driver, LOOK_NOW, Line, MAX_LINE_BYTES, Waiting};

/// Pause before the first restart.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// Longest pause.
const LONGEST_PAUSE: Duration = Duration::from_secs(300);
/// How long a killed child may take to go away before it is left behind.
const REAP: Duration = Duration::from_secs(1);
/// Children that were killed and are still there.
const MAX_LEFT_BEHIND: usize = 3;
/// Longest time for a word to the child; its pipe holds thousands of them.
const SAY: Duration = Duration::from_millis(100);
/// A GPU that was let go of is looked at after so many intervals. While that lasts, some milliseconds, it cannot be reset.
const INTERVALS_LET_GO: u32 = 30;
/// Time between two looks at where the driver is.
const LOCATE: Duration = Duration::from_millis(500);
/// Lines that wait to be taken.
const LINES: usize = 256;

/// How to run probes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// This program.
    pub program: PathBuf,
    /// The library; the driver's own if absent.
    pub library: Option<PathBuf>,
    /// Where the host's file system is mounted.
    pub host_root: PathBuf,
    /// Where sysfs is mounted.
    pub sysfs: PathBuf,
    /// Where tasks have their directories.
    pub tasks_dir: PathBuf,
    /// Time between two readings.
    pub interval: Duration,
    /// A call, or a silence, longer than this is a hang.
    pub deadline: Duration,
}

/// What is heard of the GPUs.
#[derive(Clone, Debug, PartialEq)]
pub enum News {
    /// A probe was started, and how many were before it.
    Started {
        /// Its process id.
        pid: u32,
        /// Probes before it.
        restarts: u64,
        /// GPUs that it has let go of, so that they can be reset.
        without: Vec<u16>,
    },
    /// The driver answers.
    Driver(Driver),
    /// A GPU was found.
    Gpu(GpuIdentity),
    /// How the GPUs reach each other.
    Paths(Vec<GpuPath>),
    /// A look at one GPU.
    Reading {
        /// It began after this request.
        look: u64,
        /// What was seen.
        reading: Box<GpuReading>,
    },
    /// The driver announced an error.
    Xid(GpuXid),
    /// These calls do not return.
    Hanging(Vec<Waiting>),
    /// The GPU Operator has no driver ready, and no probe runs.
    AwaitsDriver,
    /// Nothing is heard of any GPU until the next reading.
    Silent {
        /// Why.
        why: String,
    },
}

/// The way to a probe that is watched.
#[derive(Clone, Debug)]
pub struct Looks(watch::Sender<u64>);

impl Looks {
    /// Asks for readings now. Those that began after it carry the number, which must only grow.
    pub fn ask(&self, number: u64) {
        self.0.send_if_modified(|newest| {
            let grows = number > *newest;
            *newest = number.max(*newest);
            grows
        });
    }
}

impl Settings {
    pub(super) fn location(&self) -> Location {
        (self.library.clone()).map_or_else(|| Location::find(&self.host_root), Location::At)
    }

    /// Returns once the driver is no longer at `location`.
    async fn driver_leaves(&self, location: &Location) {
        while self.location() == *location {
            sleep(LOCATE).await;
        }
    }

    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command
            .arg("nvml-probe")
            .arg("--interval")
            .arg(format!("{}us", self.interval.as_micros()))
            .arg("--tasks-dir")
            .arg(&self.tasks_dir)
            .arg("--sysfs")
            .arg(&self.sysfs);
        if let Some(library) = self.location().library() {
            command.arg("--library").arg(library);
        }
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true);
        command
    }

    /// Looks at a GPU that was let go of.
    async fn look_at_reset(self, gpu: u16) -> Look {
        let mut command = self.command();
        let mut look = Look {
            gpu,
            over: false,
            child: None,
        };
        let Ok(mut child) = command.arg("--only").arg(gpu.to_string()).spawn() else {
            return look;
        };
        if let Some(stdout) = child.stdout.take() {
            let (lines, mut said) = mpsc::channel(LINES);
            tokio::spawn(read(stdout, lines));
            let condition = async {
                loop {
                    match said.recv().await? {
                        Ok(Line::Reading { reading, .. }) => return Some(reading.condition),
                        Ok(_) => {}
                        Err(_) => return None,
                    }
                }
            };
            let condition = timeout(self.deadline, condition).await.ok().flatten();
            look.over = condition.is_some_and(|now| now != GpuCondition::ResetRequired);
        }
        look.child = retired(child).await;
        look
    }
}

/// What came of a look at a GPU that was let go of.
struct Look {
    gpu: u16,
    /// It need not be reset any more.
    over: bool,
    /// Killed, and still there.
    child: Option<Child>,
}

/// Kills a child and waits a little for it; returns it if it does not go away.
pub(super) async fn retired(mut child: Child) -> Option<Child> {
    // It may have ended by itself.
    let _ = child.start_kill();
    if timeout(REAP, child.wait()).await.is_ok() {
        return None;
    }
    tracing::warn!(
        pid = child.id(),
        "a killed probe does not go away: it hangs in the kernel"
    );
    Some(child)
}

/// The GPU that a look has shown to be due for a reset, if no process uses it any more.
fn gpu_to_let_go(line: &Line) -> Option<u16> {
    let Line::Reading { reading, .. } = line else {
        return None;
    };
    let used = reading.processes.as_ref().is_some_and(|p| !p.is_empty());
    let due = reading.condition == GpuCondition::ResetRequired && !used;
    due.then_some(reading.index)
}

/// Keeps a probe running until `news` is dropped with the task, or the returned way is dropped.
pub fn start(settings: Settings, news: impl Fn(News) + Send + 'static) -> Looks {
    let (sender, looks) = watch::channel(0);
    let watcher = Watcher {
        settings,
        news,
        looks,
        left_behind: Vec::new(),
        let_go: BTreeSet::new(),
    };
    tokio::spawn(watcher.run());
    Looks(sender)
}

struct Watcher<N> {
    settings: Settings,
    news: N,
    looks: watch::Receiver<u64>,
    left_behind: Vec<Child>,
    /// GPUs that are to be reset.
    let_go: BTreeSet<u16>,
}

/// Why a probe was given up.
enum End {
    /// Nobody wants readings any more.
    NotWanted,
    /// It holds other GPUs or another driver than it should.
    LetsGo,
    /// Some calls hang; others do not.
    Hanging,
    /// None answers.
    Silent(String),
}

impl<N: Fn(News) + Send + 'static> Watcher<N> {
    async fn run(mut self) {
        let mut pause = FIRST_PAUSE;
        let settings = self.settings.clone();
        for restarts in 0.. {
            let (began, location) = (Instant::now(), settings.location());
            let end = match self.spawn() {
                Ok(mut child) => {
                    let pid = child.id().unwrap_or_default();
                    let without = self.let_go.iter().copied().collect();
                    (self.news)(News::Started {
                        pid,
                        restarts,
                        without,
                    });
                    let end = tokio::select! {
                        end = self.follow(&mut child, began + pause) => end,
                        () = settings.driver_leaves(&location) => End::LetsGo,
                    };
                    self.left_behind.extend(retired(child).await);
                    end
                }
                Err(error) => End::Silent(format!("no probe could be started: {error}")),
            };
            if began.elapsed() > LONGEST_PAUSE {
                pause = FIRST_PAUSE;
            }
            match end {
                End::NotWanted => return,
                End::LetsGo => {
                    self.bury().await;
                    continue;
                }
                End::Hanging => {}
                End::Silent(why) => {
                    if [&location, &settings.location()].contains(&&Location::Awaited) {
                        tracing::info!("waits for the GPU Operator's driver");
                        (self.news)(News::AwaitsDriver);
                    } else {
                        tracing::warn!(why, "no GPU answers");
                        (self.news)(News::Silent { why });
                    }
                    let moved = timeout(pause, settings.driver_leaves(&location));
                    if moved.await.is_ok() {
                        pause = FIRST_PAUSE;
                    }
                }
            }
            pause = (pause * 2).min(LONGEST_PAUSE);
            self.bury().await;
        }
    }

    fn spawn(&self) -> std::io::Result<Child> {
        let mut command = self.settings.command();
        for gpu in &self.let_go {
            command.arg("--without").arg(gpu.to_string());
        }
        command.spawn()
    }

    /// Takes what the child says until it is to be given up: at once if it is silent, for single calls not before
    /// `patience`.
    async fn follow(&mut self, child: &mut Child, patience: Instant) -> End {
        let (Some(mut stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            return End::Silent("a probe without pipes".into());
        };
        let (lines, mut said) = mpsc::channel(LINES);
        tokio::spawn(read(stdout, lines));
        self.looks.mark_changed();
        let mut why_failed = None;
        let mut let_go = self.let_go.clone();
        let between = self.settings.interval * INTERVALS_LET_GO;
        let mut look_at = interval_at(Instant::now() + between, between);
        let mut looks = JoinSet::new();
        // Moved on by lines only, whatever else happens meanwhile.
        let mut silent_at = Instant::now() + self.settings.deadline;
        loop {
            tokio::select! {
                _ = look_at.tick(), if looks.is_empty() && self.left_behind.len() < MAX_LEFT_BEHIND => {
                    for gpu in &self.let_go {
                        looks.spawn(self.settings.clone().look_at_reset(*gpu));
                    }
                }
                Some(Ok(look)) = looks.join_next() => {
                    self.left_behind.extend(look.child);
                    if look.over {
                        let_go.remove(&look.gpu);
                    }
                }
                line = timeout_at(silent_at, said.recv()) => match line {
                    Ok(Some(Ok(Line::Failed { why }))) => why_failed = Some(why),
                    Ok(Some(Ok(line))) => {
                        silent_at = Instant::now() + self.settings.deadline;
                        let is_beat = matches!(line, Line::Beat(_));
                        let_go.extend(gpu_to_let_go(&line));
                        if self.tell(line) && Instant::now() >= patience {
                            return End::Hanging;
                        }
                        // Several at once are let go of together.
                        if is_beat && let_go != self.let_go {
                            tracing::info!(gpus = ?let_go, "these GPUs are to be reset, and no process of this agent has them open");
                            self.let_go = let_go;
                            return End::LetsGo;
                        }
                    }
                    Ok(Some(Err(error))) => return End::Silent(format!("unexpected output from the probe: {error}")),
                    Ok(None) => {
                        let why = why_failed.unwrap_or_else(|| "the probe ended".into());
                        return End::Silent(why);
                    }
                    Err(_) => {
                        let deadline = self.settings.deadline;
                        return End::Silent(format!("the probe was silent for {deadline:?}"));
                    }
                },
                changed = self.looks.changed() => {
                    if changed.is_err() {
                        return End::NotWanted;
                    }
                    let number = *self.looks.borrow_and_update();
                    // If it does not take it, it is silent or gone, and that is found above.
                    let _ = timeout(SAY, ask(&mut stdin, number)).await;
                }
            }
        }
    }

    /// Passes a line on. True if a call does not return.
    fn tell(&self, line: Line) -> bool {
        let news = match line {
            Line::Driver(driver) => News::Driver(driver),
            Line::Gpu(identity) => News::Gpu(identity),
            Line::Paths { paths } => News::Paths(paths),
            Line::Reading { look, reading } => News::Reading { look, reading },
            Line::Xid(xid) => News::Xid(xid),
            Line::Beat(Beat { mut waiting, .. }) => {
                let deadline = self.settings.deadline.as_millis();
                waiting.retain(|call| u128::from(call.for_ms) >= deadline);
                if waiting.is_empty() {
                    return false;
                }
                (self.news)(News::Hanging(waiting));
                return true;
            }
            Line::Failed { .. } => return false,
        };
        (self.news)(news);
        false
    }

    /// Waits until few enough killed children are left.
    async fn bury(&mut self) {
        loop {
            self.left_behind
                .retain_mut(|child| matches!(child.try_wait(), Ok(None)));
            if self.left_behind.len() < MAX_LEFT_BEHIND {
                return;
            }
            sleep(REAP).await;
        }
    }
}

async fn ask(stdin: &mut ChildStdin, number: u64) -> std::io::Result<()> {
    let word = format!("{LOOK_NOW} {number}\n");
    stdin.write_all(word.as_bytes()).await?;
    stdin.flush().await
}

/// Reads lines until the end, or until one cannot be understood.
pub(super) async fn read(stdout: ChildStdout, lines: mpsc::Sender<Result<Line, String>>) {
    let mut stdout = BufReader::new(stdout);
    let mut text = String::new();
    loop {
        text.clear();
        let most = u64::try_from(MAX_LINE_BYTES).unwrap_or(u64::MAX);
        let line = match (&mut stdout).take(most).read_line(&mut text).await {
            Ok(0) => return,
            Ok(_) => Line::decode(&text).map_err(|e| e.to_string()),
            Err(error) => Err(error.to_string()),
        };
        let understood = line.is_ok();
        if lines.send(line).await.is_err() || !understood {
            return;
        }
    }
}
