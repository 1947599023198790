//! From calls to commands, from results to answers, and reads answered from the state.

mod changes;
mod kinds;
mod logs;
mod pods;
mod status;
mod unplanned;
mod views;

use berth_api::{Request, Response, WhyView};
use berth_types::{
    ApiError, AttemptPhase, ErrorKind, JobChange, JobFilter, JobId, JobState, JobView, MAX_PAGE,
    NodeId, Outcome,
};

use self::changes::{change_text, changed_text};
use self::logs::locate;
pub(super) use self::views::Changes;
use super::agents::{by_operator, saves_first};
use super::calls::Origin;
use super::leader::Leader;
use super::proposals::Waiter;
use super::{Effect, HistoryLookup, Replica};
use berth_state::apply::{CommandResult, Rejection};
use berth_state::command::{Command, JobOrder, PolicyOrder, ServiceOrder};
use berth_state::query;
use berth_state::{FinishedJob, Job, State};

/// Page size where a client names none.
const DEFAULT_PAGE: u32 = 100;
/// Set in page tokens that point into the history; the rest is a sequence number there.
const HISTORY_PAGE: u64 = 1 << 63;
/// Set in page tokens of a list in the order of turns; the rest is how many jobs came before.
const TURN_PAGE: u64 = 1 << 62;

pub(super) fn not_found(reason: &str, message: String, hint: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::NotFound, reason, message, hint)
}

pub(super) fn no_such_job(job: JobId) -> ApiError {
    not_found(
        "JOB_NOT_FOUND",
        format!("job {job} does not exist"),
        "list jobs with `berth jobs`",
    )
}

/// The answer to a caller whose command was carried out or refused.
pub(super) fn response_to(
    state: &berth_state::State,
    request: &Request,
    result: &CommandResult,
) -> Response {
    match result {
        CommandResult::Submitted { job, duplicate } => {
            super::submission::answer(request, *job, *duplicate)
        }
        CommandResult::Rejected(Rejection::AlreadyFinished(job))
            if !needs_live_job(request) && !state.is_to_come(*job) =>
        {
            Response::Done(format!("job {job} had ended already"))
        }
        CommandResult::Rejected(rejection) => {
            let mut error = rejection.to_api();
            // Who named a node should not be told its number.
            if let (Request::FenceNode { name }, Rejection::NodeNotLost(_)) = (request, rejection) {
                error.message = format!("node {name} is not marked lost");
            }
            Response::Error(error)
        }
        CommandResult::CertificateIssued {
            serial,
            issued_ms,
            expires_ms,
        } => Response::CertificateIssued {
            serial: *serial,
            issued_ms: *issued_ms,
            expires_ms: *expires_ms,
        },
        CommandResult::Done
            if let Request::Scale { job, .. } = request
                && let Some(spec) = state.job(*job).and_then(|job| job.spec.service.as_ref()) =>
        {
            Response::Done(format!(
                "service {job} is set to {} replicas",
                spec.replicas_text()
            ))
        }
        CommandResult::Done
            if let Request::ChangeJob { job, change, .. } = request
                && let Some(job) = state.job(*job) =>
        {
            Response::Done(changed_text(state, job, change))
        }
        CommandResult::Done | CommandResult::Bundles(_) => Response::Done(done_text(request)),
    }
}

/// A job as a list has it.
fn listed(filter: &JobFilter, mut view: JobView) -> JobView {
    if !filter.steps {
        view.steps = Vec::new();
    }
    view
}

/// True for what has not come about if the job is over.
fn needs_live_job(request: &Request) -> bool {
    use JobChange::{Amend, BeginStep, Requeue, Revise, Signal, TimeLimit, Update};
    matches!(
        request,
        Request::ChangeJob {
            change: Requeue { .. }
                | TimeLimit { .. }
                | BeginStep(_)
                | Signal(..)
                | Amend(_)
                | Revise(_)
                | Update(_),
            ..
        }
    )
}

