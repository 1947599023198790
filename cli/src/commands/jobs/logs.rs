//! `berth logs`, and output of tasks at this terminal.

use std::io::Write;

use berth_client::Error;
use berth_client::logs::{Notice, Sink, copy, copy_last_lines, never_started};
use berth_client::lookup::find;
use berth_proto::v1::{LogStream, LogsRequest};
use berth_types::{Epoch, ErrorKind, JobView};

use crate::args::Logs;
use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome};

/// `berth logs ID`.
pub(crate) async fn show(context: &Context, args: &Logs) -> Outcome {
    let client = context.client()?;
    let job = find(&client, &args.id).await?;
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
    let shown = match args.tail {
        Some(lines) => copy_last_lines(&client, request, lines, sink).await,
        None => copy(&client, request, sink).await,
    };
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
                None => Failure::Api(error),
            })
        }
        shown => Ok(shown.map(|()| 0)?),
    }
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
            Notice::NoOutput(id, epoch, error) => {
                format!("attempt {epoch} of job {id} has no output that could be shown: {error}")
            }
        });
    }
}
