//! Reads, once the read index is confirmed and applied.
//!
//! The leader answers in place what concerns one record. For anything else it hands the shell a [`Read`] with a [`Snapshot`] of that
//! moment. The moment lies between the call and its answer, so the read is linearizable however late it is computed.

mod cluster;
mod jobs;
mod lists;
mod logs;
mod pods;
mod status;
mod unplanned;
mod views;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use berth_api::{Request, Response};
use berth_planner::policy::Foreseen;
use berth_planner::{QueueOrder, WaitReason};
use berth_state::{FinishedJob, State, query};
use berth_types::{JobId, MAX_PAGE};

pub(crate) use self::views::Changes;
use crate::agents::AgentsView;
use crate::leader::Leader;
use crate::proposals::Waiter;
use crate::services::ServicesView;
use crate::{Effect, HistoryLookup, Origin};

/// Page size where a client names none.
const DEFAULT_PAGE: u32 = 100;
/// Set in page tokens that point into the history; the rest is a sequence number there.
const HISTORY_PAGE: u64 = 1 << 63;

fn page_size(limit: u32) -> u32 {
    if limit == 0 {
        DEFAULT_PAGE
    } else {
        limit.min(MAX_PAGE)
    }
}

/// How much work an answer is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cost {
    /// Less than handing it to another thread.
    Trivial,
    /// A short answer, which must not wait behind long ones.
    Small,
    /// A long answer, or a search through many records.
    Large,
}

impl Cost {
    /// Of an answer with so many records.
    pub fn of(records: usize) -> Self {
        match records {
            0..=8 => Self::Trivial,
            9..=200 => Self::Small,
            _ => Self::Large,
        }
    }
}

/// The state and the leader's memory at one moment. It shares their records, so taking it costs the same in any cluster.
pub(crate) struct Snapshot {
    pub(crate) state: State,
    pub(crate) waiting: Arc<BTreeMap<JobId, WaitReason>>,
    pub(crate) services: Arc<ServicesView>,
    foreseen: Arc<Foreseen>,
    order: Arc<QueueOrder>,
    agents: AgentsView,
    versions: views::Versions,
    now_ms: u64,
    alarm: Option<String>,
    /// While a restored cluster waits for its nodes: the first of them.
    unheard: Option<String>,
}

/// A confirmed read, with all that its answer needs apart from the history.
pub struct Read {
    /// Who gets the answer.
    pub origin: Origin,
    request: Request,
    snapshot: Snapshot,
}

impl fmt::Debug for Read {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} for {:?}", self.request, self.origin)
    }
}

impl Read {
    /// An estimate for [`Read::answer`].
    pub fn cost(&self) -> Cost {
        let state = &self.snapshot.state;
        match &self.request {
            Request::GetJob { job } => match state.job(*job) {
                Some(job) if job.array.is_some() || job.service.is_some() => Cost::Small,
                Some(job) if let Some(attempt) = &job.attempt => {
                    Cost::of(attempt.tasks.len()).min(Cost::Small)
                }
                _ => Cost::Trivial,
            },
            Request::GetLedger { .. }
            | Request::LocateLogs { .. }
            | Request::GetNode { .. }
            | Request::FindPerson { .. }
            | Request::GetSubscription { .. }
            | Request::ListSecrets { .. }
            | Request::ListKeys { .. }
            | Request::ListWindows => Cost::Trivial,
            Request::Events { since_seq, .. } => {
                Cost::of(state.next_event.saturating_sub(*since_seq) as usize).min(Cost::Small)
            }
            Request::ListJobs(filter) => lists::cost(state, filter),
            Request::ListNodes | Request::Overview(_) => Cost::of(state.nodes.len()),
            Request::ListMessages { .. } => Cost::of(state.outbox.waiting.len()),
            Request::ListHoldings(_)
            | Request::Report { .. }
            | Request::GetTeamUsage { .. }
            | Request::ListScripts { .. }
            | Request::ListUploads => Cost::Large,
            _ => Cost::Small,
        }
    }