fn done_text(request: &Request) -> String {
    match request {
        Request::Cancel { job, .. } => format!("job {job} is cancelled"),
        Request::ChangeJob { job, change, .. } => change_text(*job, change),
        Request::Scale {
            job,
            min_workers,
            max_workers,
            ..
        } => super::scaling::done_text(*job, &(*min_workers..=*max_workers)),
        Request::SetDrain {
            name,
            drain: Some(drain),
        } if drain.evict => {
            format!("node {name} takes no new work and its jobs move where they fit")
        }
        Request::SetDrain {
            name,
            drain: Some(_),
        } => format!("node {name} takes no new work; what runs may finish"),
        Request::SetDrain { name, drain: None } => format!("node {name} is no longer drained"),
        Request::FenceNode { name } => {
            format!("node {name} is fenced; its jobs may start elsewhere")
        }
        Request::SetHealth { name, gpu, order } => {
            super::orders::done_text(name, gpu.as_deref(), order)
        }
        Request::AddMaster {
            id,
            replaces: Some(old),
            ..
        } => {
            format!(
                "master {id} joins as a learner, votes once it has caught up, and then replaces master {old}"
            )
        }
        Request::AddMaster { id, .. } => {
            format!("master {id} joins as a learner and votes once it has caught up")
        }
        Request::RemoveMaster { id } => format!("master {id} is removed"),
        Request::OrderMessages(order) => crate::messages::done_text(order),
        Request::SetQueue { name, .. } => format!("the settings of queue {name} are in effect"),
        Request::SetWindow(window) => format!("reservation {} is set", window.name),
        Request::DeleteWindow(name) => format!("reservation {name} is deleted"),
        Request::DeleteQueue { name } => {
            format!("the settings of queue {name} are deleted; its jobs use those of `default`")
        }
        Request::ChangePolicy { change, .. } => super::rollout::done_text(change),
        Request::RevokeCertificates { identity } => format!(
            "every certificate of {identity} is revoked, and its connections end; a new join token for this name lets it in again"
        ),
        _ => "done".to_owned(),
    }
}

fn about_certificates(request: &Request) -> Option<Command> {
    match request {
        Request::IssueCertificate {
            identity,
            lifetime_ms,
            grant,
        } => Some(Command::IssueCertificate {
            identity: identity.clone(),
            lifetime_ms: *lifetime_ms,
            grant: *grant,
        }),
        Request::SetWindow(window) => Some(Command::SetWindow(std::sync::Arc::clone(window))),
        Request::DeleteWindow(name) => Some(Command::DeleteWindow(name.clone())),
        Request::RevokeCertificates { identity } => Some(Command::RevokeCertificates {
            identity: identity.clone(),
        }),
        _ => None,
    }
}

