//! Output of tasks.

use std::time::Duration;

use berth_proto::from_status;
use berth_proto::v1::{LogChunk, LogStream, LogsRequest};
use berth_types::{ApiError, AttemptEnd, AttemptPhase, Epoch, ErrorKind, JobId, JobView};

use crate::client::Client;
use crate::error::Error;

/// Pause before a stream that broke is opened again.
const REOPEN_AFTER: Duration = Duration::from_millis(200);
/// How often a stream that broke without bringing anything is opened again.
const MAX_IDLE_BREAKS: u32 = 25;
/// How much of a file's end is read first to find its last lines, and how much at most: a progress bar may be one long line.
const FIRST_TAIL_BYTES: u64 = 64 << 10;
const MAX_TAIL_BYTES: u64 = 32 << 20;

/// Where output goes.
pub trait Sink {
    /// Takes a piece of standard output or standard error. An error ends the copying.
    fn write(&mut self, stderr: bool, data: &[u8]) -> std::io::Result<()>;

    /// Learns why output pauses, is missing, or begins anew.
    fn notice(&mut self, _notice: Notice) {}
}

impl<S: Sink> Sink for &mut S {
    fn write(&mut self, stderr: bool, data: &[u8]) -> std::io::Result<()> {
        (**self).write(stderr, data)
    }

    fn notice(&mut self, notice: Notice) {
        (**self).notice(notice);
    }
}

/// Keeps both streams as they come.
impl Sink for Vec<u8> {
    fn write(&mut self, _stderr: bool, data: &[u8]) -> std::io::Result<()> {
        self.extend(data);
        Ok(())
    }
}

/// What a reader of output should know, and is no part of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The stream broke for this reason, and is opened again.
    Paused(ApiError),
    /// What follows is of a later attempt.
    NextAttempt(JobId, Epoch),
    /// The rest of an attempt's output is on a lost node.
    NodeLost(JobId, Epoch),
    /// An attempt's program never started; the text is that of [`never_started`].
    NeverStarted(String),
    /// An attempt is over, and its output cannot be read for this reason.
    NoOutput(JobId, Epoch, ApiError),
    /// Of so many workers, only [`MAX_FOLLOWED`](crate::workers::MAX_FOLLOWED) are followed.
    TooMany(JobId, u32),
}

/// That an attempt has no output because its program never started, and why that was.
pub fn never_started(job: &JobView, epoch: Epoch) -> Option<String> {
    let past = job.past.iter().find(|past| past.epoch == epoch);
    let current = job.attempt.iter().find(|attempt| attempt.epoch == epoch);
    let end = past
        .map(|past| &past.end)
        .or_else(|| match &current?.phase {
            AttemptPhase::Stopping(end) => Some(end),
            AttemptPhase::Starting | AttemptPhase::Running => None,
        });
    let why = match end? {
        AttemptEnd::NotStarted { reason } => reason,
        // A shell has these codes, too, but then there is no reason.
        AttemptEnd::Failed {
            code: -1 | 126 | 127,
            reason,
            ..
        } if !reason.is_empty() => reason,
        _ => return None,
    };
    let id = job.id;
    Some(format!(
        "attempt {epoch} of job {id} printed nothing, because its program never started: {why}"
    ))
}

/// A request for the output of one rank of an attempt, from its start to its end.
pub(crate) fn of_attempt(job: JobId, attempt: Epoch, rank: u32) -> LogsRequest {
    LogsRequest {
        job: job.0,
        attempt: Some(attempt.0),
        rank,
        stream: LogStream::Unspecified.into(),
        follow: true,
        tail_bytes: None,
        offset: 0,
    }
}

/// Copies output until its end. A stream that breaks is opened again where it broke.
pub async fn copy(
    client: &Client,
    mut request: LogsRequest,
    sink: &mut impl Sink,
) -> Result<(), Error> {
    let mut seen = Seen::default();
    let start = request.offset;
    let mut idle_breaks = 0;
    loop {
        let mut stream = client.logs(&request).await?;
        let mut brought = false;
        let broken = loop {
            match stream.message().await {
                Ok(Some(chunk)) => {
                    if let Some(source) = &chunk.source
                        && request.attempt.is_none()
                    {
                        // After a break the output goes on in the same attempt, even if a newer one has started.
                        request.attempt = Some(source.attempt);
                    }
                    let (stderr, data) = seen.new_part(&chunk);
                    if !data.is_empty() {
                        brought = true;
                        sink.write(stderr, data)?;
                    }
                }
                Ok(None) => return Ok(()),
                Err(status) => break from_status(&status),
            }
        };
        idle_breaks = if brought { 0 } else { idle_breaks + 1 };
        if broken.kind != ErrorKind::Unavailable || idle_breaks > MAX_IDLE_BREAKS {
            return Err(broken.into());
        }
        if idle_breaks == 1 {
            sink.notice(Notice::Paused(broken));
        }
        tokio::time::sleep(REOPEN_AFTER).await;
        request.tail_bytes = None;
        request.offset = seen.resume_at().max(start);
    }
}

