//! The threads that compute and encode the answers to reads.
//!
//! Small answers, large ones and searches of the history each have a lane, so none waits behind another kind. The threads run below
//! the event loop's priority, and never use its inbox: one that is preempted there would make the event loop wait for a lock.

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_api::Response;
use berth_replica::{Cost, HistoryLookup, PeerMessage, Read};
use berth_state::codec::Layout;
use berth_types::{ApiError, ErrorKind, MasterId};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::history::{Task, Tasks};
use crate::inbox::{Inbox, Message, overloaded, stopping};

/// Reads that may wait in one lane. Each keeps a snapshot alive.
const QUEUE: usize = 4_096;
/// A lane has a thread for each so many cores, and at most so many threads.
const CORES_PER_THREAD: usize = 4;
const MAX_THREADS: usize = 4;
/// On a busy core, these leave a lane a quarter and a tenth of the time.
const SMALL_NICENESS: i32 = 5;
const LARGE_NICENESS: i32 = 10;
/// During a burst of writes on a small machine, a large read is followed by a pause of so many times its duration, up to a limit.
/// Niceness is not enough there: the lane gets a core of its own, and sending its answers takes from the others.
const PAUSE_FACTOR: u32 = 3;
const MAX_PAUSE: Duration = Duration::from_millis(50);

type Work = Box<dyn FnOnce() + Send>;

/// A queue whose threads end when it is dropped.
struct Lane(SyncSender<Work>);

impl Lane {
    fn start(
        name: &str,
        niceness: i32,
        is_bursting: Option<Arc<AtomicBool>>,
    ) -> std::io::Result<Self> {
        let (sender, queue) = sync_channel(QUEUE);
        let queue = Arc::new(Mutex::new(queue));
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        for _ in 0..(cores / CORES_PER_THREAD).clamp(1, MAX_THREADS) {
            let queue = Arc::clone(&queue);
            let pauses = is_bursting.clone().filter(|_| cores < CORES_PER_THREAD);
            std::thread::Builder::new()
                .name(name.into())
                .spawn(move || serve(&queue, niceness, pauses.as_deref()))?;
        }
        Ok(Self(sender))
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let (sender, result) = oneshot::channel();
        let work = move || {
            if !sender.is_closed() {
                let _ = sender.send(work());
            }
        };
        self.0.try_send(Box::new(work)).map_err(|_| overloaded())?;
        result.await.map_err(|_| {
            ApiError::new(
                ErrorKind::Internal,
                "READ_FAILED",
                "computing the answer panicked",
                "report this",
            )
        })
    }
}

fn serve(queue: &Mutex<Receiver<Work>>, niceness: i32, pauses: Option<&AtomicBool>) {
    // On Linux this concerns the calling thread alone.
    let _ = rustix::process::nice(niceness);
    let next = || lock(queue).recv();
    while let Ok(work) = next() {
        let began = Instant::now();
        let _ = catch_unwind(AssertUnwindSafe(work));
        if pauses.is_some_and(|pauses| pauses.load(Ordering::Relaxed)) {
            std::thread::sleep(MAX_PAUSE.min(began.elapsed() * PAUSE_FACTOR));
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A read that the replica has handed out.
#[derive(Debug)]
pub(crate) struct Confirmed {
    pub(crate) read: Box<Read>,
    /// Its queue has all jobs that had finished by then.
    pub(crate) history: Tasks,
}

/// See the [module](self).
pub(crate) struct Readers {
    small: Lane,
    large: Lane,
    history: Lane,
    /// Set by the event loop during a burst of writes.
    pub(crate) is_bursting: Arc<AtomicBool>,
    timeout: Duration,
    runtime: Handle,
    /// Calls of other masters that are being answered. They repeat a call that takes long.
    forwarded: Mutex<HashSet<(MasterId, u64)>>,
}

impl Readers {
    pub(crate) fn start(timeout: Duration) -> std::io::Result<Arc<Self>> {
        let is_bursting = Arc::default();
        Ok(Arc::new(Self {
            small: Lane::start("berth-read", SMALL_NICENESS, None)?,
            large: Lane::start("berth-list", LARGE_NICENESS, Some(Arc::clone(&is_bursting)))?,
            history: Lane::start("berth-search", LARGE_NICENESS, None)?,
            is_bursting,
            timeout,
            runtime: Handle::current(),
            forwarded: Mutex::default(),
        }))
    }

    /// Runs `work` in the lane for its cost.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        cost: Cost,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let lane = match cost {
            Cost::Trivial => return Ok(work()),
            Cost::Small => &self.small,
            Cost::Large => &self.large,
        };
        lane.run(work).await
    }

    /// Computes an answer, and passes it to `finish` on the same thread.
    pub(crate) async fn answer<T: Send + 'static>(
        &self,
        confirmed: Confirmed,
        finish: Box<dyn FnOnce(Response) -> T + Send>,
    ) -> Result<T, ApiError> {
        let Confirmed { read, history } = confirmed;
        let steps = async move {
            let from_state = self.run(read.cost(), move || match read.answer() {
                Ok(response) => Ok(finish(response)),
                Err(lookup) => Err((read, lookup, finish)),
            });
            let (read, lookup, finish) = match from_state.await? {
                Ok(done) => return Ok(done),
                Err(unanswered) => unanswered,
            };
            if let HistoryLookup::Job(job) = *lookup {
                let found = ask(history.clone(), |found| Task::Get(job, found)).await?;
                let response = match read.answer_from(found.as_slice()) {
                    Response::Error(error)
                        if error.reason == "HISTORY_INCOMPLETE"
                            && ask(history, Task::Open).await?.lacks_only_purged() =>
                    {
                        Response::Error(crate::history::deleted(job))
                    }
                    response => response,
                };
                return Ok(finish(response));
            }
            let archive = ask(history, Task::Open).await?;
            self.history
                .run(move || finish(read.answer_from(&archive.look_up(&lookup))))
                .await
        };
        tokio::time::timeout(self.timeout, steps)
            .await
            .map_err(|_| crate::shared::timed_out())?
    }

    /// Answers call `id` of another master.
    pub(crate) fn answer_peer(
        self: Arc<Self>,
        confirmed: Confirmed,
        (to, id, layout): (MasterId, u64, Layout),
        inbox: Inbox,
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
            let answer = answer.unwrap_or_else(|error| encode(Response::Error(error)));
            inbox.send(Message::Answered { to, answer }).await;
            lock(&self.forwarded).remove(&(to, id));
        });
    }
}

async fn ask<T>(
    history: Tasks,
    task: impl FnOnce(oneshot::Sender<T>) -> Task,
) -> Result<T, ApiError> {
    let (sender, answer) = oneshot::channel();
    history.send(task(sender)).map_err(|_| stopping())?;
    answer.await.map_err(|_| stopping())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_small_read_passes_large_ones_and_survives_a_panic() {
        let readers = Readers::start(Duration::MAX).unwrap();
        let gates = [(); MAX_THREADS].map(|()| {
            let (gate, opened) = sync_channel::<()>(0);
            readers
                .large
                .0
                .send(Box::new(move || _ = opened.recv()))
                .unwrap();
            gate
        });
        assert!(
            readers
                .run::<()>(Cost::Small, || panic!("a bug"))
                .await
                .is_err()
        );
        assert_eq!(readers.run(Cost::Small, || 7).await, Ok(7));
        drop(gates);
        let niceness = || rustix::process::getpriority_process(None).unwrap();
        assert_eq!(
            readers.run(Cost::Large, niceness).await,
            Ok((niceness() + LARGE_NICENESS).min(19))
        );
    }
}
