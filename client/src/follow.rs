//! Following one job until it is over.

use std::convert::Infallible;
use std::sync::Mutex;
use std::time::Duration;

use berth_proto::v1::Event;
use berth_types::{Attempt, AttemptEnd, AttemptPhase, Epoch, ErrorKind, JobId, JobView};
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use tonic::Streaming;

use crate::client::Client;
use crate::error::Error;
use crate::logs::{Notice, Sink, copy, never_started, of_attempt};
use crate::workers::{self, Labelled, MAX_FOLLOWED};

/// Without news for this long the job is looked at anyway: the stream may have lost its master.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often output that is not there yet is asked for again while nothing happens.
const LOGS_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The same right after submission, and for how many times.
const EARLY_RETRY_INTERVAL: Duration = Duration::from_millis(3);
const EARLY_TRIES: u32 = 10;
/// Every job's first attempt.
const FIRST: Epoch = Epoch(1);
/// How long output may stay away after its attempt has ended.
const MAX_LATE_TRIES: u32 = 100;

/// Whose output is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Whose {
    /// That of rank 0, as it is.
    First,
    /// That of every worker, with its rank before each line.
    All,
}

/// Waits until the job is over; a sink gets the output of each attempt meanwhile.
pub async fn to_the_end(
    client: &Client,
    id: JobId,
    mut sink: Option<&mut impl Sink>,
    whose: Whose,
) -> Result<JobView, Error> {
    let mut shown = Epoch(0);
    if let Some(sink) = sink.as_deref_mut()
        && whose == Whose::First
        && copy_at_once(client, id, sink).await?
    {
        shown = FIRST;
    }
    // Opened before the first look, so that nothing happens in between unseen.
    let mut changes = Changes::open(client, id).await?;
    loop {
        let job = client.job(id).await?;
        if let Some(sink) = sink.as_deref_mut()
            && let Some(epoch) = next_attempt(&job, shown)
        {
            if shown > Epoch(0) || epoch > Epoch(1) {
                sink.notice(Notice::NextAttempt(id, epoch));
            }
            // What a lost node has of it is not waited for.
            tokio::select! {
                copied = copy_workers(client, &job, epoch, sink, whose) => copied?,
                lost = is_lost(client, id, epoch) => lost.map(|()| sink.notice(Notice::NodeLost(id, epoch)))?,
            }
            shown = epoch;
            continue;
        }
        if job.state.is_final() {
            return Ok(job);
        }
        changes.wait(client, id).await?;
    }
}

/// What the owner of a job must act on, if there is anything: its GPUs are idle, or it was held without their asking.
pub fn warning(job: &JobView) -> Option<String> {
    let (id, text) = (job.id, &job.reason_text);
    let is_evicted = |attempt: &Attempt| {
        matches!(
            attempt.phase,
            AttemptPhase::Stopping(AttemptEnd::Evicted { .. })
        )
    };
    match job.reason.as_str() {
        "IdleGpus" => Some(format!("warning: job {id}: {text}")),
        "JobHeldAdmin" => Some(format!(
            "job {id} is held: {text}; `berth release {id}` starts it again, `berth cancel {id}` ends it"
        )),
        _ => job
            .attempt
            .as_ref()
            .filter(|attempt| is_evicted(attempt))
            .map(|_| format!("job {id}: {text}")),
    }
}

/// Tells each new [`warning`]. Never ends.
pub async fn warn(client: &Client, id: JobId, tell: impl Fn(&str)) -> Infallible {
    let mut told = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Ok(job) = client.job(id).await {
            let now = warning(&job);
            now.iter()
                .filter(|_| now != told)
                .for_each(|text| tell(text));
            told = now;
        }
    }
}

/// On an idle cluster a job starts within milliseconds: asking for its output right away, a few times, shows the first
/// line sooner than asking for news first. True if the output of the first attempt was shown.
async fn copy_at_once(client: &Client, id: JobId, sink: &mut impl Sink) -> Result<bool, Error> {
    for _ in 0..EARLY_TRIES {
        let copied = tokio::select! {
            copied = copy(client, of_attempt(id, FIRST, 0), sink) => copied,
            lost = is_lost(client, id, FIRST) => lost.map(|()| sink.notice(Notice::NodeLost(id, FIRST))),
        };
        match copied {
            Ok(()) => return Ok(true),
            Err(Error::Api(error)) if is_transient(error.kind) => {}
            Err(error) => return Err(error),
        }
        tokio::time::sleep(EARLY_RETRY_INTERVAL).await;
    }
    Ok(false)
}