/// Copies the last lines of standard output and of standard error, or of the one that is asked for, and what follows.
pub async fn copy_last_lines(
    client: &Client,
    mut request: LogsRequest,
    lines: u64,
    sink: &(impl Sink + Clone),
) -> Result<(), Error> {
    let wanted = LogStream::try_from(request.stream).unwrap_or_default();
    let both = [LogStream::Stdout, LogStream::Stderr];
    let mut copies = Vec::new();
    for stream in both {
        if wanted != stream && wanted != LogStream::Unspecified {
            continue;
        }
        request.stream = stream.into();
        request.offset = last_lines(client, &mut request, lines).await?;
        let mut sink = sink.clone();
        copies.push(async move { copy(client, request, &mut sink).await });
    }
    futures_util::future::try_join_all(copies).await?;
    Ok(())
}

/// Where the last lines of a file begin. Notes in the request which attempt that is.
async fn last_lines(client: &Client, request: &mut LogsRequest, lines: u64) -> Result<u64, Error> {
    let mut bytes = FIRST_TAIL_BYTES;
    loop {
        let end = LogsRequest {
            tail_bytes: Some(bytes),
            offset: 0,
            follow: false,
            ..*request
        };
        let (mut start, mut data) = (None, Vec::new());
        let mut stream = client.logs(&end).await?;
        while let Some(chunk) = stream.message().await.map_err(|s| from_status(&s))? {
            if let Some(source) = &chunk.source {
                // Both files and all tries are of the same attempt, even if a newer one starts.
                request.attempt = Some(source.attempt);
            }
            if !chunk.data.is_empty() {
                start.get_or_insert(chunk.offset);
                data.extend_from_slice(&chunk.data);
            }
        }
        let start = start.unwrap_or(0);
        match begin(&data, lines) {
            Some(at) => return Ok(start + at as u64),
            None if start == 0 || bytes >= MAX_TAIL_BYTES => return Ok(start),
            None => bytes *= 8,
        }
    }
}

/// Where the last lines of a text begin, if all of them are in it. A line that is not finished counts.
fn begin(text: &[u8], lines: u64) -> Option<usize> {
    let Some(before) = lines.checked_sub(1) else {
        return Some(text.len());
    };
    let body = text.strip_suffix(b"\n").unwrap_or(text);
    let mut ends = body.iter().enumerate().rev().filter(|(_, b)| **b == b'\n');
    let end = ends.nth(usize::try_from(before).unwrap_or(usize::MAX));
    end.map(|(at, _)| at + 1)
}

/// How far each of the two files has been copied.
#[derive(Debug, Default)]
struct Seen {
    /// Next byte wanted of standard output and of standard error, once something of it was seen.
    next: [Option<u64>; 2],
}

impl Seen {
    /// The part of a chunk that was not copied yet.
    fn new_part<'c>(&mut self, chunk: &'c LogChunk) -> (bool, &'c [u8]) {
        let stderr = chunk.stream == i32::from(LogStream::Stderr);
        let next = &mut self.next[usize::from(stderr)];
        let known = next.map_or(0, |n| n.saturating_sub(chunk.offset));
        let skip = usize::try_from(known)
            .unwrap_or(usize::MAX)
            .min(chunk.data.len());
        if !chunk.data.is_empty() {
            let end = chunk.offset + chunk.data.len() as u64;
            *next = Some(next.map_or(end, |n| n.max(end)));
        }
        (stderr, &chunk.data[skip..])
    }

    /// Where to go on, in both files at once.
    fn resume_at(&self) -> u64 {
        match self.next {
            [Some(a), Some(b)] => a.min(b),
            // Of the other one nothing was seen, so all of it is still wanted.
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(stream: LogStream, offset: u64, data: &'static str) -> LogChunk {
        LogChunk {
            stream: stream.into(),
            offset,
            data: data.into(),
            source: None,
        }
    }

    #[test]
    fn nothing_is_shown_twice_after_a_break() {
        let mut seen = Seen::default();
        let mut text = String::new();
        let mut take = |seen: &mut Seen, c: &LogChunk| {
            let (_, data) = seen.new_part(c);
            text.push_str(std::str::from_utf8(data).unwrap());
        };
        take(&mut seen, &chunk(LogStream::Stdout, 0, "hello "));
        take(&mut seen, &chunk(LogStream::Stderr, 0, "oops"));
        assert_eq!(seen.resume_at(), 4);
        take(&mut seen, &chunk(LogStream::Stdout, 4, "o world"));
        take(&mut seen, &chunk(LogStream::Stderr, 4, "!"));
        take(&mut seen, &chunk(LogStream::Stdout, 0, "hello"));
        assert_eq!(text, "hello oopsworld!");
    }

    #[test]
    fn the_last_lines_are_found() {
        for (text, lines, expected) in [
            ("a\nb\nc\n", 2, Some("b\nc\n")),
            ("a\nb\nc", 2, Some("b\nc")),
            ("a\nb\nc\n", 0, Some("")),
            ("a\n\n\n", 1, Some("\n")),
            // The first one may have begun before.
            ("a\nb\nc\n", 3, None),
            ("", 1, None),
        ] {
            let found = begin(text.as_bytes(), lines).map(|at| &text[at..]);
            assert_eq!(found, expected, "{lines} of {text:?}");
        }
    }

    #[test]
    fn with_only_one_file_seen_the_other_starts_at_its_start() {
        let mut seen = Seen::default();
        seen.new_part(&chunk(LogStream::Stdout, 100, "tail"));
        assert_eq!(seen.resume_at(), 0);
        let (_, data) = {
            let c = chunk(LogStream::Stdout, 0, "x");
            let part = seen.new_part(&c);
            (part.0, part.1.len())
        };
        assert_eq!(data, 0);
    }
}
