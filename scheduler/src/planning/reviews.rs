//! The review thread: on a large cluster, it does the slow part of planning beside the rounds.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, SyncSender, channel, sync_channel};
use std::time::Duration;

use berth_planner::{PlanLimits, Planner, Review, ReviewRequest, Reviewer, View};
use rustix::time::{ClockId, clock_gettime};
use tracing::{debug, error};

/// Pause after a review: at least so long, and so many times its CPU time.
const LEAST_PAUSE: Duration = Duration::from_millis(200);
const PAUSE_FACTOR: u32 = 3;
/// After so long without a request, the cluster is small again or another master leads.
const IDLE: Duration = Duration::from_secs(60);
/// Rounds and Raft go first where cores are scarce.
const NICENESS: i32 = 10;

/// The policy thread's side. The thread ends once this is dropped.
pub(super) struct Reviews {
    requests: SyncSender<ReviewRequest>,
    finished: Receiver<Review>,
}

impl Reviews {
    pub(super) fn start(mut reviewer: Reviewer, limits: PlanLimits) -> std::io::Result<Self> {
        // Without a buffer, so that no view grows old while it waits.
        let (requests, incoming) = sync_channel(0);
        let (sender, finished) = channel();
        std::thread::Builder::new()
            .name("berth-review".into())
            .spawn(move || {
                // On Linux, this concerns the calling thread alone.
                let _ = rustix::process::nice(NICENESS);
                while let Ok(request) = incoming.recv_timeout(IDLE).or_else(|_| {
                    reviewer.forget();
                    incoming.recv()
                }) {
                    let began = cpu_time();
                    match catch_unwind(AssertUnwindSafe(|| reviewer.review(request, &limits))) {
                        Ok(review) => _ = sender.send(review),
                        Err(_) => error!("the policy panicked in a review"),
                    }
                    let took = cpu_time().saturating_sub(began);
                    debug!(review_us = took.as_micros(), "reviewed");
                    std::thread::sleep(LEAST_PAUSE.max(took * PAUSE_FACTOR));
                }
            })?;
        Ok(Self { requests, finished })
    }

    /// Before a round: hands the planner a finished review. Otherwise the thread gets this view, if it is idle.
    ///
    /// A view that a review is about to change is not worth another.
    pub(super) fn exchange(&self, planner: &mut Planner, view: &View) {
        if let Ok(review) = self.finished.try_recv() {
            planner.heed(review);
        } else if let Some(request) = planner.review_request(view) {
            let _ = self.requests.try_send(request);
        }
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime)
        .try_into()
        .unwrap_or_default()
}
