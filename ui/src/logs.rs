//! The output of a job's ranks as it comes, line by line, and searched here.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::response::Response;
use berth_client::Client;
use berth_client::logs::{Sink, copy};
use berth_client::workers::{MAX_FOLLOWED, with_output};
use berth_proto::v1::LogsRequest;
use berth_types::Epoch;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::auth::{Person, lock};
use super::reply::{Asked, Refusal, events, job_id};

/// Read from the end of all files together: to show, and to search.
const TAIL_BYTES: (u64, u64) = (1 << 20, 256 << 20);
/// Of a line, and lines that wait for a browser. Older ones are dropped.
const MOST: (usize, usize) = (4_096, 5_000);
const SEND_EVERY: Duration = Duration::from_millis(100);

/// Rank, stream, text, and whether the line is whole. One that is not is replaced by the next of its stream.
type Line = (u32, bool, String, bool);

struct Lines {
    rank: u32,
    /// In lower case.
    search: String,
    /// Of each stream.
    begun: [Vec<u8>; 2],
    found: Arc<Mutex<VecDeque<Line>>>,
}

impl Lines {
    fn tell(&self, stderr: bool, is_whole: bool) {
        let text = String::from_utf8_lossy(&self.begun[usize::from(stderr)]);
        // A progress bar writes over its line.
        let text = text
            .trim_end_matches('\r')
            .rsplit('\r')
            .next()
            .unwrap_or_default();
        let text = console::strip_ansi_codes(text);
        if self.search.is_empty() || text.to_lowercase().contains(&self.search) {
            let mut found = lock(&self.found);
            found.push_back((self.rank, stderr, text.into_owned(), is_whole));
            if found.len() > MOST.1 {
                found.pop_front();
            }
        }
    }
}

impl Sink for Lines {
    fn write(&mut self, stderr: bool, data: &[u8]) -> std::io::Result<()> {
        for piece in data.split_inclusive(|byte| *byte == b'\n') {
            let (own, whole) = (usize::from(stderr), piece.strip_suffix(b"\n"));
            let begun = &mut self.begun[own];
            begun.extend(whole.unwrap_or(piece));
            begun.drain(..begun.len().saturating_sub(MOST.0));
            self.tell(stderr, whole.is_some());
            if whole.is_some() {
                self.begun[own].clear();
            }
        }
        Ok(())
    }
}

pub(super) async fn follow(person: Person, id: &str, asked: &Asked) -> Result<Response, Refusal> {
    let client = person.client;
    let job = client.with_tasks(client.job(job_id(id)?).await?).await?;
    let newest =
        (job.attempt.as_ref().map(|own| own.epoch)).or(job.past.last().map(|own| own.epoch));
    let attempt = asked
        .number("attempt")?
        .map(Epoch)
        .or(newest)
        .unwrap_or(Epoch(1));
    let all = 0..with_output(&job, attempt).clamp(1, MAX_FOLLOWED);
    let ranks = asked
        .number("rank")?
        .map_or(all, |rank: u32| rank..rank.saturating_add(1));
    let search = asked.text("search").unwrap_or_default().to_lowercase();
    let tail_bytes = if search.is_empty() {
        TAIL_BYTES.0
    } else {
        TAIL_BYTES.1
    } / ranks.len().max(1) as u64;
    let request = LogsRequest {
        job: job.id.0,
        attempt: Some(attempt.0),
        follow: true,
        tail_bytes: Some(tail_bytes),
        ..LogsRequest::default()
    };
    // Who may not read it is told so, and gets no stream.
    client
        .logs(&LogsRequest {
            rank: ranks.start,
            follow: false,
            tail_bytes: Some(0),
            ..request
        })
        .await?;
    let (tell, told) = mpsc::channel(1);
    tokio::spawn(pass_on(client, request, ranks, search, tell));
    Ok(events(ReceiverStream::new(told)))
}

/// Until all ranks have ended, or the browser has left.
async fn pass_on(
    client: Arc<Client>,
    request: LogsRequest,
    ranks: Range<u32>,
    search: String,
    tell: mpsc::Sender<Value>,
) {
    let found = Arc::default();
    let copies = join_all(ranks.map(|rank| {
        let mut lines = Lines {
            rank,
            search: search.clone(),
            begun: Default::default(),
            found: Arc::clone(&found),
        };
        let client = Arc::clone(&client);
        async move {
            let copied = copy(&client, LogsRequest { rank, ..request }, &mut lines).await;
            copied.err().map(|error| format!("rank {rank}: {error}"))
        }
    }));
    let news = || json!({ "lines": std::mem::take(&mut *lock(&found)) });
    let send = async {
        while !tell.is_closed() {
            tokio::time::sleep(SEND_EVERY).await;
            if let Some(room) = tell
                .reserve()
                .await
                .ok()
                .filter(|_| !lock(&found).is_empty())
            {
                room.send(news());
            }
        }
    };
    let errors = tokio::select! {
        errors = copies => errors,
        () = send => return,
    };
    let _ = tell.send(news()).await;
    let _ = tell
        .send(json!({ "end": Vec::from_iter(errors.into_iter().flatten()) }))
        .await;
}
