//! Thread pools that compute and encode the responses to reads.
//!
//! Small responses, large ones and history searches each have a pool, so that no kind waits behind another. The threads
//! run below the event loop's priority. They never use its inbox, where a preempted thread would make the event loop
//! wait for a lock.

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_api::Response;
use berth_replica::{HistoryLookup, PeerMessage, PreparedRead, ReadCost};
use berth_state::codec::RecordLayout;
use berth_types::{ApiError, ErrorKind, JobId, MasterId};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::history::{HistorySender, HistoryTask, purged_error};
use crate::inbox::{InboxMessage, InboxSender, overloaded_error, stopping_error};

/// Queue length per pool. Each queued read keeps a state snapshot alive.
const QUEUE_CAPACITY: usize = 4_096;
/// Each pool has one thread per this many cores, up to `MAX_THREADS`.
const CORES_PER_THREAD: usize = 4;
const MAX_THREADS: usize = 4;
/// On a busy core, these values give a pool a quarter and a tenth of the CPU time.
const SMALL_NICENESS: i32 = 5;
const LARGE_NICENESS: i32 = 10;
/// During a write burst on a small machine, each large read is followed by a pause of this multiple of its duration, up
/// to `MAX_PAUSE`. Niceness is not enough there: the pool gets a core to itself, and sending its responses takes time
/// from the other cores.
const PAUSE_FACTOR: u32 = 3;
const MAX_PAUSE: Duration = Duration::from_millis(50);

type ReadTask = Box<dyn FnOnce() + Send>;

/// A queue whose threads end when it is dropped.
struct ReaderPool {
    queue: SyncSender<ReadTask>,
}

impl ReaderPool {
    fn start(
        name: &str,
        niceness: i32,
        is_bursting: Option<Arc<AtomicBool>>,
    ) -> std::io::Result<Self> {
        let (sender, queue) = sync_channel(QUEUE_CAPACITY);
        let queue = Arc::new(Mutex::new(queue));
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let is_small_machine = cores < CORES_PER_THREAD;
        let throttle = if is_small_machine { is_bursting } else { None };
        for _ in 0..(cores / CORES_PER_THREAD).clamp(1, MAX_THREADS) {
            let queue = Arc::clone(&queue);
            let throttle = throttle.clone();
            std::thread::Builder::new()
                .name(name.into())
                .spawn(move || run_worker(&queue, niceness, throttle.as_deref()))?;
        }
        Ok(Self { queue: sender })
    }

    /// Fails if the queue is full, or `work` panics.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let (sender, result) = oneshot::channel();
        let work = move || {
            // Skip the work if the caller gave up while it was queued.
            if !sender.is_closed() {
                let _ = sender.send(work());
            }
        };
        self.queue
            .try_send(Box::new(work))
            .map_err(|_| overloaded_error())?;
        result.await.map_err(|_| {
            let message = "computing the answer panicked";
            ApiError::new(ErrorKind::Internal, "READ_FAILED", message, "report this")
        })
    }
}

