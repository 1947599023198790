//! The policy thread: asks the policy and makes a plan of its answer, off the event loop.

mod reviews;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use berth_planner::policy::{Policy, Verdict, View};
use berth_planner::{LARGE_CLUSTER, Plan, PlanLimits, Reviewer};
use berth_replica::Input;
use tracing::{debug, error, info, warn};

use crate::inbox::{Inbox, Message};

struct Question {
    round: u64,
    view: Box<View>,
}

/// The event loop's side: one question at a time, each with a deadline.
pub(crate) struct Planning {
    sender: Option<SyncSender<Question>>,
    thread: Option<JoinHandle<()>>,
    deadline: Duration,
    asked: Option<(u64, Instant)>,
}

impl Planning {
    /// Starts the thread. `fallback` answers a round in which `policy` panicked.
    pub(crate) fn start(
        policy: Box<dyn Policy>,
        reviewer: Reviewer,
        fallback: Box<dyn Policy>,
        limits: PlanLimits,
        deadline: Duration,
        inbox: Inbox,
    ) -> std::io::Result<Self> {
        let (sender, questions) = sync_channel(1);
        let mut planner = Planner {
            reviews: reviews::Reviews::start(reviewer, limits.clone())?,
            policy,
            fallback,
            limits,
            planner: berth_planner::Planner::with_reviews(LARGE_CLUSTER),
            inbox,
        };
        let thread = std::thread::Builder::new()
            .name("berth-policy".into())
            .spawn(move || planner.run(&questions))?;
        Ok(Self {
            sender: Some(sender),
            thread: Some(thread),
            deadline,
            asked: None,
        })
    }

    /// Asks. False if the thread is still busy with a question that it was too late for.
    pub(crate) fn ask(&mut self, round: u64, view: Box<View>, now: Instant) -> bool {
        let Some(sender) = &self.sender else {
            return false;
        };
        if sender.try_send(Question { round, view }).is_err() {
            warn!(round, "the policy is still busy with an earlier round");
            return false;
        }
        self.asked = Some((round, now));
        true
    }

    /// The policy has answered this round.
    pub(crate) fn answered(&mut self, round: u64) {
        self.asked.take_if(|(asked, _)| *asked == round);
    }

    /// Says so, once, if a round takes too long. Its plan counts all the same: nobody else makes one meanwhile, and what does not
    /// hold any more is refused where it is applied.
    pub(crate) fn watch(&mut self, now: Instant) {
        let deadline = self.deadline;
        let late = (self.asked).take_if(|(_, since)| now.duration_since(*since) > deadline);
        if let Some((round, _)) = late {
            warn!(round, ?deadline, "the policy takes longer than it should");
        }
    }

    /// Ends the thread once it is idle. One that hangs in a policy is left to the end of the process.
    pub(crate) fn stop(&mut self) {
        self.sender = None;
        if let Some(thread) = self.thread.take_if(|t| t.is_finished()) {
            let _ = thread.join();
        }
    }
}

struct Planner {
    policy: Box<dyn Policy>,
    fallback: Box<dyn Policy>,
    limits: PlanLimits,
    planner: berth_planner::Planner,
    reviews: reviews::Reviews,
    inbox: Inbox,
}

impl Planner {
    fn run(&mut self, questions: &Receiver<Question>) {
        while let Ok(Question { round, view }) = questions.recv() {
            let started = Instant::now();
            self.reviews.exchange(&mut self.planner, &view);
            let plan = self.plan(&view);
            debug!(round, plan_us = started.elapsed().as_micros(), "planned");
            if let Some(verdict) = plan.as_ref().and_then(|plan| plan.verdict.as_deref()) {
                tell(round, verdict);
            }
            let plan = plan.map(Box::new);
            // The view shares records with the state: let go of them before the next change would copy them.
            drop(view);
            if !self
                .inbox
                .send_blocking(Message::Input(Input::PolicyAnswer { round, plan }))
            {
                return;
            }
        }
    }

    fn plan(&mut self, view: &View) -> Option<Plan> {
        let name = self.policy.name().to_owned();
        let (planner, limits) = (&mut self.planner, &self.limits);
        attempt(planner, &name, self.policy.as_mut(), view, limits).or_else(|| {
            let fallback = self.fallback.as_mut();
            attempt(planner, "the fallback", fallback, view, limits)
        })
    }
}

/// What came of the learned policy.
fn tell(round: u64, verdict: &Verdict) {
    let fallback = verdict.fallback.map(|fallback| fallback.as_str());
    let (jobs, differing, regret) = (verdict.jobs, verdict.differing, verdict.regret);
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

fn attempt(
    planner: &mut berth_planner::Planner,
    name: &str,
    policy: &mut dyn Policy,
    view: &View,
    limits: &PlanLimits,
) -> Option<Plan> {
    // A policy that panicked is asked again next round: what it remembers are estimates, and half a lesson more or less only
    // makes them worse. A planner that was interrupted begins anew.
    catch_unwind(AssertUnwindSafe(|| planner.decide(policy, view, limits)))
        .map_err(|_| error!(policy = name, round = view.round, "the policy panicked"))
        .ok()
}