impl Leader<'_> {
    /// The command that a call asks for; `None` for a read.
    pub(super) fn command_of(&self, request: &Request) -> Option<Result<Command, ApiError>> {
        let refusal = self.check_addresses(request).err();
        if let Some(error) = refusal.or_else(|| kinds::refusal(self.state, request)) {
            return Some(Err(error));
        }
        Some(match request {
            Request::OrderMessages(order) => Ok(Command::OrderMessages(order.clone())),
            Request::Submit { key, spec } => self.submission(*key, spec),
            Request::SubmitWorkflow {
                key,
                workflow,
                earlier,
            } => self.workflow_submission(*key, workflow, earlier),
            Request::Cancel { job, user } => self.known(*job).map(|job| Command::CancelJob {
                job,
                user: user.clone(),
            }),
            Request::Scale {
                job,
                group,
                min_workers,
                max_workers,
                user,
            } => self.scaling(*job, group.as_deref(), *min_workers..=*max_workers, user),
            Request::ChangeJob { job, change, user } => self.known(*job).and_then(|job| {
                let (change, user) = (self.admitted_anew(job, change)?, user.clone());
                Ok(Command::ChangeJob(JobOrder { job, change, user }))
            }),
            Request::SetDrain { name, drain } => {
                let node = self.check_is_staying(name).and(self.node_id(name));
                node.map(|node| Command::SetDrain {
                    node,
                    drain: drain.as_ref().map(by_operator),
                })
            }
            Request::FenceNode { name } => self.node_id(name).map(|node| Command::FenceNode {
                node,
                by_operator: true,
            }),
            Request::SetHealth { name, gpu, order } => {
                self.health_order(name, gpu.as_deref(), order)
            }
            Request::SetQueue { name, change } => Ok(Command::SetQueue {
                name: name.clone(),
                change: change.clone(),
            }),
            Request::DeleteQueue { name } => Ok(Command::DeleteQueue { name: name.clone() }),
            Request::ChangePolicy {
                change,
                reason,
                user,
            } => Ok(Command::ChangePolicy(PolicyOrder {
                change: change.clone(),
                reason: reason.clone(),
                user: user.clone(),
            })),
            Request::ChangeSecret(change) => Ok(Command::ChangeSecret(change.clone())),
            Request::ResealScript(script) => Ok(Command::ResealScript(script.clone())),
            Request::ChangeKey(key) => Ok(Command::Serve(ServiceOrder::ChangeKey(key.clone()))),
            Request::ReportPods(report) => Ok(Command::RecordPods(report.clone())),
            Request::RecordSupply(note) => Ok(Command::RecordSupply(note.clone())),
            _ => return about_certificates(request).map(Ok),
        })
    }

    fn known(&self, job: JobId) -> Result<JobId, ApiError> {
        let exists = self.state.was_issued(job);
        exists.then_some(job).ok_or_else(|| self.unknown_job(job))
    }

    /// After a restore, nodes may yet report it.
    fn unknown_job(&self, job: JobId) -> ApiError {
        if !self.awaits_inventories() {
            return no_such_job(job);
        }
        let text = format!(
            "job {job} is not in the backup, and not all nodes have reported what they run"
        );
        ApiError::new(
            ErrorKind::Unavailable,
            "RESTORING",
            text,
            "try again in a while",
        )
    }

    pub(super) fn node_id(&self, name: &str) -> Result<NodeId, ApiError> {
        let found = self.state.node_ids.get(name).copied();
        found.ok_or_else(|| {
            not_found(
                "NODE_NOT_FOUND",
                format!("node `{name}` does not exist"),
                "list nodes with `berth nodes`",
            )
        })
    }

    /// Answers a confirmed read.
    pub(super) fn answer(&mut self, call: Waiter, out: &mut Vec<Effect>) {
        let Waiter {
            origin, request, ..
        } = call;
        let response = match &request {
            Request::GetJob { job } => match self.state.job(*job) {
                Some(record) => Response::Job(Box::new(self.view_of(record))),
                None if let Some(view) = query::element_to_come(self.state, *job) => {
                    Response::Job(Box::new(with_values(view)))
                }
                None => return self.look_up_job(*job, origin, request, out),
            },
            Request::Why { job } => match self.state.job(*job) {
                Some(record) => Response::Why(self.why(record)),
                None if let Some(view) = query::element_to_come(self.state, *job) => {
                    Response::Why(self.why_to_come(view))
                }
                None => return self.look_up_job(*job, origin, request, out),
            },
            Request::GetLedger { job } if self.state.jobs.contains_key(job) => {
                Response::Ledger(query::job_ledger(self.state, *job, self.now_ms))
            }
            Request::GetLedger { job } => return self.look_up_job(*job, origin, request, out),
            Request::LocateLogs { job, epoch, rank } => match self.state.job(*job) {
                Some(record) => locate(self.state, record, *epoch, *rank),
                None => return self.look_up_job(*job, origin, request, out),
            },
            Request::GetCurves { job } => match self.state.job(*job) {
                Some(record) => self.job_curves(record),
                None if self.state.is_to_come(*job) => Response::Curves(Box::default()),
                None => return self.look_up_job(*job, origin, request, out),
            },
            Request::Overview(wanted) => self.overview(wanted),
            Request::ListHoldings(wanted) => match self.holdings(wanted) {
                Ok(page) => page,
                Err(lookup) => return self.look_up(lookup, origin, request, out),
            },
            Request::ListScripts { after } => {
                Response::Scripts(super::secrets::scripts(self.state, *after))
            }
            Request::ListPods(asked) => self.list_pods(*asked),
            Request::Route(report) => self.on_gateway_report(report),
            Request::ListJobs(filter) => match self.list(filter, out, origin, &request) {
                Some(response) => response,
                None => return,
            },
            Request::Snapshot => {
                let index = self.applied;
                self.calls.copies.entry(index).or_default().push(origin);
                out.push(Effect::TakeSnapshot {
                    index,
                    state: Box::new(self.state.clone()),
                });
                return;
            }
            other => self.answer_cluster(other),
        };
        origin.respond(response, out);
    }

    /// Reads about nodes, masters and events.
    fn answer_cluster(&self, request: &Request) -> Response {
        match request {
            Request::ListNodes => Response::Nodes(
                self.state
                    .nodes
                    .values()
                    .map(|node| self.node_view(node))
                    .collect(),
            ),
            Request::GetNode { name } => match self.state.node_named(name) {
                Some(node) => Response::Nodes(vec![self.node_view(node)]),
                None => Response::Error(
                    self.node_id(name)
                        .err()
                        .unwrap_or_else(|| no_such_job(JobId(0))),
                ),
            },
            Request::Status => Response::Status(Box::new(self.status_view())),
            Request::Report { last_ms } => {
                Response::Report(query::report(self.state, *last_ms, self.now_ms))
            }
            Request::ListCertificates => {
                Response::Certificates(self.state.certificates.views(self.state.time_ms))
            }
            Request::ListWindows => Response::Windows(query::windows(self.state, self.now_ms)),
            Request::ListQueues => {
                Response::Queues(query::queue_views(self.state, self.state.time_ms))
            }
            Request::ListSecrets { user } => {
                Response::Secrets(super::secrets::list(self.state, user.as_deref()))
            }
            Request::ListServices => {
                let services = self.state.served.values().flatten();
                let jobs = services.filter_map(|id| self.state.job(*id));
                let jobs = jobs.map(|job| self.view_of(job)).collect();
                Response::Jobs { jobs, next: None }
            }
            Request::ListKeys { user } => {
                Response::Keys(self.state.keys_of(user).cloned().collect())
            }
            Request::FindPerson { name } => {
                Response::Certificates(self.state.certificates.of_person(name, self.state.time_ms))
            }
            Request::GetSubscription { user } => Response::Subscription(
                self.state
                    .outbox
                    .users
                    .get(user)
                    .cloned()
                    .unwrap_or_default(),
            ),
            Request::ListMessages { after } => self.messages_after(*after),
            Request::ListImports => Response::Imports(query::imports(self.state)),
            Request::ListUploads => Response::Uploads(query::uploads(self.state)),
            Request::GetPolicy => Response::Policy(Box::new(self.policy_view())),
            Request::ExplainPolicy { job } => self.explain_policy(*job),
            Request::Events { since_seq, limit } => self.events(*since_seq, *limit),
            _ => {
                let text = "this call cannot be answered as a read";
                Response::Error(ApiError::new(
                    ErrorKind::Internal,
                    "NO_SUCH_READ",
                    text,
                    "report this",
                ))
            }
        }
    }

    fn events(&self, since_seq: u64, limit: u32) -> Response {
        let limit = if limit == 0 {
            DEFAULT_PAGE
        } else {
            limit.min(MAX_PAGE)
        };
        let oldest = self
            .state
            .events
            .front()
            .map_or(self.state.next_event, |e| e.seq);
        let skip = since_seq.saturating_sub(oldest) as usize;
        let events: Vec<_> = self
            .state
            .events
            .iter()
            .skip(skip)
            .take(limit as usize)
            .map(|e| e.as_ref().clone())
            .collect();
        let next_seq = events.last().map_or(since_seq.max(oldest), |e| e.seq + 1);
        Response::Events { events, next_seq }
    }

    fn node_view(&self, node: &berth_state::Node) -> berth_types::NodeView {
        let connected = self.agents.is_connected(node.id);
        let mut view = query::node_view(self.state, node, connected, self.agents.telemetry());
        if let Some(isolation) = self.agents.isolation(node.id) {
            view.isolation = isolation.clone();
        }
        view
    }

    pub(super) fn view_of(&self, job: &Job) -> JobView {
        let reason = self.rounds.waiting.get(&job.id);
        let reason = reason.map(|r| (r.code.as_str(), &*r.text));
        let mut view = query::job_view(self.state, job, reason);
        if let Some(next) = query::next_element(self.state, job) {
            let next = self.view_of(next);
            (view.reason, view.reason_text) = (next.reason, next.reason_text);
        }
        if let Some(why) = self.why_unplanned(job) {
            (view.reason, view.reason_text) = (why.reason, why.text);
        }
        let heard = self.heard_curves(job);
        (view.figures).extend(heard.filter_map(|(name, own)| Some((name.clone(), own.last()?.1))));
        let waits = query::next_element(self.state, job).map_or(job, |next| next);
        view.position = self.rounds.order.position(waits);
        let standing = self.rounds.foreseen.get(&waits.id);
        view.expected = (standing.filter(|_| waits.is_pending()))
            .and_then(|own| self.if_credible(own.expected));
        if let Some(service) = &mut view.service {
            self.complete_service(job, service);
        }
        if let Some(progress) = self.agents.progress(job.id, job.epoch) {
            view.progress = Some(progress);
        }
        if let Some((attempt, usage)) = view.attempt.as_mut().zip(self.unrecorded_usage(job)) {
            attempt.usage.get_or_insert_default().add(&usage);
        }
        if let Some(text) = query::of_wait(self.state, job, self.now_ms) {
            view.reason_text = text;
        }
        let attempt = job.attempt.as_ref();
        if attempt.is_some_and(|attempt| attempt.phase == AttemptPhase::Running) {
            // While it waits for a node it does nothing that it could lose.
            let wait = self.state.away.waits.get(&job.id);
            let loss_ms = wait.map(|wait| wait.loss_ms);
            view.at_stake_ms = loss_ms.or_else(|| self.state.at_stake_ms(job, self.now_ms));
            view.saves_first = job.fencing.is_none() && saves_first(job);
        }
        with_values(view)
    }

    fn list(
        &mut self,
        filter: &JobFilter,
        out: &mut Vec<Effect>,
        origin: Origin,
        request: &Request,
    ) -> Option<Response> {
        let limit = if filter.limit == 0 {
            DEFAULT_PAGE
        } else {
            filter.limit.min(MAX_PAGE)
        };
        let finished_wanted = filter.finished || filter.states.iter().any(|s| s.is_final());
        if let Some(token) = filter.page_token.filter(|token| token & HISTORY_PAGE != 0) {
            self.look_up_list(filter, token & !HISTORY_PAGE, limit, origin, request, out);
            return None;
        }
        let skip = match filter.page_token {
            Some(token) => (token & TURN_PAGE != 0).then_some(token & !TURN_PAGE),
            None => filter.in_turn.then_some(0),
        };
        let (page, more) = match skip {
            Some(skip) => {
                let order = self.rounds.order.all(self.state);
                query::list_in_turn(self.state, order, filter, skip as usize, limit as usize)
            }
            None => query::list_jobs(
                self.state,
                filter,
                filter.page_token.map(JobId),
                limit as usize,
            ),
        };
        let jobs: Vec<JobView> = page
            .iter()
            .map(|job| listed(filter, self.view_of(job)))
            .collect();
        let next = match (more, jobs.last()) {
            (true, _) if let Some(skip) = skip => Some(TURN_PAGE | (skip + u64::from(limit))),
            (true, Some(last)) => Some(last.id.0),
            _ if finished_wanted && self.state.finished > 0 => {
                if jobs.is_empty() {
                    self.look_up_list(filter, self.state.finished + 1, limit, origin, request, out);
                    return None;
                }
                Some(HISTORY_PAGE | (self.state.finished + 1))
            }
            _ => None,
        };
        Some(Response::Jobs { jobs, next })
    }

    fn look_up_list(
        &mut self,
        filter: &JobFilter,
        before: u64,
        limit: u32,
        origin: Origin,
        request: &Request,
        out: &mut Vec<Effect>,
    ) {
        let lookup = HistoryLookup::List {
            filter: filter.clone(),
            before,
            limit,
        };
        self.look_up(lookup, origin, request.clone(), out);
    }

    fn look_up(
        &mut self,
        lookup: HistoryLookup,
        origin: Origin,
        request: Request,
        out: &mut Vec<Effect>,
    ) {
        let token = self.calls.token();
        self.calls.lookups.insert(token, (origin, request));
        out.push(Effect::LookUpHistory { token, lookup });
    }

    fn look_up_job(&mut self, job: JobId, origin: Origin, request: Request, out: &mut Vec<Effect>) {
        if !self.state.was_issued(job) {
            origin.respond(Response::Error(self.unknown_job(job)), out);
            return;
        }
        self.look_up(HistoryLookup::Job(job), origin, request, out);
    }
}