fn run_worker(queue: &Mutex<Receiver<ReadTask>>, niceness: i32, throttle: Option<&AtomicBool>) {
    // On Linux, this affects only the calling thread.
    let _ = rustix::process::nice(niceness);
    // The closure releases the lock before the task runs.
    let next = || lock(queue).recv();
    while let Ok(work) = next() {
        let began = Instant::now();
        let _ = catch_unwind(AssertUnwindSafe(work));
        if throttle.is_some_and(|throttle| throttle.load(Ordering::Relaxed)) {
            std::thread::sleep(MAX_PAUSE.min(began.elapsed() * PAUSE_FACTOR));
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A read that the replica has confirmed, ready to be computed.
#[derive(Debug)]
pub(crate) struct ConfirmedRead {
    pub(crate) read: Box<PreparedRead>,
    /// The history thread's queue, which already has all jobs that finished before the confirmation.
    pub(crate) history: HistorySender,
}

pub(crate) struct ReaderPools {
    small: ReaderPool,
    large: ReaderPool,
    history: ReaderPool,
    /// Set by the event loop during a burst of writes.
    pub(crate) is_bursting: Arc<AtomicBool>,
    timeout: Duration,
    runtime: Handle,
    /// Forwarded calls in progress, by sender and call id. Used to ignore duplicates, since peers repeat a slow call.
    forwarded: Mutex<HashSet<(MasterId, u64)>>,
}

impl ReaderPools {
    pub(crate) fn start(timeout: Duration) -> std::io::Result<Arc<Self>> {
        let is_bursting = Arc::default();
        Ok(Arc::new(Self {
            small: ReaderPool::start("berth-read", SMALL_NICENESS, None)?,
            large: ReaderPool::start("berth-list", LARGE_NICENESS, Some(Arc::clone(&is_bursting)))?,
            history: ReaderPool::start("berth-search", LARGE_NICENESS, None)?,
            is_bursting,
            timeout,
            runtime: Handle::current(),
            forwarded: Mutex::default(),
        }))
    }

    /// Runs `work` in the pool for its cost.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        cost: ReadCost,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let pool = match cost {
            ReadCost::Trivial => return Ok(work()),
            ReadCost::Small => &self.small,
            ReadCost::Large => &self.large,
        };
        pool.run(work).await
    }

    /// Computes an answer, and passes it to `finish` on the same thread.
    pub(crate) async fn answer<T: Send + 'static>(
        &self,
        confirmed: ConfirmedRead,
        finish: Box<dyn FnOnce(Response) -> T + Send>,
    ) -> Result<T, ApiError> {
        let ConfirmedRead { read, history } = confirmed;
        let steps = async move {
            // If the state alone cannot answer, the pool hands everything back for a history lookup.
            let from_state = self.run(read.cost(), move || match read.answer() {
                Ok(response) => Ok(finish(response)),
                Err(lookup) => Err((read, lookup, finish)),
            });
            let (read, lookup, finish) = match from_state.await? {
                Ok(done) => return Ok(done),
                Err(unanswered) => unanswered,
            };
            if let HistoryLookup::Job(job) = *lookup {
                let response = answer_finished_job(read, job, history).await?;
                return Ok(finish(response));
            }
            let archive = query_history(history, HistoryTask::Open).await?;
            self.history
                .run(move || finish(read.answer_from_history(&archive.look_up(&lookup))))
                .await
        };
        tokio::time::timeout(self.timeout, steps)
            .await
            .map_err(|_| crate::shared::timed_out())?
    }

    /// Answers call `id` of master `to` in the background, in the record layout that this peer can decode.
    pub(crate) fn answer_peer(
        self: Arc<Self>,
        confirmed: ConfirmedRead,
        (to, id, layout): (MasterId, u64, RecordLayout),
        inbox: InboxSender,
    ) {
        self.runtime.clone().spawn(async move {
            if !lock(&self.forwarded).insert((to, id)) {
                return;
            }
            let encode = move |response| {
                PeerMessage::Answer {
                    id,
                    layout,
                    response,
                }
                .encode()
            };
            let answer = self.answer(confirmed, Box::new(encode)).await;
            let response = answer.unwrap_or_else(|error| encode(Response::Error(error)));
            inbox
                .send(InboxMessage::PeerReadDone { to, response })
                .await;
            lock(&self.forwarded).remove(&(to, id));
        });
    }
}

/// Answers a read of one finished job, and tells a purged record from one that is missing.
async fn answer_finished_job(
    read: Box<PreparedRead>,
    job: JobId,
    history: HistorySender,
) -> Result<Response, ApiError> {
    let found = query_history(history.clone(), |reply| HistoryTask::Get(job, reply)).await?;
    let response = read.answer_from_history(found.as_slice());
    if matches!(&response, Response::Error(error) if error.reason == "HISTORY_INCOMPLETE") {
        let archive = query_history(history, HistoryTask::Open).await?;
        if archive.lacks_only_purged() {
            return Ok(Response::Error(purged_error(job)));
        }
    }
    Ok(response)
}

async fn query_history<T>(
    history: HistorySender,
    task: impl FnOnce(oneshot::Sender<T>) -> HistoryTask,
) -> Result<T, ApiError> {
    let (sender, receiver) = oneshot::channel();
    history.send(task(sender)).map_err(|_| stopping_error())?;
    receiver.await.map_err(|_| stopping_error())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn small_reads_overtake_large_ones_and_survive_a_panic() {
        let readers = ReaderPools::start(Duration::MAX).unwrap();
        // Block every thread of the large pool until the gates are dropped.
        let mut gates = Vec::new();
        for _ in 0..MAX_THREADS {
            let (gate, opened) = sync_channel::<()>(0);
            let wait: ReadTask = Box::new(move || _ = opened.recv());
            readers.large.queue.send(wait).unwrap();
            gates.push(gate);
        }
        let panicked = readers.run::<()>(ReadCost::Small, || panic!("a bug")).await;
        assert!(panicked.is_err());
        assert_eq!(readers.run(ReadCost::Small, || 7).await, Ok(7));

        // Once unblocked, the large pool runs at its lower priority. Linux caps niceness at 19.
        drop(gates);
        let niceness = || rustix::process::getpriority_process(None).unwrap();
        assert_eq!(
            readers.run(ReadCost::Large, niceness).await,
            Ok((niceness() + LARGE_NICENESS).min(19))
        );
    }
}
