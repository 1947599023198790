//! The loop: whatever happened becomes facts for the core, and its effects are carried out.

use std::path::PathBuf;
use std::time::Duration;

use berth_agent_core::{Input, KeptPhase, KeptTask, is_standby};
use berth_agent_protocol::Directive;
use berth_host::service::{self, Watchdog};
use berth_proto::v1;
use berth_proto::v1::master_message::Kind;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};

use crate::clock::{boot_ms, wall_ms};
use crate::daemon::agent::Agent;
use crate::daemon::event::{Event, EventSender};
use crate::daemon::startup::{DaemonError, io};
use crate::exec_setup::trampoline;
use crate::gpu::inventory::Gpus;
use crate::keeper::client::{ClientError, KeeperClient};
use crate::keeper::confinement::Groups;
use crate::keeper::protocol::{Kept, Reply, Request};
use crate::link::dialler::Dialler;
use crate::metrics::Snapshot;

/// How often the core hears that time has passed.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// Events taken before their effects are sent off together.
const BATCH: usize = 512;
/// Pause before a keeper that could not be had is tried again.
const KEEPER_AGAIN: Duration = Duration::from_secs(1);
/// How long a node that never saw its GPUs waits for their driver before it registers without them.
const FIRST_LOOK: Duration = Duration::from_secs(10);
/// Told to systemd even if no master is reachable: tasks that are adopted need this agent.
const READY_AFTER: Duration = Duration::from_secs(5);

/// The node's clock for the core: the wall clock at start, then counted on steadily, also while the machine is suspended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// What the wall clock said at the machine's boot, had it never been set since the start.
    boot_wall_ms: u64,
}

impl Clock {
    pub(super) fn start() -> Self {
        Self {
            boot_wall_ms: wall_ms().saturating_sub(boot_ms()),
        }
    }

    /// Milliseconds since the Unix epoch; never goes back.
    pub(crate) fn now_ms(&self) -> u64 {
        self.boot_wall_ms.saturating_add(boot_ms())
    }

    /// How far the wall clock is ahead of this one, because somebody has set it.
    fn wall_ahead_ms(&self) -> i64 {
        let ahead = i128::from(wall_ms()) - i128::from(self.now_ms());
        i64::try_from(ahead).unwrap_or_default()
    }
}

pub(super) struct EventLoop {
    pub(super) agent: Agent,
    pub(super) keeper: Option<KeeperClient>,
    /// Not running yet.
    pub(super) dialler: Option<Dialler>,
    pub(super) program: PathBuf,
    pub(super) groups: Groups,
    pub(super) watchdog: Watchdog,
    pub(super) out: EventSender,
}

enum Wake {
    Happened(Box<Event>),
    Replies(Option<Vec<Reply>>),
    Tick,
    ReportDue,
    End,
}

impl EventLoop {
    pub(super) async fn run(
        mut self,
        mut events: mpsc::UnboundedReceiver<Event>,
    ) -> Result<(), DaemonError> {
        let mut terminate = signal(SignalKind::terminate()).map_err(io("listen for SIGTERM"))?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(io("listen for SIGINT"))?;
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let started = Instant::now();
        loop {
            let report_at = self.agent.report_at();
            let wake = tokio::select! {
                biased;
                _ = terminate.recv() => Wake::End,
                _ = interrupt.recv() => Wake::End,
                Some(event) = events.recv() => Wake::Happened(Box::new(event)),
                replies = next_replies(&mut self.keeper) => Wake::Replies(replies),
                _ = ticks.tick() => Wake::Tick,
                () = sleep_until(report_at.unwrap_or(started)), if report_at.is_some() => Wake::ReportDue,
            };
            match wake {
                Wake::Happened(event) => self.on_event(*event),
                Wake::Replies(replies) => self.on_replies(replies),
                Wake::Tick => self.on_tick(started),
                Wake::ReportDue => self.agent.send_report(),
                Wake::End => {
                    service::stopping();
                    tracing::info!("agent ends; tasks and keeper stay");
                    return Ok(());
                }
            }
            for _ in 0..BATCH {
                let Ok(event) = events.try_recv() else {
                    break;
                };
                self.on_event(event);
            }
            self.dial(started);
            self.agent.settle();
            self.send_to_keeper();
        }
    }

