//! Work that grows with the cluster runs beside the rounds, where it delays no start: sizes of elastic jobs, the guard's comparison,
//! expected starts, the order that people see, and first-come turns.
//!
//! ```text
//! Planner::decide --view--> Reviewer::review (another thread, another instance of the policy)
//!        ^------------------ Planner::heed: the next plan carries what still holds
//! ```
//!
//! On a small cluster all this takes little, and the round does it.

use berth_state::{Job, Notes, Table};
use berth_types::JobId;

use crate::policy::{Approval, Duty, Policy, Proposal, ProposedBundle, View};
use crate::round::Round;
use crate::{IDLE_PAUSE_MS, Plan, PlanLimits, Planner};

/// From so many nodes and unfinished jobs together, a master has reviews.
pub const LARGE_CLUSTER: usize = 2_000;

/// How often a round of a large cluster goes through the whole queue, and tells why jobs wait.
const FULL_PASS_EVERY_MS: u64 = 400;

/// What the planner leaves out of a round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Omitted {
    /// What a [`Reviewer`] does.
    pub(crate) review: bool,
    /// New loans, which come with the first round after a review.
    pub(crate) loans: bool,
    /// Why jobs wait, and jobs beyond the [queue depth](crate::queues::depth), until this time.
    pub(crate) full_pass_until_ms: Option<u64>,
}

/// What a review has found.
#[derive(Debug, Default)]
pub struct Review {
    /// As it has seen them.
    jobs: Table<JobId, Job>,
    series: u64,
    resizes: Vec<ProposedBundle>,
    approval: Option<Approval>,
    /// Without bundles.
    findings: Plan,
}

/// A view that is to be reviewed.
#[derive(Debug)]
pub struct ReviewRequest {
    view: View,
    series: u64,
}

/// The planner's side.
#[derive(Debug, Default)]
pub(crate) struct Reviews {
    from_size: Option<usize>,
    is_on: bool,
    /// Counts up whenever reviews begin anew, which voids earlier ones.
    series: u64,
    approval: Option<Approval>,
    unread: Option<Review>,
    full_pass_ms: u64,
}

impl Reviews {
    pub(crate) fn restart(&mut self) {
        *self = Self {
            from_size: self.from_size,
            series: self.series + 1,
            ..Self::default()
        };
    }

    /// What policy and planner do in this round, and the review that it carries out.
    pub(crate) fn begin(&mut self, view: &View) -> (Duty, Omitted, Option<Review>) {
        // They end only at half the size, so that a cluster near the threshold does not flap.
        let size = (view.state.jobs.len() + view.state.nodes.len()) << usize::from(self.is_on);
        if self.from_size.is_none_or(|from| size < from) {
            if self.is_on {
                self.restart();
            }
            return (Duty::All, Omitted::default(), None);
        }
        self.is_on = true;
        let is_quick = view.now_ms.abs_diff(self.full_pass_ms) < FULL_PASS_EVERY_MS;
        if !is_quick {
            self.full_pass_ms = view.now_ms;
        }
        let omitted = Omitted {
            review: true,
            loans: self.unread.is_none(),
            full_pass_until_ms: is_quick.then_some(self.full_pass_ms + FULL_PASS_EVERY_MS),
        };
        (Duty::Starts(self.approval), omitted, self.unread.take())
    }
}

impl Review {
    /// True if a job has neither started, stopped nor been updated since the review.
    fn is_current(&self, view: &View, id: JobId) -> bool {
        let stage = |job: &Job| {
            (
                job.epoch,
                job.is_pending(),
                job.attempt.as_ref().map(|attempt| attempt.size()),
            )
        };
        self.jobs
            .get(&id)
            .zip(view.state.job(id))
            .is_some_and(|(then, now)| stage(then) == stage(now) && then.spec == now.spec)
    }

