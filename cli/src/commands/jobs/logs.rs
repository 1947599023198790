//! `berth logs`, and output of tasks at this terminal.

use berth_client::attach::once_started;
use std::io::Write;
use std::sync::Mutex;

use berth_client::logs::{Notice, Sink, copy, copy_last_lines, never_started};
use berth_client::lookup::find;
use berth_client::workers::{Labelled, MAX_FOLLOWED, with_output};
use berth_client::{Client, Error};
use berth_proto::v1::{LogStream, LogsRequest};
use berth_types::{Epoch, ErrorKind, JobView};
use futures_util::stream::{self, StreamExt};

use super::cause;
use crate::args::Logs;
use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome};

/// `berth logs ID`.
pub(crate) async fn show(context: &Context, args: &Logs) -> Outcome {
    let client = context.client()?;
    let named = find(&client, &args.id).await?;
    let (id, job) = (named.id, client.with_tasks(named).await?);
    if job.id != id && context.screen.for_people() {
        note(&format!("replica {} of service {id}:", job.id));
    }
    let stream = match (args.stdout, args.stderr) {
        (true, _) => LogStream::Stdout,
        (_, true) => LogStream::Stderr,
        _ => LogStream::Unspecified,
    };
    let request = LogsRequest {
        job: job.id.0,
        attempt: args.attempt,
        rank: args.rank,
        stream: stream.into(),
        follow: args.follow,
        tail_bytes: args.tail_bytes,
        offset: 0,
    };
    let sink = &mut Terminal {
        // Asked for by itself it is the answer, and answers go to standard output.
        merged: args.stderr,
    };
    let epoch = args.attempt.map(Epoch).or_else(|| newest_attempt(&job));
    let shown = match epoch.filter(|_| args.all) {
        Some(epoch) => of_all(&client, (&job, epoch), request, args.tail, *sink).await,
        None => of_one(&client, &job, request, args.tail, sink).await,
    };
    if shown.is_ok() && context.screen.for_people() {
        let job = if args.follow {
            client.job(job.id).await?
        } else {
            job.clone()
        };
        cause::tell(&client, &job, epoch, Some(args.rank).filter(|_| !args.all)).await;
    }
    match shown {
        Err(Error::Api(error)) if error.kind == ErrorKind::NotFound => {
            // It may have ended since it was found.
            let job = client.job(job.id).await?;
            let epoch = args.attempt.map(Epoch).or_else(|| newest_attempt(&job));
            Err(match epoch.and_then(|epoch| never_started(&job, epoch)) {
                Some(what) => Failure::Named {
                    what,
                    hint: format!("`berth job {}` shows all of its attempts", job.id),
                },
                None if error.reason == "LOG_UNREADABLE"
                    && job
                        .spec
                        .groups
                        .iter()
                        .any(|group| !group.after().is_empty()) =>
                {
                    Failure::Named {
                        what: error.to_string(),
                        hint: format!(
                            "a group with `after` has no output until it starts; see `berth why {0}` and `berth logs {0} --all`",
                            job.id
                        ),
                    }
                }
                None => Failure::Api(error),
            })
        }
        shown => Ok(shown.map(|()| 0)?),
    }
}

async fn of_one(
    client: &Client,
    job: &JobView,
    request: LogsRequest,
    tail: Option<u64>,
    sink: &mut (impl Sink + Clone),
) -> Result<(), Error> {
    // A role may wait for another one for many minutes.
    let is_newest = request
        .attempt
        .is_none_or(|epoch| Some(Epoch(epoch)) == newest_attempt(job));
    if request.follow && is_newest && job.spec.has_roles() {
        once_started(client, job.clone(), Some(request.rank)).await?;
    }
    match tail {
        Some(lines) => copy_last_lines(client, request, lines, sink).await,
        None => copy(client, request, sink).await,
    }
}

/// One worker after the other, or all at once while they are followed. One that cannot be read does not hide the others.
async fn of_all(
    client: &Client,
    (job, epoch): (&JobView, Epoch),
    request: LogsRequest,
    tail: Option<u64>,
    mut terminal: Terminal,
) -> Result<(), Error> {
    let mut workers = with_output(job, epoch);
    if request.follow && workers > MAX_FOLLOWED {
        terminal.notice(Notice::TooMany(job.id, workers));
        workers = MAX_FOLLOWED;
    }
    let (sink, attempt) = (&Mutex::new(terminal), Some(epoch.0));
    let copies = (0..workers).map(|rank| async move {
        let request = LogsRequest {
            rank,
            attempt,
            ..request
        };
        (
            rank,
            of_one(client, job, request, tail, &mut Labelled::new(sink, rank)).await,
        )
    });
    let at_once = if request.follow { workers as usize } else { 1 };
    let (mut copies, mut result) = (stream::iter(copies).buffer_unordered(at_once), Ok(()));
    while let Some((rank, copied)) = copies.next().await {
        match copied {
            Err(Error::Api(error)) => {
                note(&format!("worker {rank}: {error}"));
                result = Err(Error::Api(error));
            }
            other => other?,
        }
    }
    result
}

fn newest_attempt(job: &JobView) -> Option<Epoch> {
    let past = job.past.iter().map(|past| past.epoch);
    past.chain(job.attempt.iter().map(|a| a.epoch)).max()
}

/// This process's own standard output and standard error.
#[derive(Clone, Copy, Default)]
pub(crate) struct Terminal {
    /// Both go to standard output.
    merged: bool,
}

impl Sink for Terminal {
    fn write(&mut self, stderr: bool, data: &[u8]) -> std::io::Result<()> {
        if stderr && !self.merged {
            return std::io::stderr().lock().write_all(data);
        }
        let mut out = std::io::stdout().lock();
        out.write_all(data)?;
        out.flush()
    }

    fn notice(&mut self, notice: Notice) {
        note(&match notice {
            Notice::Paused(error) => format!("the output paused: {error}"),
            Notice::NextAttempt(id, epoch) => format!("attempt {epoch} of job {id}"),
            Notice::NodeLost(id, epoch) => format!(
                "the rest of what attempt {epoch} printed is on a lost node; once that is back: berth logs {id} --attempt {epoch}"
            ),
            Notice::NeverStarted(why) => why,
            Notice::TooMany(id, workers) => format!(
                "the first {MAX_FOLLOWED} of {workers} workers are followed; `berth logs {id} --all` shows what all have printed"
            ),
            Notice::NoOutput(id, epoch, error) => {
                format!("attempt {epoch} of job {id} has no output that could be shown: {error}")
            }
        });
    }
}