    /// Looks for a master, once it is known what the node offers: at once where GPUs are declared or known from before.
    fn dial(&mut self, started: Instant) {
        let known = self.agent.gpus.as_ref().is_none_or(Gpus::is_known);
        if (known || started.elapsed() >= FIRST_LOOK)
            && let Some(dialler) = self.dialler.take()
        {
            tokio::spawn(dialler.run(self.out.clone()));
        }
    }

    fn on_tick(&mut self, started: Instant) {
        self.agent.counts.ticked();
        self.watchdog.turned();
        self.agent.feed(Input::Tick);
        self.agent.retire_directories();
        self.agent.publish_leader();
        self.agent.look_at_standbys();
        self.agent.watch_machine();
        self.agent
            .sampler
            .tick(&self.agent.core, &self.agent.layout, &self.out);
        if started.elapsed() >= READY_AFTER {
            self.agent.tell_ready("looking for a master");
        }
        // Collects a keeper that has ended, if it was started here.
        if let Some(KeeperClient { child, .. }) = &mut self.keeper
            && child
                .as_mut()
                .is_some_and(|c| !matches!(c.try_wait(), Ok(None)))
        {
            *child = None;
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Fact(input) => self.agent.feed(input),
            Event::Keeper(keeper) => self.on_keeper(*keeper),
            Event::Connected {
                session,
                address,
                outbox,
                close,
            } => self.agent.on_connected(session, address, outbox, close),
            Event::Said { session, message } => self.on_said(session, *message),
            Event::Gone { session } => self.agent.on_gone(session),
            Event::Prepared { key, result } => self.agent.on_prepared(key, result),
            Event::StandbyPrepared { key, result } => self.agent.on_standby_prepared(key, result),
            Event::Batch(events) => events.into_iter().for_each(|event| self.on_event(event)),
            Event::StartStep(step) => self.agent.keeper_requests.push(Request::SpawnBeside(step)),
            Event::Stored => self.agent.tell_stored(),
            Event::Imported(done) => self.agent.on_imported(done),
            Event::Gpus(news) => self.agent.on_gpu_news(news),
            Event::LeftoverEnded { pid, start_ticks } => {
                if let Some(gpus) = &mut self.agent.gpus {
                    gpus.on_leftover_ended(pid, start_ticks);
                }
            }
            Event::Scrape(answer) => {
                // Who asked may have given up.
                let _ = answer.send(Snapshot::of(&self.agent));
            }
            Event::Hello {
                claim,
                outbox,
                answer,
            } => {
                let found = self.agent.on_hello(&claim, outbox);
                // The task may have hung up already.
                let _ = answer.send(found);
            }
        }
    }

    fn on_said(&mut self, session: u64, message: v1::MasterMessage) {
        match message.kind {
            Some(Kind::Directive(directive)) => match Directive::try_from(directive) {
                Ok(directive) => {
                    self.agent.on_led(session);
                    self.agent.on_directive(session, directive);
                }
                Err(error) => tracing::warn!(%error, "a directive cannot be understood"),
            },
            Some(Kind::ImportImage(order)) => self.agent.on_import(order),
            Some(Kind::ReadLog(request)) => self.agent.on_read_log(request),
            Some(Kind::LogCredit(credit)) => self.agent.on_log_credit(credit),
            Some(Kind::CloseLog(close)) => self.agent.on_close_log(close),
            Some(Kind::OpenPipe(request)) => self.agent.on_open_pipe(request),
            Some(Kind::PipeData(data)) => self.agent.pipes().on_data(data),
            Some(Kind::PipeCredit(credit)) => self.agent.pipes().on_credit(&credit),
            Some(Kind::ClosePipe(close)) => self.agent.pipes().close(close.pipe_id),
            // A redirect ends the stream before it comes here; anything else is of a newer master.
            Some(Kind::Redirect(_)) | None => {}
        }
    }