    /// The planner checks these like any other bundle.
    pub(crate) fn propose(&mut self, view: &View, proposal: &mut Proposal) {
        if self
            .approval
            .is_none_or(|approval| approval.serial == view.state.rollout.serial)
        {
            let resizes = std::mem::take(&mut self.resizes).into_iter();
            proposal.bundles.extend(resizes.filter(|bundle| {
                bundle
                    .actions
                    .iter()
                    .all(|action| self.is_current(view, action.job()))
            }));
        }
    }

    pub(crate) fn report(self, view: &View, plan: &mut Plan) {
        plan.turns.extend(
            self.findings
                .turns
                .iter()
                .filter(|id| self.is_current(view, **id)),
        );
        plan.verdict = plan.verdict.take().or(self.findings.verdict);
        (plan.foreseen, plan.order) = (self.findings.foreseen, self.findings.order);
        if let Some(notes) = self.findings.notes {
            plan.notes.get_or_insert_default().splice(..0, notes);
        }
    }
}

impl Planner {
    /// One that leaves the slow work to a [`Reviewer`] once there are so many nodes and unfinished jobs together.
    pub fn with_reviews(from_size: usize) -> Self {
        Self {
            reviews: Reviews {
                from_size: Some(from_size),
                ..Reviews::default()
            },
            ..Self::default()
        }
    }

    /// What an idle reviewer is to do with this view, if the last round has left anything to it.
    pub fn review_request(&self, view: &View) -> Option<ReviewRequest> {
        self.reviews.is_on.then(|| ReviewRequest {
            view: view.clone(),
            series: self.reviews.series,
        })
    }

    /// Takes a finished review for the next round.
    pub fn heed(&mut self, review: Review) {
        if review.series == self.reviews.series {
            self.reviews.approval = review.approval;
            self.reviews.unread = Some(review);
        }
    }

    /// Only rounds collect reviews, so they go on while no job waits.
    pub(crate) fn wake_for_review(view: &View, plan: &mut Plan) {
        plan.wake_ms = Some(
            plan.wake_ms
                .unwrap_or(u64::MAX)
                .min(view.now_ms + IDLE_PAUSE_MS),
        );
    }
}

/// Reviews one view after the other, with an instance of the policy that does nothing else.
pub struct Reviewer {
    policy: Box<dyn Policy>,
    planner: Planner,
    series: Option<u64>,
}

impl Reviewer {
    /// With a policy that is configured like that of the rounds.
    pub fn new(policy: Box<dyn Policy>) -> Self {
        Self {
            policy,
            planner: Planner::new(),
            series: None,
        }
    }

    /// Lets go of the last view, whose jobs may have ended long ago. The next review begins anew.
    pub fn forget(&mut self) {
        (self.planner, self.series) = (Planner::new(), None);
        self.policy.recall(&Notes::default());
    }

    /// Takes time in proportion to the cluster's size.
    pub fn review(
        &mut self,
        ReviewRequest { view, series }: ReviewRequest,
        limits: &PlanLimits,
    ) -> Review {
        let (policy, planner) = (&mut *self.policy, &mut self.planner);
        // Unset meanwhile, so that the review after one that has panicked begins anew.
        if self.series.take() != Some(series) {
            *planner = Planner::new();
            policy.recall(&view.state.notes);
        }
        policy.set_duty(Duty::Review);
        let (mut proposal, notes) = planner.consult(policy, &view, limits);
        let mut round = Round::new(&view, limits, &mut planner.cache, &mut planner.index);
        if view.state.has_guarantees() {
            round.find_all_turns();
        }
        let mut findings = Plan {
            verdict: proposal.verdict.take(),
            notes,
            ..round.finish()
        };
        if limits.explain {
            findings.foreseen = policy.foresee(&view);
            findings.order = planner.order(&view, &proposal, &findings);
        }
        self.series = Some(series);
        Review {
            jobs: view.state.jobs,
            series,
            resizes: proposal.resizes,
            approval: proposal.approval,
            findings,
        }
    }
}
