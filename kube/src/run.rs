//! The loop of the bridge that holds the lease.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use berth_client::{Client, Error};
use berth_pods::{Bridge, Kind, Outcome, Settings, Write};
use berth_types::ErrorKind;
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::metrics::Metrics;
use crate::watches::{Seen, watch};
use crate::writes::Writer;

/// Between two questions to the leader: while something happens, and otherwise.
const EVERY: (Duration, Duration) = (Duration::from_millis(25), Duration::from_millis(200));
/// Submissions that may share a flush of the log.
const SUBMISSIONS: usize = 64;

/// Returns only if a task of its own has died.
pub(crate) async fn run(
    kube: &kube::Client,
    berth: &Client,
    settings: Settings,
    lease_ends: &Cell<std::time::Instant>,
    metrics: &Metrics,
) -> anyhow::Error {
    let (sender, mut news) = mpsc::channel(1_024);
    let mut watches = JoinSet::from_iter(Kind::ALL.map(|kind| {
        watch(
            kube.clone(),
            kind,
            sender.clone(),
            metrics.watch_errors(kind),
        )
    }));
    let mut shell = Shell::new(kube, settings);
    let mut unlisted = BTreeSet::from(Kind::ALL);
    let (mut due, mut trouble) = (Instant::now(), Some(String::new()));
    loop {
        tokio::select! {
            Some((kind, seen)) = news.recv() => {
                if matches!(seen, Seen::ListEnds) {
                    unlisted.remove(&kind);
                }
                shell.take(kind, seen);
                if trouble.is_none() {
                    due = due.min(Instant::now() + EVERY.0);
                }
                continue;
            }
            Some(done) = shell.writes.join_next() => {
                let (write, outcome) = match done {
                    Ok(done) => done,
                    Err(error) => return error.into(),
                };
                metrics.on_write(write.verb, &outcome);
                shell.bridge.on_outcome(write, outcome);
                continue;
            }
            _ = watches.join_next() => return anyhow::anyhow!("a watch has ended"),
            () = sleep_until(due), if unlisted.is_empty() => {}
        }
        if lease_ends.get() <= std::time::Instant::now() {
            due = Instant::now() + EVERY.1;
            continue;
        }
        let (pause, now) = match shell.turn(berth).await {
            Ok(is_busy) => {
                metrics.rounds.inc();
                metrics.set_counts(Some(&shell.bridge.counts()));
                (if is_busy { EVERY.0 } else { EVERY.1 }, None)
            }
            Err(error) => {
                metrics.master_errors.inc();
                shell.bridge.look_again();
                (crate::PAUSE, Some(crate::with_hint(error).to_string()))
            }
        };
        match &now {
            _ if now == trouble => {}
            Some(why) => tracing::warn!("pods wait for the masters: {why}"),
            None => tracing::info!("schedules pods"),
        }
        (due, trouble) = (Instant::now() + pause, now);
    }
}

struct Shell {
    bridge: Bridge,
    writer: Arc<Writer>,
    writes: JoinSet<(Write, Outcome)>,
    now_ms: u64,
}

impl Shell {
    fn new(kube: &kube::Client, settings: Settings) -> Self {
        Self {
            bridge: Bridge::new(settings),
            writer: Writer::new(kube.clone()),
            writes: JoinSet::new(),
            now_ms: 0,
        }
    }

    fn take(&mut self, kind: Kind, seen: Seen) {
        match seen {
            Seen::ListBegins => self.bridge.begin_list(kind),
            Seen::ListEnds => self.bridge.end_list(kind),
            Seen::Object(object, exists) => self.bridge.on_object(kind, &object, exists),
        }
    }

    /// True if the masters were told something.
    async fn turn(&mut self, berth: &Client) -> Result<bool, Error> {
        let work = berth.list_pods(self.bridge.query()).await?;
        // Timers go on, slowly, after the clock was set back.
        let date = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        self.now_ms = (date.as_millis() as u64).max(self.now_ms + EVERY.0.as_millis() as u64);
        let decision = self.bridge.decide(self.now_ms, work);
        for report in &decision.reports {
            if let Err(error) = berth.report_pods(report).await {
                (decision.writes.into_iter())
                    .for_each(|write| self.bridge.on_outcome(write, Outcome::Lost));
                return Err(error);
            }
        }
        for write in decision.writes {
            self.writes.spawn(Arc::clone(&self.writer).write(write));
        }
        let calls = stream::iter(&decision.submissions)
            .map(|spec| async move { (spec, berth.submit_pods(spec).await) });
        let mut answers = calls.buffered(SUBMISSIONS);
        while let Some((spec, answer)) = answers.next().await {
            match answer {
                Ok(job) => tracing::debug!(%job, spec.name, spec.queue, "submitted"),
                Err(Error::Api(error)) if error.kind != ErrorKind::Unavailable => {
                    self.bridge.on_refused(spec, &error)
                }
                Err(error) => return Err(error),
            }
        }
        Ok(!decision.reports.is_empty() || !decision.submissions.is_empty())
    }
}