    /// The answer.
    ///
    /// # Errors
    /// What to read from the history for [`Read::answer_from`].
    pub fn answer(&self) -> Result<Response, Box<HistoryLookup>> {
        let (snapshot, state) = (&self.snapshot, &self.snapshot.state);
        Ok(match &self.request {
            Request::GetJob { job } if let Some(view) = snapshot.job_view(*job) => {
                Response::Job(Box::new(view))
            }
            Request::Why { job } if let Some(job) = state.job(*job) => {
                Response::Why(snapshot.why(job))
            }
            Request::Why { job } if let Some(view) = query::element_to_come(state, *job) => {
                Response::Why(snapshot.why_to_come(view))
            }
            Request::GetLedger { job } if state.jobs.contains_key(job) => {
                Response::Ledger(query::job_ledger(state, *job, snapshot.now_ms))
            }
            Request::LocateLogs { job, epoch, rank } if let Some(job) = state.job(*job) => {
                logs::locate(state, job, *epoch, *rank)
            }
            Request::GetCurves { job } if state.is_to_come(*job) => {
                Response::Curves(Box::default())
            }
            Request::ListHoldings(wanted) => snapshot.holdings(wanted)?,
            Request::ListJobs(filter) => snapshot.list(filter)?,
            other => match subject(other) {
                Some(job) if state.was_issued(job) => return Err(HistoryLookup::Job(job).into()),
                Some(job) => {
                    Response::Error(crate::errors::unknown_job(job, snapshot.unheard.is_some()))
                }
                None => snapshot.answer_cluster(other),
            },
        })
    }

    /// The answer, given what the history has for the lookup of [`Read::answer`].
    pub fn answer_from(&self, found: &[FinishedJob]) -> Response {
        let state = &self.snapshot.state;
        match (&self.request, found.first()) {
            (Request::ListJobs(filter), _) => lists::finished_page(filter, found),
            (Request::ListHoldings(wanted), _) => {
                views::finished_holdings(wanted, found, state.finished)
            }
            (Request::GetJob { .. }, Some(found)) => {
                Response::Job(Box::new(jobs::with_values(query::finished_view(found))))
            }
            (Request::GetCurves { .. }, Some(found)) => views::finished_curves(found),
            (Request::Why { .. }, Some(found)) => Response::Why(jobs::why_finished(found)),
            (Request::GetLedger { .. }, Some(found)) => jobs::finished_ledger(found),
            (Request::LocateLogs { epoch, rank, .. }, Some(found)) => {
                logs::locate(state, &found.job, *epoch, *rank)
            }
            (other, _) => Response::Error(jobs::without_record(
                state,
                subject(other).unwrap_or_default(),
            )),
        }
    }
}

/// The job of a read that the history answers once the job is over.
fn subject(request: &Request) -> Option<JobId> {
    match request {
        Request::GetJob { job }
        | Request::Why { job }
        | Request::GetCurves { job }
        | Request::GetLedger { job }
        | Request::LocateLogs { job, .. } => Some(*job),
        _ => None,
    }
}

impl Leader<'_> {
    pub(crate) fn snapshot(&self) -> Snapshot {
        Snapshot {
            state: self.state.clone(),
            waiting: Arc::clone(&self.rounds.waiting),
            services: self.services.view(),
            foreseen: Arc::clone(&self.rounds.foreseen),
            order: Arc::clone(&self.rounds.order),
            agents: self.agents.view(),
            versions: self.changes.versions.clone(),
            now_ms: self.now_ms,
            alarm: self.alarm.map(str::to_owned),
            unheard: self
                .awaits_inventories()
                .then(|| self.unheard_nodes().join(", ")),
        }
    }

    /// Answers a confirmed read, or hands it to the shell.
    pub(crate) fn answer(&mut self, call: Waiter, out: &mut Vec<Effect>) {
        let Waiter {
            origin, request, ..
        } = call;
        if let Request::Overview(_) = request {
            self.changes.begin();
        }
        let response = match &request {
            Request::ListPods(asked) => self.list_pods(*asked),
            Request::Route(report) => self.on_gateway_report(report),
            Request::Status => Response::Status(Box::new(self.status_view())),
            Request::GetPolicy => Response::Policy(Box::new(self.policy_view())),
            Request::ExplainPolicy { job } => self.explain_policy(*job),
            Request::GetCurves { job } if let Some(job) = self.state.job(*job) => {
                self.job_curves(job)
            }
            Request::Snapshot => {
                let index = self.applied;
                self.calls.copies.entry(index).or_default().push(origin);
                out.push(Effect::TakeSnapshot {
                    index,
                    state: Box::new(self.state.clone()),
                });
                return;
            }
            _ => {
                let read = Read {
                    origin,
                    request,
                    snapshot: self.snapshot(),
                };
                match (read.cost() == Cost::Trivial).then(|| read.answer()) {
                    Some(Ok(response)) => response,
                    _ => return out.push(Effect::Read(Box::new(read))),
                }
            }
        };
        origin.respond(response, out);
    }
}