/// The oldest attempt whose output was not shown yet.
fn next_attempt(job: &JobView, shown: Epoch) -> Option<Epoch> {
    let past = job.past.iter().map(|p| p.epoch);
    let current = job.attempt.iter().map(|a| a.epoch);
    past.chain(current).filter(|&e| e > shown).min()
}

/// Returns once the attempt has ended because its node was lost.
async fn is_lost(client: &Client, id: JobId, epoch: Epoch) -> Result<(), Error> {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let job = client.job(id).await?;
        let mut past = job.past.iter();
        if past.any(|p| p.epoch == epoch && matches!(p.end, AttemptEnd::NodeLost { .. })) {
            return Ok(());
        }
    }
}

async fn copy_workers(
    client: &Client,
    job: &JobView,
    epoch: Epoch,
    sink: &mut impl Sink,
    whose: Whose,
) -> Result<(), Error> {
    let workers = workers::with_output(job, epoch);
    if whose == Whose::First || workers == 1 {
        return copy_attempt(client, job.id, (epoch, 0), sink).await;
    }
    if workers > MAX_FOLLOWED {
        sink.notice(Notice::TooMany(job.id, workers));
    }
    let sink = &Mutex::new(sink);
    let copy = |rank| async move {
        copy_attempt(
            client,
            job.id,
            (epoch, rank),
            &mut Labelled::new(sink, rank),
        )
        .await
    };
    try_join_all((0..workers.min(MAX_FOLLOWED)).map(copy))
        .await
        .map(drop)
}

/// Copies the output of one rank of an attempt to its end, waiting for its start if need be.
async fn copy_attempt(
    client: &Client,
    id: JobId,
    (epoch, rank): (Epoch, u32),
    sink: &mut impl Sink,
) -> Result<(), Error> {
    let mut late = 0;
    loop {
        match copy(client, of_attempt(id, epoch, rank), sink).await {
            Ok(()) => return Ok(()),
            Err(Error::Api(error)) if is_transient(error.kind) => {
                let job = client.job(id).await?;
                if let Some(why) = never_started(&job, epoch) {
                    // The end of the job tells why, too.
                    if !job.state.is_final() {
                        sink.notice(Notice::NeverStarted(why));
                    }
                    return Ok(());
                }
                let current = job.attempt.as_ref().is_some_and(|a| a.epoch == epoch);
                if job.state.is_final() || !current {
                    late += 1;
                }
                if late > MAX_LATE_TRIES {
                    sink.notice(Notice::NoOutput(id, epoch, *error));
                    return Ok(());
                }
                tokio::time::sleep(LOGS_RETRY_INTERVAL).await;
            }
            Err(error) => return Err(error),
        }
    }
}

/// True if output that cannot be read now may be there later.
fn is_transient(kind: ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::NotFound | ErrorKind::FailedPrecondition | ErrorKind::Unavailable
    )
}

/// Tells when it is worth looking at the job again.
struct Changes {
    stream: Option<Streaming<Event>>,
}

impl Changes {
    async fn open(client: &Client, id: JobId) -> Result<Self, Error> {
        Ok(Self {
            stream: Some(client.watch(0, Some(id)).await?),
        })
    }

    /// Returns when something happened to the job, or when a look is due.
    async fn wait(&mut self, client: &Client, id: JobId) -> Result<(), Error> {
        let Some(stream) = &mut self.stream else {
            // Open first, look then: the caller looks right after.
            self.stream = Some(client.watch(0, Some(id)).await?);
            return Ok(());
        };
        match tokio::time::timeout(POLL_INTERVAL, stream.message()).await {
            Ok(Ok(Some(_))) => {
                // One look for everything that has come by now.
                while let Some(Ok(Some(_))) = stream.message().now_or_never() {}
            }
            Ok(Ok(None) | Err(_)) => {
                self.stream = None;
                tokio::time::sleep(LOGS_RETRY_INTERVAL).await;
            }
            Err(_) => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use berth_types::PastAttempt;

    use super::*;

    #[test]
    fn no_attempt_s_output_is_left_out() {
        let past = |epoch| PastAttempt {
            epoch: Epoch(epoch),
            started_ms: 0,
            ended_ms: 0,
            end: AttemptEnd::TimedOut,
            nodes: Vec::new(),
            resumed_step: None,
            usage: None,
            beside: None,
            gpus: Vec::new(),
            workers: 0,
        };
        let job = JobView {
            past: vec![past(1), past(2)],
            ..crate::lookup::tests::job(1, "a")
        };
        let mut shown = Epoch(0);
        let mut order = Vec::new();
        while let Some(next) = next_attempt(&job, shown) {
            order.push(next.0);
            shown = next;
        }
        assert_eq!(order, [1, 2]);
    }
}
