//! Polling with a deadline, for conditions that no event announces.

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use anyhow::bail;

/// Only a hang takes this long, even on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(120);
const SHORTEST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// Calls `look` until it returns a value; its `Err` tells what is still missing. Returns the value and the time waited.
///
/// # Errors
/// After `deadline`, with what was missing last.
pub async fn until<T>(
    what: &str,
    deadline: Duration,
    look: impl AsyncFnMut() -> Result<T, String>,
) -> anyhow::Result<(T, Duration)> {
    pausing(what, deadline, look, tokio::time::sleep).await
}

/// [`until`] a condition holds.
///
/// # Panics
/// After [`DEADLINE`].
pub async fn holds(what: &str, mut condition: impl FnMut() -> bool) {
    let look = async || condition().then_some(()).ok_or("not yet".to_owned());
    until(what, DEADLINE, look).await.expect("in vain");
}

/// [`until`], for tests without a runtime.
///
/// # Errors
/// After [`DEADLINE`].
pub fn blocking<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> anyhow::Result<T> {
    let look = async || look().ok_or("not yet".to_owned());
    let waiting = pausing(what, DEADLINE, look, async |time| std::thread::sleep(time));
    match pin!(waiting).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(seen) => Ok(seen?.0),
        Poll::Pending => unreachable!("neither closure awaits anything"),
    }
}

/// [`until`] with the caller's own `pause`, which may wait for an event instead of the suggested time.
///
/// # Errors
/// After `deadline`, with what was missing last.
pub async fn pausing<T>(
    what: &str,
    deadline: Duration,
    mut look: impl AsyncFnMut() -> Result<T, String>,
    mut pause: impl AsyncFnMut(Duration),
) -> anyhow::Result<(T, Duration)> {
    let started = Instant::now();
    loop {
        let looked = Instant::now();
        match look().await {
            Ok(seen) => return Ok((seen, started.elapsed())),
            // Only a look that began after the deadline counts: this process may have been stalled.
            Err(missing) if looked - started >= deadline => {
                bail!("{what}: not within {deadline:?}; last seen: {missing}")
            }
            Err(_) => {}
        }
        // Long waits and costly looks leave the CPU to what they wait for.
        let time = looked.elapsed().max(started.elapsed() / 50);
        pause(time.clamp(SHORTEST_PAUSE, LONGEST_PAUSE)).await;
    }
}
