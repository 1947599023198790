//! The stream of bytes between a caller and a running task.

use std::time::Duration;

use berth_proto::v1::attach_request::Kind;
use berth_proto::v1::{self, AttachTo};
use berth_types::{Attempt, AttemptPhase, JobView, TaskPhase};
use futures_util::future::BoxFuture;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::client::{Client, jobs};
use crate::error::Error;

/// Messages to a program that may wait here.
const ATTACH_AHEAD: usize = 16;
/// First and longest pause before a job whose tasks start is looked at again.
const START_PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Takes what goes to the task. Dropping it ends that direction.
pub type Outbox = tokio::sync::mpsc::Sender<v1::AttachRequest>;

impl Client {
    /// A connection to a step or a port of a running task: what goes there, and what comes from it.
    pub fn attach<'a>(
        &'a self,
        to: &'a v1::AttachTo,
    ) -> BoxFuture<'a, Result<(Outbox, Streaming<v1::AttachResponse>), Error>> {
        Box::pin(async move {
            let mut outbox = None;
            let call = self.call(|c| {
                let (sender, requests) = tokio::sync::mpsc::channel(ATTACH_AHEAD);
                let kind = Some(Kind::To(to.clone()));
                // There is room for the first.
                let _ = sender.try_send(v1::AttachRequest { kind });
                outbox = Some(sender);
                async move { jobs(c).attach(ReceiverStream::new(requests)).await }
            });
            let answers = call.await?;
            let outbox = outbox.expect("a call was made");
            Ok((outbox, answers))
        })
    }
}

/// The job once its task of that rank, or each of them, has started or never will.
///
/// Tasks of an attempt start at different times: one node still pulls an image while the script on another wants to reach it.
pub async fn once_started(
    client: &Client,
    mut job: JobView,
    rank: Option<u32>,
) -> Result<JobView, Error> {
    let is_starting = |attempt: &Attempt| {
        let mut tasks = (0u32..).zip(&attempt.tasks);
        attempt.phase == AttemptPhase::Starting
            && tasks.any(|(number, task)| {
                rank.is_none_or(|rank| rank == number) && task.phase == TaskPhase::Assigned
            })
    };
    let mut pause = START_PAUSE.0;
    while job.attempt.as_ref().is_some_and(is_starting) {
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(START_PAUSE.1);
        job = client.job(job.id).await?;
    }
    Ok(job)
}

/// The attempt that can be attached to.
pub fn running_attempt(job: &JobView) -> Result<&Attempt, Error> {
    job.attempt.as_ref().ok_or_else(|| {
        let hint = match job.state.is_final() {
            true => format!("`berth job {}` tells how it ended", job.id),
            false => format!("`berth why {}` tells what it waits for", job.id),
        };
        let what = format!("job {} does not run", job.id);
        Error::NotFound { what, hint }
    })
}

/// A task of an attempt, still without a step or a port.
pub fn task_of(job: &JobView, attempt: &Attempt, rank: u32) -> AttachTo {
    AttachTo {
        job: job.id.0,
        attempt: Some(attempt.epoch.0),
        rank,
        target: None,
    }
}
