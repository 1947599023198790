//! Takes over a drained node's logs and results, and then its checkpoints.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use berth_object_store::CancellationToken;
use berth_object_store::outputs::OutputArchives;
use berth_proto::v1;
use berth_proto::v1::copies_client::CopiesClient;
use berth_types::outputs::{OutputOrder, OutputProgress};
use berth_types::{CheckpointCopyOrder, CheckpointHolder, CheckpointRecord, JobId, TaskKey};
use tonic::Status;
use tonic::transport::Channel;

use super::progress::ByteCounter;
use super::{MAX_RETRY_PAUSE, lock};
use crate::checkpoint::copies::{CheckpointCopier, DIAL_TIMEOUT};

/// Short, because the first try may come before the other node has its order.
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Long, because the other node may search a large working directory for results.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(300);
const MEASURE_INTERVAL: Duration = Duration::from_secs(10);
const MAX_LIST_BYTES: usize = 64 << 20;

/// A transfer that is retried until it is done or dropped.
#[derive(Debug)]
pub(super) struct OutputPull {
    pub(super) order: OutputOrder,
    pub(super) renewed: Instant,
    worker: Arc<PullWorker>,
}

#[derive(Debug)]
struct PullWorker {
    order: OutputOrder,
    copier: Arc<CheckpointCopier>,
    cancellation: CancellationToken,
    written: ByteCounter,
    progress: Mutex<OutputProgress>,
}

impl OutputPull {
    pub(super) fn start(order: OutputOrder, copier: Arc<CheckpointCopier>) -> Self {
        let worker = Arc::new(PullWorker {
            order: order.clone(),
            copier,
            cancellation: CancellationToken::new(),
            written: ByteCounter::default(),
            progress: Mutex::default(),
        });
        let running = Arc::clone(&worker);
        crate::blocking::spawn(move || running.run());
        Self {
            order,
            renewed: Instant::now(),
            worker,
        }
    }

    pub(super) fn renew(&mut self) -> OutputProgress {
        self.renewed = Instant::now();
        let mut progress = lock(&self.worker.progress).clone();
        progress.bytes = self.worker.written.get();
        progress
    }
}

impl Drop for OutputPull {
    fn drop(&mut self) {
        self.worker.cancellation.cancel();
    }
}

impl PullWorker {
    fn run(&self) {
        let mut pause = FIRST_RETRY_PAUSE;
        while !self.cancellation.is_cancelled() {
            match self.pull_all() {
                Ok(jobs_left) => {
                    lock(&self.progress).jobs_left = Some(jobs_left);
                    if jobs_left == 0 {
                        return;
                    }
                }
                Err(error) => lock(&self.progress).error = error.to_string(),
            }
            std::thread::sleep(pause);
            pause = MAX_RETRY_PAUSE.min(pause * 2);
        }
    }

    /// Returns the number of jobs of which something is missing. One that does not fit keeps out no other.
    fn pull_all(&self) -> io::Result<u64> {
        let connecting =
            self.copier
                .tls
                .connect_node(&self.order.node, &self.order.address, DIAL_TIMEOUT);
        let channel = self.copier.runtime.block_on(connecting).map_err(|error| {
            io::Error::other(format!("cannot reach {}: {error}", self.order.address))
        })?;
        let mut client = CopiesClient::new(channel).max_decoding_message_size(MAX_LIST_BYTES);
        let list = self
            .wait_for(client.list_outputs(v1::ListOutputsRequest {}))?
            .into_inner();
        let archives = self.copier.moved.archives()?;

        let mut failed = BTreeSet::new();
        let mut record = |job: u64, result: io::Result<()>| {
            self.copier.retention.on_job_changed(JobId(job));
            if let Err(error) = result {
                failed.insert(job);
                lock(&self.progress).error = format!("job {job}: {error}");
            }
        };
        for task in list.tasks {
            record(task.job, self.pull_task(&mut client, &archives, task));
        }
        for checkpoint in list.checkpoints {
            record(checkpoint.job, self.pull_checkpoint(checkpoint));
        }
        Ok(failed.len() as u64)
    }

    fn check_ordered(&self) -> io::Result<()> {
        if self.cancellation.is_cancelled() {
            return Err(io::Error::other("the order has lapsed"));
        }
        Ok(())
    }

    fn wait_for<T>(&self, call: impl Future<Output = Result<T, Status>>) -> io::Result<T> {
        self.check_ordered()?;
        let answer = self
            .copier
            .runtime
            .block_on(async { tokio::time::timeout(ANSWER_TIMEOUT, call).await })?;
        answer.map_err(|status| io::Error::other(status.message().to_owned()))
    }

    fn pull_task(
        &self,
        client: &mut CopiesClient<Channel>,
        archives: &OutputArchives,
        task: v1::TaskKey,
    ) -> io::Result<()> {
        let key = TaskKey::try_from(task).map_err(io::Error::other)?;
        let node = &self.order.node;
        if archives.store.head(&archives.url(node, key)?).is_ok() {
            return Ok(());
        }
        let mut pieces = self.wait_for(client.read_output(task))?.into_inner();
        self.written
            .store(archives, node, key, |out: &mut dyn Write| {
                while let Some(piece) = self.wait_for(pieces.message())? {
                    self.copier.moved.check_room()?;
                    out.write_all(&piece.data)?;
                    std::thread::sleep(
                        self.copier.throttle_delay(piece.data.len(), Instant::now()),
                    );
                }
                Ok(())
            })
    }

    fn pull_checkpoint(&self, listed: v1::ReadCheckpointRequest) -> io::Result<()> {
        self.check_ordered()?;
        let record = CheckpointRecord::try_from(listed.record.unwrap_or_default())
            .map_err(io::Error::other)?;
        if self.copier.moved.checkpoint_dir(&record).exists() {
            return Ok(());
        }
        let holder = CheckpointHolder {
            epoch: record.epoch,
            step: record.step,
            node: self.order.node.clone(),
            address: self.order.address.clone(),
        };
        let order = &CheckpointCopyOrder {
            job: JobId(listed.job),
            record,
            holders: vec![holder],
            shards: Vec::new(),
        };

        let before = self.written.get();
        let fetched = std::thread::scope(|scope| {
            let (_running, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                while ended.recv_timeout(MEASURE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    self.written
                        .set(before + self.copier.partial_bytes(order.key()));
                }
            });
            self.copier.fetch_if_intact(order)
        });
        self.written.set(before);
        if let Some(copy) = fetched? {
            let kept = self.copier.moved.keep_checkpoint(&copy);
            // So that the leader drops the copy, unless its job is unfinished.
            self.copier.report_inventory();
            kept?;
            self.written.set(before.saturating_add(copy.bytes));
        }
        Ok(())
    }
}
