//! Events of a cluster: where those of a time begin, and all that follow, whichever master leads.

use std::time::Duration;

use berth_proto::v1;
use berth_types::{Event, JobId};
use tonic::Streaming;

use crate::client::Client;
use crate::error::Error;

/// Pause before a stream that broke is opened again.
const REOPEN_AFTER: Duration = Duration::from_millis(200);

/// Events as they happen, each once.
#[derive(Debug)]
pub struct EventStream {
    next_seq: u64,
    job: Option<JobId>,
    stream: Option<Streaming<v1::Event>>,
}

impl EventStream {
    /// From a sequence number on (0: from the first call of [`Self::next`] on), of one job or of all.
    pub fn new(from_seq: u64, job: Option<JobId>) -> Self {
        Self {
            next_seq: from_seq,
            job,
            stream: None,
        }
    }

    /// Waits for the next event.
    pub async fn next(&mut self, client: &Client) -> Result<Event, Error> {
        loop {
            let stream = match &mut self.stream {
                Some(stream) => stream,
                None => self
                    .stream
                    .insert(client.watch(self.next_seq, self.job).await?),
            };
            if let Ok(Some(event)) = stream.message().await {
                self.next_seq = event.seq + 1;
                return Ok(Event::try_from(event)?);
            }
            // A stream that ends or breaks has lost its master; the next one goes on where it ended.
            self.stream = None;
            tokio::time::sleep(REOPEN_AFTER).await;
        }
    }
}

/// The time of the oldest event that masters still have, if they have dropped older ones.
pub async fn kept_since_ms(client: &Client) -> Result<Option<u64>, Error> {
    let (events, _) = client.events(1, 1).await?;
    Ok(events
        .first()
        .filter(|event| event.seq > 1)
        .map(|event| event.at_ms))
}

/// The number of the first event that is not older than this time; at least 1.
pub async fn first_since(client: &Client, at_ms: u64) -> Result<u64, Error> {
    // Events are in the order of their time: the last one that is too old is found by halves.
    let (mut old, mut step) = (0, 1);
    while is_older(client, old + step, at_ms).await? {
        old += step;
        step *= 2;
    }
    let mut new = old + step;
    while new - old > 1 {
        let middle = old + (new - old) / 2;
        match is_older(client, middle, at_ms).await? {
            true => old = middle,
            false => new = middle,
        }
    }
    Ok(new)
}

/// True if the first event from this number on happened before the time.
async fn is_older(client: &Client, number: u64, at_ms: u64) -> Result<bool, Error> {
    let (events, _) = client.events(number, 1).await?;
    Ok(events.first().is_some_and(|event| event.at_ms < at_ms))
}
