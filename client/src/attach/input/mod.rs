//! Standard input of a job, on its way to rank 0: over the masters, to the step that the job's origin names.
//!
//! Each attempt gets all of it. After a break it goes on where the step says that it stands.

mod source;

use std::time::{Duration, Instant};

use berth_proto::from_status;
use berth_proto::step::{CHUNK_BYTES, Incoming, WINDOW_BYTES};
use berth_proto::v1::attach_to::Target;
use berth_proto::v1::{self, AttachTo, FromStep, StepOf, from_step, to_step};
use berth_types::{AttemptPhase, Epoch, JobId};

use super::step::send;
use crate::{Client, Error};
pub use source::Source;

/// First and longest pause between two looks at a job that does not take input yet, or has it all.
const LOOK: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(2));
/// Trouble counts once it has lasted so long: a job takes its step along a little before it is known to be over.
const TROUBLE_AFTER: Duration = Duration::from_secs(3);

/// Why a job will never get all of its input. It reads no end either, so whoever sent it should cancel the job.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    /// The source has failed.
    #[error("standard input cannot be read: {0}")]
    Unreadable(std::io::Error),
    /// The node's agent does not know the step.
    #[error("the agent of node {0} is too old to take standard input from this `berth`")]
    OldAgent(String),
}

/// Why an attempt has not got all input yet.
enum Break {
    /// It may stand again soon, and nobody need hear of it.
    Passing,
    /// In words.
    Trouble(String),
    NoStep,
    Unreadable(std::io::Error),
}

/// Sends the input to the step of each attempt of the job, for as long as it is polled. `tell` hears of trouble that may pass.
pub async fn pass_on(
    client: &Client,
    (job, step): (JobId, &str),
    source: &Source,
    tell: impl Fn(&str),
) -> InputError {
    let (mut done, mut pause) = (Epoch(0), LOOK.0);
    let (mut trouble_since, mut is_told) = (None, false);
    loop {
        // Whoever follows the job hears if it cannot be looked at.
        let view = client.job(job).await.ok();
        let attempt = view.as_ref().and_then(|view| view.attempt.as_ref());
        if let Some(attempt) = attempt.filter(|attempt| attempt.epoch > done) {
            let sent = feed(client, to(job, attempt.epoch, step), source, &mut pause).await;
            let runs = matches!(attempt.phase, AttemptPhase::Running);
            let is_trouble = runs && matches!(sent, Err(Break::Trouble(_) | Break::NoStep));
            trouble_since = is_trouble.then(|| trouble_since.unwrap_or_else(Instant::now));
            let lasts = trouble_since.is_some_and(|since| since.elapsed() >= TROUBLE_AFTER);
            match sent {
                Ok(()) => (done, pause) = (attempt.epoch, LOOK.1),
                Err(Break::Unreadable(error)) => return InputError::Unreadable(error),
                // Such an agent gives the task an end after a while, which is right if there is nothing else.
                Err(Break::NoStep) if lasts && source.has_data() => {
                    let node = attempt.tasks.first().map(|task| task.placement.node);
                    let name = node.and_then(|node| view.as_ref()?.node_names.get(&node));
                    return InputError::OldAgent(name.cloned().unwrap_or_default());
                }
                Err(Break::Trouble(what)) if lasts && !is_told => {
                    is_told = true;
                    tell(&format!("standard input is not passed on yet: {what}"));
                }
                Err(_) => {}
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 5 / 4).min(LOOK.1);
    }
}

fn to(job: JobId, epoch: Epoch, step: &str) -> AttachTo {
    AttachTo {
        job: job.0,
        attempt: Some(epoch.0),
        rank: 0,
        target: Some(Target::Step(StepOf {
            id: step.to_owned(),
            ..StepOf::default()
        })),
    }
}

/// Sends until the step wants no more. Once it has answered, `pause` is short again.
async fn feed(
    client: &Client,
    to: AttachTo,
    source: &Source,
    pause: &mut Duration,
) -> Result<(), Break> {
    let (outbox, mut answers) = client.attach(&to).await.map_err(Break::from)?;
    send(&outbox, to_step::Kind::Resume(v1::Resume::default())).await;
    // `next` is where to go on: unknown until the step is ready, and nowhere behind the end.
    let (mut incoming, mut next, mut taken) = (Incoming::default(), None, 0);
    loop {
        // More would wait in connections that other calls share.
        let offset = next.filter(|next| next + CHUNK_BYTES as u64 <= taken + WINDOW_BYTES);
        tokio::select! {
            piece = source.piece(offset.unwrap_or(0)), if offset.is_some() => {
                let piece = piece.map_err(Break::Unreadable)?;
                next = (!piece.last).then_some(piece.offset + piece.data.len() as u64);
                send(&outbox, to_step::Kind::Typed(piece)).await;
            }
            answer = answers.message() => {
                let answer = answer.map_err(|status| Error::from(from_status(&status)))?;
                incoming.push(&answer.ok_or(Break::Passing)?.data);
            }
        }
        let unreadable = |error| Break::Trouble(format!("the node has sent {error}"));
        while let Some(message) = incoming.take::<FromStep>().map_err(unreadable)? {
            match message.kind {
                Some(from_step::Kind::Ready(ready)) => {
                    (next, taken, *pause) = (Some(ready.typed), ready.typed, LOOK.0);
                }
                Some(from_step::Kind::Typed(bytes)) => taken = bytes,
                Some(from_step::Kind::Ended(_)) => return Ok(()),
                Some(from_step::Kind::Printed(_)) | None => {}
            }
        }
    }
}

impl From<Error> for Break {
    fn from(error: Error) -> Self {
        match &error {
            Error::Api(api) => match api.reason.as_str() {
                "NO_SUCH_TARGET" | "OLD_AGENT" => Self::NoStep,
                // Rank 0 has ended, and others run on.
                "NOT_RUNNING" => Self::Passing,
                _ => Self::Trouble(error.to_string()),
            },
            _ => Self::Trouble(error.to_string()),
        }
    }
}
