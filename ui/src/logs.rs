//! Streams the output of a job's ranks to the browser line by line, with server-side search.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::response::Response;
use berth_client::Client;
use berth_client::logs::{OutputSink, copy};
use berth_client::workers::{MAX_FOLLOWED, count_with_output};
use berth_proto::v1::LogsRequest;
use berth_types::Epoch;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::auth::{SessionUser, lock};
use super::reply::{RequestParams, UiError, event_stream, parse_job_id};

/// The total bytes read from the ends of all ranks' logs.
const TAIL_BYTES: u64 = 1 << 20;
const SEARCH_TAIL_BYTES: u64 = 256 << 20;
const MAX_LINE_BYTES: usize = 4_096;
/// The oldest lines are dropped if a browser falls further behind than this.
const MAX_QUEUED_LINES: usize = 5_000;
const SEND_INTERVAL: Duration = Duration::from_millis(100);

/// Rank, whether it is standard error, text, and whether the line is complete. An incomplete line is replaced by the
/// next of its stream.
type LogLine = (u32, bool, String, bool);

struct LineSink {
    rank: u32,
    /// The search term, in lower case.
    search: String,
    /// The incomplete last lines of standard output and standard error.
    partial: [Vec<u8>; 2],
    queue: Arc<Mutex<VecDeque<LogLine>>>,
}

impl LineSink {
    fn emit(&self, stderr: bool, is_complete: bool) {
        let text = String::from_utf8_lossy(&self.partial[usize::from(stderr)]);
        // Progress bars overwrite their line, so keep only the text after the last carriage return.
        let text = text
            .trim_end_matches('\r')
            .rsplit('\r')
            .next()
            .unwrap_or_default();
        let text = console::strip_ansi_codes(text);
        if self.search.is_empty() || text.to_lowercase().contains(&self.search) {
            let mut queue = lock(&self.queue);
            queue.push_back((self.rank, stderr, text.into_owned(), is_complete));
            if queue.len() > MAX_QUEUED_LINES {
                queue.pop_front();
            }
        }
    }
}

impl OutputSink for LineSink {
    fn write(&mut self, stderr: bool, data: &[u8]) -> std::io::Result<()> {
        for piece in data.split_inclusive(|byte| *byte == b'\n') {
            let stream = usize::from(stderr);
            let line = piece.strip_suffix(b"\n");
            let partial = &mut self.partial[stream];
            partial.extend(line.unwrap_or(piece));
            partial.drain(..partial.len().saturating_sub(MAX_LINE_BYTES));
            self.emit(stderr, line.is_some());
            if line.is_some() {
                self.partial[stream].clear();
            }
        }
        Ok(())
    }
}

pub(super) async fn follow(
    user: SessionUser,
    id: &str,
    params: &RequestParams,
) -> Result<Response, UiError> {
    let client = user.client;
    let job = client
        .resolve_replica(client.job(parse_job_id(id)?).await?)
        .await?;
    let newest = job
        .attempt
        .as_ref()
        .map(|attempt| attempt.epoch)
        .or(job.past.last().map(|attempt| attempt.epoch));
    let attempt = params
        .number("attempt")?
        .map(Epoch)
        .or(newest)
        .unwrap_or(Epoch(1));
    let all_ranks = 0..count_with_output(&job, attempt).clamp(1, MAX_FOLLOWED);
    let ranks = params
        .number("rank")?
        .map_or(all_ranks, |rank: u32| rank..rank.saturating_add(1));
    let search = params.text("search").unwrap_or_default().to_lowercase();
    let tail_bytes = if search.is_empty() {
        TAIL_BYTES
    } else {
        SEARCH_TAIL_BYTES
    } / ranks.len().max(1) as u64;
    let request = LogsRequest {
        job: job.id.0,
        attempt: Some(attempt.0),
        follow: true,
        tail_bytes: Some(tail_bytes),
        ..LogsRequest::default()
    };
    // Check access first, so that an unauthorised user gets an error instead of a stream.
    client
        .logs(&LogsRequest {
            rank: ranks.start,
            follow: false,
            tail_bytes: Some(0),
            ..request
        })
        .await?;
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(stream_logs(client, request, ranks, search, sender));
    Ok(event_stream(ReceiverStream::new(receiver)))
}

/// Sends batches of lines until all ranks have ended or the browser disconnects.
async fn stream_logs(
    client: Arc<Client>,
    request: LogsRequest,
    ranks: Range<u32>,
    search: String,
    sender: mpsc::Sender<Value>,
) {
    let queue = Arc::default();
    let copies = join_all(ranks.map(|rank| {
        let mut lines = LineSink {
            rank,
            search: search.clone(),
            partial: Default::default(),
            queue: Arc::clone(&queue),
        };
        let client = Arc::clone(&client);
        async move {
            let copied = copy(&client, LogsRequest { rank, ..request }, &mut lines).await;
            copied.err().map(|error| format!("rank {rank}: {error}"))
        }
    }));
    let take_batch = || json!({ "lines": std::mem::take(&mut *lock(&queue)) });
    let send = async {
        while !sender.is_closed() {
            tokio::time::sleep(SEND_INTERVAL).await;
            if let Some(permit) = sender.reserve().await.ok()
                && !lock(&queue).is_empty()
            {
                permit.send(take_batch());
            }
        }
    };
    let errors = tokio::select! {
        errors = copies => errors,
        () = send => return,
    };
    let _ = sender.send(take_batch()).await;
    let _ = sender
        .send(json!({ "end": Vec::from_iter(errors.into_iter().flatten()) }))
        .await;
}
