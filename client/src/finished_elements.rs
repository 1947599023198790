//! The elements of an array, each as it ends.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_proto::v1::Event;
use berth_types::{ErrorKind, JobId, JobView};
use tonic::Streaming;

use crate::client::Client;
use crate::error::Error;

/// Without news for so long, the stream may have lost its master.
const SILENCE: Duration = Duration::from_secs(60);

/// Of one array.
#[derive(Debug)]
pub struct Ends {
    array: JobId,
    /// Elements that were not told yet.
    open: BTreeSet<JobId>,
    /// Those of them that may have ended.
    due: BTreeSet<JobId>,
    events: Option<Streaming<Event>>,
    is_over: bool,
}

impl Ends {
    /// None is told yet.
    pub fn of(array: &JobView) -> Self {
        let count = array.spec.array.as_ref().map_or(0, |own| own.len());
        let ids = (1..=u64::from(count)).map(|at| JobId(array.id.0 + at));
        Self {
            array: array.id,
            open: ids.collect(),
            due: BTreeSet::new(),
            events: None,
            is_over: false,
        }
    }

    /// `None` after the last. Those that were cancelled before they became jobs are left out.
    pub async fn next(&mut self, client: &Client) -> Result<Option<JobView>, Error> {
        loop {
            while let Some(id) = self.due.pop_first() {
                match client.job(id).await {
                    Ok(job) if job.state.is_final() => {
                        self.open.remove(&id);
                        return Ok(Some(job));
                    }
                    Err(error) if !error.is_refusal(ErrorKind::NotFound) => return Err(error),
                    _ => {}
                }
            }
            if self.is_over || self.open.is_empty() {
                return Ok(None);
            }
            self.listen(client).await?;
        }
    }

    async fn listen(&mut self, client: &Client) -> Result<(), Error> {
        let Some(events) = &mut self.events else {
            // Opened before the look, so that nothing happens in between unseen.
            self.events = Some(client.watch(0, None).await?);
            let array = client.job(self.array).await?;
            let made = array.array.map_or(0, |own| own.jobs);
            self.due
                .extend(self.open.range(..=JobId(self.array.0 + u64::from(made))));
            self.is_over = array.state.is_final();
            return Ok(());
        };
        match tokio::time::timeout(SILENCE, events.message()).await {
            Ok(Ok(Some(event))) if event.job != Some(self.array.0) => {
                let is_start = ["job.started", "job.running"].contains(&&*event.kind);
                let id = event.job.map(JobId).filter(|_| !is_start);
                self.due.extend(id.filter(|id| self.open.contains(id)));
            }
            _ => self.events = None,
        }
        Ok(())
    }
}
