//! Threads for the blocking calls of object stores.
//!
//! Each user has a limit of their own. A shared limit or tokio's blocking pool would fill up with the calls to one dead
//! endpoint.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use berth_object_store::{CancellationToken, StoreError, StoreErrorKind};
use berth_types::{StoreAccess, StoreOwner};
use tokio::sync::{Semaphore, oneshot};

use super::store_error;

/// Concurrent calls for one purpose, with the keys of one user or of the site.
const MAX_THREADS: usize = 16;

/// Calls of different purposes do not wait for each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StorePurpose {
    Checkpoints,
    Submission,
    Maintenance,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct QueueKey {
    /// `None` for the site's store.
    user: Option<String>,
    purpose: StorePurpose,
}

#[derive(Default)]
pub(super) struct StoreWorkers(Mutex<BTreeMap<QueueKey, Arc<Semaphore>>>);

impl StoreWorkers {
    pub(super) fn slots(&self, access: &StoreAccess, purpose: StorePurpose) -> Arc<Semaphore> {
        let user = (access.owner == StoreOwner::User).then(|| access.user.clone());
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        queues.retain(|_, slots| Arc::strong_count(slots) > 1);
        let entry = queues.entry(QueueKey { user, purpose });
        Arc::clone(entry.or_insert_with(|| Arc::new(Semaphore::new(MAX_THREADS))))
    }
}

struct CancellationGuard(CancellationToken);

impl Drop for CancellationGuard {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// Runs `work` once a slot is free. The slot stays taken until the thread ends, even if the caller has left.
pub(super) async fn run<T: Send + 'static>(
    slots: Arc<Semaphore>,
    work: impl FnOnce(CancellationToken) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let slot = slots.acquire_owned().await.map_err(worker_error)?;
    let cancellation = CancellationToken::new();
    let _guard = CancellationGuard(cancellation.clone());
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new()
        .name("berth-store".into())
        .spawn(move || {
            let _ = sender.send(work(cancellation));
            drop(slot);
        })
        .map_err(worker_error)?;
    result.await.map_err(worker_error)?
}

pub(super) fn worker_error(error: impl std::fmt::Display) -> StoreError {
    store_error(
        StoreErrorKind::Local,
        format!("the master could not call the store: {error}"),
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use berth_testkit::wait::DEADLINE;
    use futures_util::FutureExt;
    use tokio::time::timeout;

    use super::StorePurpose::{Checkpoints, Submission};
    use super::*;

    fn hang(cancellation: CancellationToken) -> Result<(), StoreError> {
        while !cancellation.is_cancelled() {
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    #[tokio::test]
    async fn dead_store_delays_only_its_own_queue() {
        let workers = StoreWorkers::default();
        let slots = |user: &str, purpose| {
            let access = StoreAccess {
                user: user.to_owned(),
                ..StoreAccess::default()
            };
            workers.slots(&access, purpose)
        };
        let mut stuck = Vec::new();
        for _ in 0..2 * MAX_THREADS {
            let mut call = Box::pin(run(slots("ada", Checkpoints), hang));
            assert!(call.as_mut().now_or_never().is_none());
            stuck.push(call);
        }
        assert_eq!(slots("ada", Checkpoints).available_permits(), 0);

        let call = |slots| timeout(DEADLINE, run(slots, |_| Ok(())));
        assert_eq!(call(slots("bob", Checkpoints)).await, Ok(Ok(())));
        assert_eq!(call(slots("ada", Submission)).await, Ok(Ok(())));
        drop(stuck);
        assert_eq!(call(slots("ada", Checkpoints)).await, Ok(Ok(())));
    }
}