impl Replica {
    /// Answers by the history, even if leadership has moved since it was asked.
    pub(super) fn on_history_found(
        &mut self,
        token: u64,
        jobs: Vec<FinishedJob>,
        out: &mut Vec<Effect>,
    ) {
        let Some((origin, request)) = self.calls.lookups.remove(&token) else {
            return;
        };
        let response = match (&request, jobs.first()) {
            (Request::ListJobs(filter), last) => {
                let limit = if filter.limit == 0 {
                    DEFAULT_PAGE
                } else {
                    filter.limit.min(MAX_PAGE)
                };
                let oldest = jobs.last().or(last).map_or(0, |job| job.seq);
                let full = jobs.len() >= limit as usize && oldest > 1;
                let next = full.then_some(HISTORY_PAGE | oldest);
                Response::Jobs {
                    jobs: jobs
                        .iter()
                        .map(query::finished_view)
                        .map(|view| listed(filter, with_values(view)))
                        .collect(),
                    next,
                }
            }
            (Request::GetJob { .. }, Some(found)) => {
                Response::Job(Box::new(with_values(query::finished_view(found))))
            }
            (Request::GetCurves { .. }, Some(found)) => views::finished_curves(found),
            (Request::ListHoldings(wanted), _) => {
                views::finished_holdings(wanted, &jobs, self.state.finished)
            }
            (Request::Why { .. }, Some(found)) => Response::Why(why_finished(found)),
            (Request::GetLedger { job }, Some(found)) => match query::finished_ledger(found) {
                Some(ledger) => Response::Ledger(ledger),
                None => Response::Error(not_found(
                    "NO_LEDGER",
                    format!("there is no accounting record of job {job}"),
                    "it ended before every master of the cluster kept one",
                )),
            },
            (Request::LocateLogs { epoch, rank, .. }, Some(found)) => {
                locate(&self.state, &found.job, *epoch, *rank)
            }
            (
                Request::GetJob { job }
                | Request::Why { job }
                | Request::GetCurves { job }
                | Request::GetLedger { job }
                | Request::LocateLogs { job, .. },
                None,
            ) => Response::Error(without_record(&self.state, *job)),
            _ => return,
        };
        origin.respond(response, out);
    }
}

