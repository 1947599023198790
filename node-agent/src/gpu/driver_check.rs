//! Checks that a new process can use the GPU driver. After the driver's libraries are upgraded, the long-lived probe
//! keeps working while new processes fail.

use tokio::process::Child;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use crate::gpu::location::DriverLocation;
use crate::gpu::protocol::ProbeMessage;
use crate::gpu::supervisor::{ProbeSettings, kill_and_reap, read_messages};

/// Handle for requesting driver checks. Its channel holds the highest check ID requested so far.
#[derive(Debug)]
pub(crate) struct DriverChecker(watch::Sender<u64>);

impl DriverChecker {
    /// Starts the checker. After each check, `on_result` gets the highest ID requested before the check began, and the
    /// driver's error, if any.
    pub(crate) fn start(
        settings: ProbeSettings,
        on_result: impl Fn(u64, Option<String>) + Send + 'static,
    ) -> Self {
        let (sender, mut requests) = watch::channel(0);
        tokio::spawn(async move {
            let mut fault = None;
            while requests.changed().await.is_ok() {
                let check_id = *requests.borrow_and_update();
                let mut command = settings.command();
                // No GPU has this index, so the check cannot open a GPU that is awaiting a reset.
                let mut child = match command.arg(format!("--only={}", u16::MAX)).spawn() {
                    Ok(child) => child,
                    Err(error) => {
                        tracing::warn!(%error, "cannot start a check of the GPU driver");
                        // A failed spawn says nothing about the driver, so the last verdict stands.
                        on_result(check_id, fault.clone());
                        continue;
                    }
                };
                // Detecting a hung driver is left to the long-lived probe.
                let verdict = timeout(settings.deadline, read_verdict(&mut child)).await;
                if let Ok(Some(verdict)) = verdict {
                    fault = verdict.err().map(|reason| explain(&settings, reason));
                }
                on_result(check_id, fault.clone());
                // Wait for a stuck check before starting another, so that they cannot pile up.
                if let Some(mut stuck) = kill_and_reap(child).await {
                    let _ = stuck.wait().await;
                }
            }
        });
        Self(sender)
    }

    /// Requests a check. Requests made while one is running share the next.
    pub(crate) fn request(&self, check_id: u64) {
        self.0.send_modify(|newest| *newest = check_id.max(*newest));
    }
}

/// Replaces the probe's error if the cause is that the GPU Operator has no driver ready.
fn explain(settings: &ProbeSettings, reason: String) -> String {
    match settings.location() {
        DriverLocation::AwaitingOperator => "the GPU Operator's driver is not ready".to_owned(),
        DriverLocation::Path(_) | DriverLocation::System => reason,
    }
}

/// Reads whether the probe could load the driver; `None` if its output ends or is malformed before that.
async fn read_verdict(child: &mut Child) -> Option<Result<(), String>> {
    let (sender, mut messages) = mpsc::channel(1);
    tokio::spawn(read_messages(child.stdout.take()?, sender));
    loop {
        match messages.recv().await?.ok()? {
            ProbeMessage::Driver(_) => return Some(Ok(())),
            ProbeMessage::Failed { reason } => return Some(Err(reason)),
            _ => {}
        }
    }
}
