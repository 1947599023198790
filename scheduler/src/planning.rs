//! The policy thread: runs the policy and turns its proposal into a plan, off the event loop.

mod background;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use berth_planner::policy::{ClusterSnapshot, GuardVerdict, Policy};
use berth_planner::{BackgroundPlanner, LARGE_CLUSTER_SIZE, Plan, PlanLimits, Planner};
use berth_replica::Input;
use tracing::{debug, error, info, warn};

use crate::inbox::{InboxMessage, InboxSender};
use crate::service::policies::retirement_notice;
use background::BackgroundThread;

struct RoundRequest {
    round: u64,
    view: Box<ClusterSnapshot>,
}

/// The event loop's handle to the thread. Runs one round at a time, each with a deadline.
pub(crate) struct PolicyThread {
    /// `None` once stopped.
    sender: Option<SyncSender<RoundRequest>>,
    thread: Option<JoinHandle<()>>,
    deadline: Duration,
    /// The number and start time of the round whose deadline is being watched.
    in_flight: Option<(u64, Instant)>,
}

impl PolicyThread {
    /// Starts the thread. `fallbacks` are tried in turn in a round in which `policy` panicked.
    pub(crate) fn start(
        policy: Box<dyn Policy>,
        background: BackgroundPlanner,
        fallbacks: Vec<Box<dyn Policy>>,
        limits: PlanLimits,
        deadline: Duration,
        inbox: InboxSender,
    ) -> std::io::Result<Self> {
        let (sender, requests) = sync_channel(1);
        let mut worker = PolicyWorker {
            background: BackgroundThread::start(background, limits.clone())?,
            policy,
            fallbacks,
            limits,
            planner: Planner::with_background_passes(LARGE_CLUSTER_SIZE),
            inbox,
        };
        let thread = std::thread::Builder::new()
            .name("berth-policy".into())
            .spawn(move || worker.run(&requests))?;
        Ok(Self {
            sender: Some(sender),
            thread: Some(thread),
            deadline,
            in_flight: None,
        })
    }

    /// Starts a round. Returns false if the thread is still busy with an earlier one.
    pub(crate) fn request_plan(
        &mut self,
        round: u64,
        view: Box<ClusterSnapshot>,
        now: Instant,
    ) -> bool {
        let Some(sender) = &self.sender else {
            return false;
        };
        if sender.try_send(RoundRequest { round, view }).is_err() {
            warn!(round, "the policy is still busy with an earlier round");
            return false;
        }
        self.in_flight = Some((round, now));
        true
    }

    pub(crate) fn on_answer(&mut self, round: u64) {
        self.in_flight.take_if(|(pending, _)| *pending == round);
    }

    /// Warns once if a round exceeds its deadline. The late plan is still used: no other is made meanwhile, and its
    /// stale parts are rejected when it is applied.
    pub(crate) fn check_deadline(&mut self, now: Instant) {
        let deadline = self.deadline;
        if let Some((round, started)) = self.in_flight
            && now.duration_since(started) > deadline
        {
            self.in_flight = None;
            warn!(round, ?deadline, "the policy takes longer than it should");
        }
    }

    /// Ends the thread once it is idle. A thread that hangs in a policy is left to the end of the process.
    pub(crate) fn stop(&mut self) {
        self.sender = None;
        if let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) {
            let _ = thread.join();
        }
    }
}

struct PolicyWorker {
    policy: Box<dyn Policy>,
    fallbacks: Vec<Box<dyn Policy>>,
    limits: PlanLimits,
    planner: Planner,
    background: BackgroundThread,
    inbox: InboxSender,
}

impl PolicyWorker {
    fn run(&mut self, requests: &Receiver<RoundRequest>) {
        let mut artifact = String::new();
        while let Ok(RoundRequest { round, view }) = requests.recv() {
            if artifact != view.state.rollout.stage.artifact {
                artifact.clone_from(&view.state.rollout.stage.artifact);
                if let Some(notice) = retirement_notice(&view.state.rollout, &artifact) {
                    warn!(%artifact, "{notice}");
                }
            }
            let started = Instant::now();
            self.background.exchange(&mut self.planner, &view);
            let plan = self.plan(&view);
            debug!(round, plan_us = started.elapsed().as_micros(), "planned");
            if let Some(verdict) = plan.as_ref().and_then(|plan| plan.verdict.as_deref()) {
                log_verdict(round, verdict);
            }
            let plan = plan.map(Box::new);
            // The snapshot shares records with the state. Drop it now, so that the next change need not copy them.
            drop(view);
            let answer = InboxMessage::Input(Input::PolicyAnswer { round, plan });
            if !self.inbox.send_blocking(answer) {
                return;
            }
        }
    }

    /// Returns `None` if the policy and all fallbacks panic.
    fn plan(&mut self, view: &ClusterSnapshot) -> Option<Plan> {
        let name = self.policy.name().to_owned();
        let planner = &mut self.planner;
        let limits = &self.limits;
        try_plan(planner, &name, self.policy.as_mut(), view, limits).or_else(|| {
            // A fallback sees few rounds, and must not overwrite what the policy has learned.
            let limits = PlanLimits {
                export_learned_state: false,
                ..limits.clone()
            };
            let mut fallbacks = self.fallbacks.iter_mut();
            fallbacks.find_map(|fallback| {
                try_plan(planner, "the fallback", fallback.as_mut(), view, &limits)
            })
        })
    }
}

/// Logs the guard's verdict on the learned policy.
fn log_verdict(round: u64, verdict: &GuardVerdict) {
    let fallback = verdict.fallback.map(|fallback| fallback.as_str());
    let jobs = verdict.jobs;
    let differing = verdict.differing;
    let regret = verdict.regret;
    match fallback {
        Some(fallback) => info!(round, fallback, regret, "fell back from the learned policy"),
        None => debug!(
            round,
            jobs, differing, regret, "evaluated the learned policy"
        ),
    }
    if let Some(reason) = &verdict.demotion {
        warn!(round, reason, "the learned policy should be demoted");
    }
}

fn try_plan(
    planner: &mut Planner,
    name: &str,
    policy: &mut dyn Policy,
    view: &ClusterSnapshot,
    limits: &PlanLimits,
) -> Option<Plan> {
    // A policy that panicked can be reused: its state consists of estimates, which a partial update only makes less
    // accurate. An interrupted planner starts afresh.
    catch_unwind(AssertUnwindSafe(|| planner.decide(policy, view, limits)))
        .inspect_err(|_| error!(policy = name, round = view.round, "the policy panicked"))
        .ok()
}