fn with_values(mut view: JobView) -> JobView {
    berth_template::fill_view(&mut view);
    view
}

/// Why there is no record of a job that is over.
fn without_record(state: &State, job: JobId) -> ApiError {
    if state.miss(job) == Some(Outcome::Cancelled) {
        let text = format!("job {} was cancelled before it started", state.label(job));
        let hint = "`berth jobs --all` lists those that did";
        return not_found("NEVER_STARTED", text, hint);
    }
    let text = format!("job {job} is over and its record is not on this master (yet)");
    let hint = "a master that joined lately is still fetching the history; try again in a while";
    ApiError::new(ErrorKind::Unavailable, "HISTORY_INCOMPLETE", text, hint)
}

impl Leader<'_> {
    /// An element that is no job yet waits for whatever its array waits for.
    fn why_to_come(&self, view: JobView) -> WhyView {
        let array = view.element.and_then(|of| self.state.job(of.array));
        let own = WhyView {
            job: view.id,
            state: view.state,
            reason: view.reason,
            text: view.reason_text,
            unblock: "the start of those elements".to_owned(),
            ahead: None,
            evidence: Vec::new(),
            turn: String::new(),
            expected: None,
        };
        match array.filter(|array| query::next_element(self.state, array).is_none()) {
            Some(array) => WhyView {
                unblock: self.why(array).unblock,
                ..own
            },
            None => own,
        }
    }

    pub(super) fn why(&self, job: &Job) -> WhyView {
        if let Some(why) = self.why_replicas(job).or_else(|| self.why_unplanned(job)) {
            return why;
        }
        if let Some(next) = query::next_element(self.state, job) {
            let why = self.why(next);
            return WhyView {
                job: job.id,
                state: job.state(),
                text: format!("its next element, {}: {}", next.label(), why.text),
                ..why
            };
        }
        let policy_reason = self.rounds.waiting.get(&job.id);
        let parts = berth_planner::why(
            self.state,
            job,
            policy_reason,
            self.now_ms.max(self.state.time_ms),
        );
        let waits_for_room =
            parts.ahead.is_some() && !self.state.reservations.contains_key(&job.id);
        let standing = self.rounds.foreseen.get(&job.id).filter(|_| waits_for_room);
        WhyView {
            job: job.id,
            state: job.state(),
            reason: parts.reason,
            text: parts.text,
            unblock: parts.unblock,
            ahead: parts
                .ahead
                .map(|_| self.rounds.order.ahead(self.state, job)),
            evidence: parts.evidence,
            turn: standing
                .map(|standing| standing.text.clone())
                .unwrap_or_default(),
            expected: standing.and_then(|standing| self.if_credible(standing.expected)),
        }
    }
}

fn why_finished(found: &FinishedJob) -> WhyView {
    let view = query::finished_view(found);
    let state: JobState = view.state;
    WhyView {
        job: found.job.id,
        state,
        // As for a job that runs: nothing holds it back.
        reason: if view.reason.is_empty() {
            "None".to_owned()
        } else {
            view.reason
        },
        text: found.reason.clone(),
        unblock: String::new(),
        ahead: None,
        evidence: Vec::new(),
        turn: String::new(),
        expected: None,
    }
}