    fn on_replies(&mut self, replies: Option<Vec<Reply>>) {
        let Some(replies) = replies else {
            tracing::warn!("the keeper is gone");
            self.look_for_keeper(Duration::ZERO);
            return;
        };
        // The keeper stamps ends with the wall clock.
        let ahead_ms = self.agent.clock.wall_ahead_ms();
        self.agent.feed(Input::WallClock { ahead_ms });
        for reply in replies {
            match reply {
                Reply::Spawned { key, pid, .. } if is_standby(key) => {
                    self.agent.on_standby_spawned(key, pid)
                }
                Reply::Exited { key, exit } if is_standby(key) => {
                    self.agent.on_standby_exited(key, &exit.into())
                }
                Reply::Spawned { key, pid, at_ms } => {
                    self.agent.starts.remove(&key);
                    self.agent.feed(Input::Spawned { key, pid, at_ms });
                }
                Reply::Exited { key, exit } => self.agent.on_exited(key, exit.into()),
                Reply::Hello { .. }
                | Reply::State { .. }
                | Reply::Isolation { .. }
                | Reply::Stopped => {}
            }
        }
    }

    fn look_for_keeper(&mut self, after: Duration) {
        let child = self.keeper.take().and_then(|keeper| keeper.child);
        let (layout, program) = (self.agent.layout().clone(), self.program.clone());
        let groups = self.groups.clone();
        let out = self.out.clone();
        tokio::spawn(async move {
            sleep(after).await;
            if let Some(mut child) = child {
                // It has closed its connection, so it is ending.
                let _ = crate::blocking::spawn(move || child.wait()).await;
            }
            let keeper = KeeperClient::connect_or_start(&layout, &program, &groups).await;
            out.send(Event::Keeper(Box::new(keeper)));
        });
    }

    pub(super) fn on_keeper(&mut self, keeper: Result<KeeperClient, ClientError>) {
        match keeper {
            Ok(mut keeper) => {
                let tasks = std::mem::take(&mut keeper.tasks)
                    .into_iter()
                    .map(kept_task)
                    .collect();
                let incarnation = keeper.incarnation;
                let (isolation, group) = keeper.isolation.clone();
                let starts_steps = keeper.starts_steps();
                self.agent.on_isolation(isolation, group, starts_steps);
                self.keeper = Some(keeper);
                self.agent.on_keeper_state(incarnation, tasks);
            }
            Err(error) => {
                tracing::error!(error = %full(&error), "no keeper: no task can start or be reported");
                self.look_for_keeper(KEEPER_AGAIN);
            }
        }
    }

    fn send_to_keeper(&mut self) {
        let mut requests = self.agent.take_keeper_requests();
        if requests.is_empty() {
            return;
        }
        if !self
            .keeper
            .as_ref()
            .is_some_and(KeeperClient::knows_entries)
        {
            for request in &mut requests {
                if let Request::SpawnWithin { spawn, .. } | Request::SpawnBeside(spawn) = request {
                    **spawn = trampoline::through(
                        &self.program,
                        self.agent.layout(),
                        (**spawn).clone(),
                        false,
                    );
                }
            }
        }
        // Without a keeper they are lost; the core compares anew when there is one.
        if let Some(keeper) = &self.keeper
            && let Err(error) = keeper.send(&requests)
        {
            tracing::error!(%error, "a request is too large for the keeper");
        }
    }
}

async fn next_replies(keeper: &mut Option<KeeperClient>) -> Option<Vec<Reply>> {
    match keeper {
        Some(keeper) => keeper.replies.recv().await,
        None => std::future::pending().await,
    }
}

fn kept_task(kept: Kept) -> KeptTask {
    let phase = match (kept.exit, kept.running) {
        (Some(exit), _) => KeptPhase::Ended(exit.into()),
        (None, running) => {
            let (pid, since_ms) = running.unwrap_or_default();
            KeptPhase::Running { pid, since_ms }
        }
    };
    KeptTask {
        key: kept.key,
        // Records of tasks that never had a process carry none.
        memo: serde_json::from_slice(&kept.memo).unwrap_or_default(),
        phase,
    }
}

/// An error with its sources.
fn full(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}
