//! Work that must stay off the event loop.

use tokio::task::JoinHandle;

/// `tokio::task::spawn_blocking` with the closure boxed: tokio compiles its task machinery twice for each closure type.
pub(crate) fn spawn<R: Send + 'static>(work: impl FnOnce() -> R + Send + 'static) -> JoinHandle<R> {
    tokio::task::spawn_blocking(Box::new(work) as Box<dyn FnOnce() -> R + Send>)
}
