//! Polling with a deadline, for conditions that no event announces.

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use anyhow::bail;

/// Only a hang takes this long, even on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(120);
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(200);
/// The pause grows with the time waited so far, divided by this.
const BACKOFF_DIVISOR: u32 = 50;

/// Polls `check` until it succeeds, and returns its value and the time waited. Its `Err` describes what is still
/// missing.
///
/// # Errors
/// After `deadline`, with the last error of `check`.
pub async fn until<T>(
    description: &str,
    deadline: Duration,
    check: impl AsyncFnMut() -> Result<T, String>,
) -> anyhow::Result<(T, Duration)> {
    until_with_pause(description, deadline, check, tokio::time::sleep).await
}

/// Like [`until`], for a boolean condition.
///
/// # Panics
/// After [`DEADLINE`].
pub async fn until_true(description: &str, mut condition: impl FnMut() -> bool) {
    let check = async || condition().then_some(()).ok_or("not yet".to_owned());
    until(description, DEADLINE, check)
        .await
        .expect("the condition should hold before the deadline");
}

/// Like [`until`], for tests without an async runtime.
///
/// # Errors
/// After [`DEADLINE`].
pub fn until_blocking<T>(
    description: &str,
    mut check: impl FnMut() -> Option<T>,
) -> anyhow::Result<T> {
    let check = async || check().ok_or("not yet".to_owned());
    let future = until_with_pause(description, DEADLINE, check, async |delay| {
        std::thread::sleep(delay)
    });
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result.map(|(value, _waited)| value),
        Poll::Pending => unreachable!("neither closure awaits anything"),
    }
}

/// Like [`until`], with a custom `pause` that may wait for an event instead of the suggested delay.
pub async fn until_with_pause<T>(
    description: &str,
    deadline: Duration,
    mut check: impl AsyncFnMut() -> Result<T, String>,
    mut pause: impl AsyncFnMut(Duration),
) -> anyhow::Result<(T, Duration)> {
    let started = Instant::now();
    loop {
        let check_started = Instant::now();
        match check().await {
            Ok(value) => return Ok((value, started.elapsed())),
            // Give up only on a check that began after the deadline, since this process may have been stalled.
            Err(missing) if check_started - started >= deadline => {
                bail!("{description}: not within {deadline:?}; last seen: {missing}")
            }
            Err(_) => {}
        }
        // Back off during long waits and after costly checks, to leave the CPU to the code under test.
        let backoff = started.elapsed() / BACKOFF_DIVISOR;
        let delay = check_started.elapsed().max(backoff);
        pause(delay.clamp(MIN_PAUSE, MAX_PAUSE)).await;
    }
}
