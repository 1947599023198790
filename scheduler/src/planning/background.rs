//! Background passes: on a large cluster, this thread does the slow part of planning alongside the scheduling rounds.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::time::Duration;

use berth_planner::{
    BackgroundPassRequest, BackgroundPassResult, BackgroundPlanner, ClusterSnapshot, PlanLimits,
    Planner,
};
use rustix::time::{ClockId, clock_gettime};
use tracing::{debug, error};

/// Minimum pause after a pass. Otherwise the pause is `PAUSE_FACTOR` times the pass's CPU time.
const MIN_PAUSE: Duration = Duration::from_millis(200);
const PAUSE_FACTOR: u32 = 3;
/// Cached state is dropped after this long without a request, when the cluster is small again or another master leads.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A lower priority, so that scheduling rounds and Raft take precedence when cores are scarce.
const NICENESS: i32 = 10;

/// The policy thread's handle. The background thread ends once this is dropped.
pub(super) struct BackgroundThread {
    requests: SyncSender<BackgroundPassRequest>,
    finished: Receiver<BackgroundPassResult>,
}

impl BackgroundThread {
    pub(super) fn start(planner: BackgroundPlanner, limits: PlanLimits) -> std::io::Result<Self> {
        // Unbuffered, so that no snapshot goes stale in the queue.
        let (requests, incoming) = sync_channel(0);
        let (sender, finished) = channel();
        std::thread::Builder::new()
            .name("berth-review".into())
            .spawn(move || run_passes(planner, &limits, &incoming, &sender))?;
        Ok(Self { requests, finished })
    }

    /// Called before a round. Hands a finished pass to the planner, or else offers `view` to the thread if that is
    /// idle.
    ///
    /// It never does both: a snapshot that one pass is about to change is not worth another pass.
    pub(super) fn exchange(&self, planner: &mut Planner, view: &ClusterSnapshot) {
        if let Ok(result) = self.finished.try_recv() {
            planner.accept_background_result(result);
        } else if let Some(request) = planner.background_request(view) {
            let _ = self.requests.try_send(request);
        }
    }
}

fn run_passes(
    mut planner: BackgroundPlanner,
    limits: &PlanLimits,
    requests: &Receiver<BackgroundPassRequest>,
    results: &Sender<BackgroundPassResult>,
) {
    // On Linux, this affects only the calling thread.
    let _ = rustix::process::nice(NICENESS);
    loop {
        let mut received = requests.recv_timeout(IDLE_TIMEOUT).ok();
        if received.is_none() {
            planner.reset();
            received = requests.recv().ok();
        }
        let Some(request) = received else { return };

        let began = cpu_time();
        match catch_unwind(AssertUnwindSafe(|| planner.run_pass(request, limits))) {
            Ok(result) => _ = results.send(result),
            Err(_) => error!("the policy panicked in a review"),
        }
        let cpu_used = cpu_time().saturating_sub(began);
        debug!(review_us = cpu_used.as_micros(), "reviewed");
        std::thread::sleep(MIN_PAUSE.max(cpu_used * PAUSE_FACTOR));
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime)
        .try_into()
        .unwrap_or_default()
}
