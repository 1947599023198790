//! `berth logs`, and the sink that prints task output locally.

use berth_client::attach::wait_until_started;
use std::io::Write;
use std::sync::Mutex;

use berth_client::logs::{OutputNotice, OutputSink, copy, copy_last_lines, never_started};
use berth_client::lookup::find;
use berth_client::workers::{LabelledSink, MAX_FOLLOWED, count_with_output};
use berth_client::{Client, Error};
use berth_proto::v1::{LogStream, LogsRequest};
use berth_types::{Epoch, ErrorKind, JobView};
use futures_util::stream::{self, StreamExt};

use super::cause;
use crate::args::LogsArgs;
use crate::console::note;
use crate::context::CommandContext;
use crate::failure::{CliError, CliResult};

/// `berth logs ID`.
pub(crate) async fn show(context: &CommandContext, args: &LogsArgs) -> CliResult {
    let client = context.client()?;
    let requested = find(&client, &args.id).await?;
    let id = requested.id;
    let job = client.resolve_replica(requested).await?;
    if job.id != id && context.printer.is_human_readable() {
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
    let sink = &mut StdioSink {
        // With `--stderr`, that stream is the command's result, so it goes to standard output.
        merged: args.stderr,
    };
    let epoch = args.attempt.map(Epoch).or_else(|| newest_attempt(&job));
    let result = match epoch.filter(|_| args.all) {
        Some(epoch) => print_all_workers(&client, (&job, epoch), request, args.tail, *sink).await,
        None => print_worker(&client, &job, request, args.tail, sink).await,
    };
    if result.is_ok() && context.printer.is_human_readable() {
        let job = if args.follow {
            client.job(job.id).await?
        } else {
            job.clone()
        };
        cause::print_failure(&client, &job, epoch, Some(args.rank).filter(|_| !args.all)).await;
    }
    match result {
        Err(Error::Api(error)) if error.kind == ErrorKind::NotFound => {
            // The job may have ended since the lookup.
            let job = client.job(job.id).await?;
            let epoch = args.attempt.map(Epoch).or_else(|| newest_attempt(&job));
            Err(match epoch.and_then(|epoch| never_started(&job, epoch)) {
                Some(message) => CliError::NotFound {
                    message,
                    hint: format!("`berth job {}` shows all of its attempts", job.id),
                },
                None if error.reason == "LOG_UNREADABLE"
                    && job
                        .spec
                        .groups
                        .iter()
                        .any(|group| !group.after().is_empty()) =>
                {
                    CliError::NotFound {
                        message: error.to_string(),
                        hint: format!(
                            "a group with `after` has no output until it starts; see `berth why {0}` and `berth logs {0} --all`",
                            job.id
                        ),
                    }
                }
                None => CliError::Api(error),
            })
        }
        result => Ok(result.map(|()| 0)?),
    }
}

async fn print_worker(
    client: &Client,
    job: &JobView,
    request: LogsRequest,
    tail: Option<u64>,
    sink: &mut (impl OutputSink + Clone),
) -> Result<(), Error> {
    // A role may wait for another one for many minutes.
    let is_newest = request
        .attempt
        .is_none_or(|epoch| Some(Epoch(epoch)) == newest_attempt(job));
    if request.follow && is_newest && job.spec.has_roles() {
        wait_until_started(client, job.clone(), Some(request.rank)).await?;
    }
    match tail {
        Some(lines) => copy_last_lines(client, request, lines, sink).await,
        None => copy(client, request, sink).await,
    }
}

/// Prints the workers' logs in turn, or concurrently when following. An unreadable log does not hide the others.
async fn print_all_workers(
    client: &Client,
    (job, epoch): (&JobView, Epoch),
    request: LogsRequest,
    tail: Option<u64>,
    mut terminal: StdioSink,
) -> Result<(), Error> {
    let mut workers = count_with_output(job, epoch);
    if request.follow && workers > MAX_FOLLOWED {
        terminal.notice(OutputNotice::TooManyWorkers(job.id, workers));
        workers = MAX_FOLLOWED;
    }
    let sink = &Mutex::new(terminal);
    let attempt = Some(epoch.0);
    let copies = (0..workers).map(|rank| async move {
        let request = LogsRequest {
            rank,
            attempt,
            ..request
        };
        (
            rank,
            print_worker(
                client,
                job,
                request,
                tail,
                &mut LabelledSink::new(sink, rank),
            )
            .await,
        )
    });
    let concurrency = if request.follow { workers as usize } else { 1 };
    let mut copies = stream::iter(copies).buffer_unordered(concurrency);
    let mut result = Ok(());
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

/// Writes task output to this process's standard output and standard error.
#[derive(Clone, Copy, Default)]
pub(crate) struct StdioSink {
    /// Whether both streams go to standard output.
    merged: bool,
}

impl OutputSink for StdioSink {
    fn write(&mut self, stderr: bool, data: &[u8]) -> std::io::Result<()> {
        if stderr && !self.merged {
            return std::io::stderr().lock().write_all(data);
        }
        let mut out = std::io::stdout().lock();
        out.write_all(data)?;
        out.flush()
    }

    fn notice(&mut self, notice: OutputNotice) {
        note(&match notice {
            OutputNotice::Paused(error) => format!("the output paused: {error}"),
            OutputNotice::NextAttempt(id, epoch) => format!("attempt {epoch} of job {id}"),
            OutputNotice::NodeLost(id, epoch) => format!(
                "the rest of what attempt {epoch} printed is on a lost node; once that is back: berth logs {id} --attempt {epoch}"
            ),
            OutputNotice::NeverStarted(reason) => reason,
            OutputNotice::TooManyWorkers(id, workers) => format!(
                "the first {MAX_FOLLOWED} of {workers} workers are followed; `berth logs {id} --all` shows what all have printed"
            ),
            OutputNotice::NoOutput(id, epoch, error) => {
                format!("attempt {epoch} of job {id} has no output that could be shown: {error}")
            }
        });
    }
}
