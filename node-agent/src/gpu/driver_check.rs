//! What a new process meets at the driver. After an upgrade of its libraries, the long-lived probe goes on while new processes fail.

use tokio::process::Child;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use crate::gpu::location::Location;
use crate::gpu::protocol::Line;
use crate::gpu::supervisor::{Settings, read, retired};

/// The way to ask for checks.
#[derive(Debug)]
pub(crate) struct Checks(watch::Sender<u64>);

impl Checks {
    /// Has `answer` called with the newest number that was asked for before each check, and the driver's words if it refused.
    pub(crate) fn start(
        settings: Settings,
        answer: impl Fn(u64, Option<String>) + Send + 'static,
    ) -> Self {
        let (sender, mut asked) = watch::channel(0);
        tokio::spawn(async move {
            let mut fault = None;
            while asked.changed().await.is_ok() {
                let number = *asked.borrow_and_update();
                let mut command = settings.command();
                // No GPU has this number, so none is opened that is to be reset.
                let Ok(mut child) = command.arg(format!("--only={}", u16::MAX)).spawn() else {
                    continue;
                };
                // A driver that hangs is the long-lived probe's to find.
                if let Ok(Some(verdict)) = timeout(settings.deadline, verdict(&mut child)).await {
                    fault = verdict.err().map(|why| match settings.location() {
                        Location::Awaited => "the GPU Operator's driver is not ready".to_owned(),
                        Location::At(_) | Location::System => why,
                    });
                }
                answer(number, fault.clone());
                if let Some(mut child) = retired(child).await {
                    let _ = child.wait().await;
                }
            }
        });
        Self(sender)
    }

    /// Asks for a check. Those that are asked for while one runs share the next.
    pub(crate) fn ask(&self, number: u64) {
        self.0.send_modify(|newest| *newest = number.max(*newest));
    }
}

async fn verdict(child: &mut Child) -> Option<Result<(), String>> {
    let (lines, mut said) = mpsc::channel(1);
    tokio::spawn(read(child.stdout.take()?, lines));
    loop {
        match said.recv().await?.ok()? {
            Line::Driver(_) => return Some(Ok(())),
            Line::Failed { why } => return Some(Err(why)),
            _ => {}
        }
    }
}
