//! Clients' calls: passed on to the leader, turned into commands, or answered as confirmed reads.
//!
//! ```text
//! local client --> route --leader here--> command queue or read queue --> reply
//!                       \--leader known-> forwarded (again after a while) --answer--> reply
//!                        `-no leader----> parked until there is one, or the deadline
//! ```
//! A call is only ever answered by the master that its client spoke to. When leadership moves, every open call is routed
//! anew: submissions carry a key, and the other calls say the same when repeated.
//!
//! Large calls and answers are sent again only after a reported loss: on a slow link, copies would keep the first from arriving.

use std::collections::{BTreeMap, VecDeque};

use berth_api::{Request, Response};
use berth_types::job_rules::RELEASE_0_3;
use berth_types::pods::PodStep;
use berth_types::{ApiError, ErrorKind, MasterId};

use super::leader::Leader;
use super::proposals::{Waiter, most_bytes_of_call};
use super::{Effect, PeerMessage, Replica};
use berth_state::codec::{self, Layout};
use berth_state::command::SETUP_SINCE;

/// Who asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client of this master.
    Local(u64),
    /// A client of another master.
    Peer {
        /// That master.
        from: MasterId,
        /// Its number for the call.
        id: u64,
        /// In which it asked.
        layout: Layout,
    },
}

impl Origin {
    /// The effect that delivers an answer.
    pub fn reply(self, response: Response) -> Effect {
        match self {
            Origin::Local(id) => Effect::Reply { id, response },
            Origin::Peer { from, id, layout } => Effect::SendPeer {
                to: from,
                message: PeerMessage::Answer {
                    id,
                    layout,
                    response,
                },
            },
        }
    }

    pub(super) fn respond(self, response: Response, out: &mut Vec<Effect>) {
        out.push(self.reply(response));
    }
}

struct Forwarded {
    request: Request,
    client: u64,
    to: MasterId,
    /// When it is sent again; never for a large call that is still in flight.
    retry_ms: u64,
    /// The link has failed since it was sent.
    may_be_lost: bool,
    deadline_ms: u64,
}

/// Reads that one confirmation of leadership answers.
type ReadBatch = Vec<Waiter>;

#[derive(Default)]
pub(super) struct Calls {
    parked: VecDeque<Waiter>,
    forwarded: BTreeMap<u64, Forwarded>,
    /// Bulk calls of other masters that this leader has taken up, with their deadlines.
    taken: BTreeMap<(MasterId, u64), u64>,
    next_id: u64,
    reads: ReadBatch,
    asked: BTreeMap<u64, ReadBatch>,
    confirmed: Vec<(u64, ReadBatch)>,
    /// Callers of `Snapshot`, by the index that is being encoded.
    pub(super) copies: BTreeMap<u64, Vec<Origin>>,
}

/// A call that older masters cannot apply waits so long for their upgrade to be known.
const UPGRADE_PATIENCE_MS: u64 = 2_000;
/// Confirmations under way at once; further reads share the next one.
const MAX_CONFIRMATIONS: usize = 4;
/// A forwarded call of this size may well be in flight when its retry is due.
const LARGE_CALL_BYTES: usize = 256 << 10;

impl Calls {
    /// Numbers begin at a place of this start's own: an answer to a call that an earlier start of this master passed on
    /// must not find a caller of this one.
    pub(super) fn new(proposer: u64) -> Self {
        Calls {
            next_id: (proposer >> 1) & !u64::from(u32::MAX),
            ..Calls::default()
        }
    }

    fn waiting(&self) -> usize {
        self.parked.len() + self.forwarded.len() + self.reads.len()
    }

    /// Keeps a call until leadership moves.
    pub(super) fn park(&mut self, call: Waiter) {
        self.parked.push_back(call);
    }

    /// Calls and answers to this master may have been lost.
    pub(super) fn on_unreachable(&mut self, peer: MasterId) {
        self.taken.retain(|(from, _), _| *from != peer);
        for call in self.forwarded.values_mut().filter(|call| call.to == peer) {
            call.may_be_lost = true;
            if call.retry_ms == u64::MAX {
                call.retry_ms = 0;
            }
        }
    }

    fn id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    pub(super) fn on_read_ready(&mut self, context: u64, index: u64) {
        // One confirmation covers everything asked before it.
        while let Some(batch) = (self.asked.first_entry()).filter(|e| *e.key() <= context) {
            self.confirmed.push((index, batch.remove()));
        }
    }
}

fn unavailable(reason: &str, message: &str) -> Response {
    let hint = "try again; a submission with the same key is never counted twice";
    Response::Error(ApiError::new(ErrorKind::Unavailable, reason, message, hint))
}

/// What a call waits for at a leader is that every master can apply what it leads to.
fn not_upgraded() -> Response {
    Response::Error(ApiError::new(
        ErrorKind::FailedPrecondition,
        "CLUSTER_NOT_UPGRADED",
        "some masters are too old for this, or have not connected since the cluster started",
        "upgrade every master, or start it; then it works at once",
    ))
}

impl Replica {
    /// A client of this master calls.
    pub(super) fn on_request(&mut self, id: u64, request: Request, out: &mut Vec<Effect>) {
        let deadline_ms = self.clock.steady_ms + self.config.call_timeout_ms;
        if self.calls.waiting() + self.proposals.waiting() >= self.config.max_waiting_calls {
            let error = ApiError::new(
                ErrorKind::ResourceExhausted,
                "TOO_MANY_CALLS",
                "too many requests are queued on this master",
                "slow down",
            );
            out.push(Effect::Reply {
                id,
                response: Response::Error(error),
            });
            return;
        }
        self.route(
            Waiter {
                origin: Origin::Local(id),
                request,
                deadline_ms,
            },
            out,
        );
    }

    /// Another master passes on a call.
    pub(super) fn on_forward(
        &mut self,
        from: MasterId,
        (id, layout): (u64, Layout),
        request: Request,
        out: &mut Vec<Effect>,
    ) {
        let call = Waiter {
            origin: Origin::Peer { from, id, layout },
            request,
            deadline_ms: self.clock.steady_ms + self.config.call_timeout_ms,
        };
        if self.lead.is_some() {
            let is_repeat = is_bulk(&call.request)
                && self
                    .calls
                    .taken
                    .insert((from, id), call.deadline_ms)
                    .is_some();
            if !is_repeat {
                self.route(call, out);
            }
            return;
        }
        // Elected, but not serving yet: the sender has heard of it, and would ask again only much later. Any other
        // sender learns of the leader by itself and asks there.
        let elected = self.raft.leader() == Some(self.config.id.0);
        if elected && self.calls.waiting() < self.config.max_waiting_calls {
            self.calls.parked.push_back(call);
        }
    }

    /// The leader answered a call that was passed on.
    pub(super) fn on_answer(&mut self, id: u64, response: Response, out: &mut Vec<Effect>) {
        // A second answer, to a call that was passed on twice, finds nobody.
        if let Some(call) = self.calls.forwarded.remove(&id) {
            out.push(Effect::Reply {
                id: call.client,
                response,
            });
        }
    }

    fn route(&mut self, call: Waiter, out: &mut Vec<Effect>) {
        if let Some(mut leader) = self.leader() {
            leader.serve(call, out);
            return;
        }
        let Origin::Local(client) = call.origin else {
            return;
        };
        match self
            .raft
            .leader()
            .map(MasterId)
            .filter(|leader| *leader != self.config.id)
        {
            Some(to) if self.can_tell(&call.request) => {
                self.forward(call.request, client, to, call.deadline_ms, out);
            }
            _ => self.calls.parked.push_back(call),
        }
    }

    /// False for what would be cut short on its way. A master that has just joined does not know yet what the others read.
    fn can_tell(&self, request: &Request) -> bool {
        let version = self.state.cluster_version;
        version >= since(request)
            && (codec::layout(version) != Layout::Fixed || is_released(request))
    }

    fn forward(
        &mut self,
        request: Request,
        client: u64,
        to: MasterId,
        deadline_ms: u64,
        out: &mut Vec<Effect>,
    ) {
        if matches!(request, Request::Snapshot) {
            let error = ApiError::new(
                ErrorKind::Unavailable,
                "NOT_LEADER",
                "only the leader copies the state",
                "ask it",
            );
            out.push(Effect::Reply {
                id: client,
                response: Response::Error(error),
            });
            return;
        }
        let id = self.calls.id();
        let message = PeerMessage::Forward {
            id,
            layout: codec::layout(self.state.cluster_version),
            request: request.clone(),
        };
        out.push(Effect::SendPeer { to, message });
        self.calls.forwarded.insert(
            id,
            Forwarded {
                request,
                client,
                to,
                retry_ms: self.clock.steady_ms + self.config.forward_retry_ms,
                may_be_lost: false,
                deadline_ms,
            },
        );
    }
}

/// True if the request or its answer can take megabytes.
fn is_bulk(request: &Request) -> bool {
    matches!(
        request,
        Request::ListJobs(_)
            | Request::ListNodes
            | Request::ListHoldings(_)
            | Request::ListTeams
            | Request::Overview(_)
            | Request::GetConfig
            | Request::ApplyConfig { .. }
            | Request::SubmitWorkflow { .. }
    )
}

/// The cluster version from which on every master reads all of a request; 0 for what [`is_released`] judges.
fn since(request: &Request) -> u32 {
    match request {
        Request::Submit { spec, .. } if spec.since() >= SETUP_SINCE => spec.since(),
        Request::SubmitWorkflow { workflow, .. } => workflow.since(),
        Request::ChangeJob { change, .. } if change.since() >= RELEASE_0_3 => change.since(),
        Request::SetQueue { change, .. } if change.since() >= RELEASE_0_3 => change.since(),
        Request::ChangePolicy { change, .. } if change.since() >= RELEASE_0_3 => change.since(),
        Request::SetWindow(window) if window.repeat_ms > 0 => {
            berth_types::job_rules::REQUESTS_SINCE
        }
        Request::RecordReplay(_)
        | Request::ChangeNode { .. }
        | Request::GetConfig
        | Request::ApplyConfig { .. }
        | Request::ListTeams
        | Request::GetTeamUsage { .. } => berth_types::job_rules::REQUESTS_SINCE,
        Request::ChangeSecret(_)
        | Request::ListSecrets { .. }
        | Request::RecordSupply(_)
        | Request::ListImports
        | Request::ListUploads => SETUP_SINCE,
        Request::ListScripts { .. } | Request::ResealScript(_) => {
            berth_state::command::GUARANTEES_SINCE
        }
        Request::ListServices
        | Request::Route(_)
        | Request::ChangeKey(_)
        | Request::UpdateKey(_)
        | Request::ListKeys { .. }
        | Request::ListPods(_)
        | Request::ReportPods(_)
        | Request::Overview(_)
        | Request::GetCurves { .. }
        | Request::ListHoldings(_)
        | Request::FindPerson { .. }
        | Request::OrderMessages(_)
        | Request::GetSubscription { .. }
        | Request::ListMessages { .. } => RELEASE_0_3,
        Request::IssueCertificate { identity, .. } | Request::RevokeCertificates { identity }
            if identity.role.since() > 1 =>
        {
            identity.role.since()
        }
        _ => 0,
    }
}

/// True for a request that 0.1.0 knows whole.
fn is_released(request: &Request) -> bool {
    match request {
        Request::Submit { spec, .. } => {
            let known = spec.without_settings();
            berth_codec::as_released(known.as_ref().unwrap_or(spec)).1
        }
        Request::ChangeJob { .. } => false,
        _ => true,
    }
}

impl Leader<'_> {
    /// A command, or a read.
    fn serve(&mut self, call: Waiter, out: &mut Vec<Effect>) {
        if matches!(
            call.request,
            Request::AddMaster { .. } | Request::RemoveMaster { .. }
        ) {
            self.change_members(call, out);
            return;
        }
        if let Request::ReportPods(report) = &call.request {
            // The last readings of a task count only before its end.
            let ended = report
                .tasks
                .iter()
                .filter(|news| news.step != PodStep::Runs);
            let ended = Vec::from_iter(ended.map(|news| news.key));
            self.propose_usage_of(ended.iter().map(|key| key.job).collect(), &ended);
        }
        let command = self.command_of(&call.request);
        let bytes = command.iter().flatten().map(codec::command_bytes).sum();
        match command {
            Some(Ok(command)) if bytes > most_bytes_of_call(&command) => {
                let error = ApiError::new(
                    ErrorKind::InvalidArgument,
                    "REQUEST_TOO_LARGE",
                    format!(
                        "the request takes more than {} bytes",
                        most_bytes_of_call(&command)
                    ),
                    "shorten its texts",
                );
                call.origin.respond(Response::Error(error), out);
            }
            Some(Ok(command)) if command.since() > self.state.cluster_version => {
                // Right after a cluster's start its masters are still telling each other what they know.
                let deadline_ms = call
                    .deadline_ms
                    .min(self.clock.steady_ms + UPGRADE_PATIENCE_MS);
                self.calls.parked.push_back(Waiter {
                    deadline_ms,
                    ..call
                });
            }
            Some(Ok(command)) => self.proposals.push_call(command, bytes, call),
            Some(Err(error)) => call.origin.respond(Response::Error(error), out),
            None => self.calls.reads.push(call),
        }
    }

    /// Asks for confirmation of leadership on behalf of the reads that wait. True if something left.
    pub(super) fn ask_reads(&mut self) -> bool {
        if self.calls.reads.is_empty() || self.calls.asked.len() >= MAX_CONFIRMATIONS {
            return false;
        }
        let context = self.calls.id();
        if self.raft.read_index(context).is_err() {
            return false;
        }
        let batch = std::mem::take(&mut self.calls.reads);
        self.calls.asked.insert(context, batch);
        true
    }

    /// Answers the confirmed reads that the state has caught up with.
    pub(super) fn answer_reads(&mut self, out: &mut Vec<Effect>) {
        if self.calls.confirmed.is_empty() {
            return;
        }
        let applied = self.applied;
        let (due, rest): (Vec<_>, Vec<_>) = std::mem::take(&mut self.calls.confirmed)
            .into_iter()
            .partition(|(index, _)| *index <= applied);
        self.calls.confirmed = rest;
        for call in due.into_iter().flat_map(|(_, batch)| batch) {
            self.answer(call, out);
        }
    }
}

impl Replica {
    /// Leadership or the known leader has changed: routes every open call anew.
    pub(super) fn reroute(&mut self, out: &mut Vec<Effect>) {
        let mut open: Vec<Waiter> = self.calls.parked.drain(..).collect();
        if self.lead.is_none() {
            self.calls.taken.clear();
            open.extend(self.proposals.drain());
            open.append(&mut self.calls.reads);
            open.extend(
                std::mem::take(&mut self.calls.asked)
                    .into_values()
                    .flatten(),
            );
            open.extend(
                std::mem::take(&mut self.calls.confirmed)
                    .into_iter()
                    .flat_map(|(_, batch)| batch),
            );
        }
        let moved = std::mem::take(&mut self.calls.forwarded);
        open.extend(moved.into_values().map(|f| Waiter {
            origin: Origin::Local(f.client),
            request: f.request,
            deadline_ms: f.deadline_ms,
        }));
        for call in open {
            self.route(call, out);
        }
    }

    /// Gives up on calls past their deadline and repeats those that were passed on without an answer.
    pub(super) fn tick_calls(&mut self, out: &mut Vec<Effect>) {
        let now = self.clock.steady_ms;
        if self.lead.is_none() && self.follows() {
            for call in std::mem::take(&mut self.calls.parked) {
                self.route(call, out);
            }
        }
        while let Some(call) = self
            .calls
            .parked
            .pop_front_if(|call| call.deadline_ms <= now)
        {
            let is_too_new = self.raft.leader().is_some() && !self.can_tell(&call.request);
            let response = match self.lead.is_some() || is_too_new {
                true if let Request::RemoveMaster { id } = call.request => {
                    super::membership::leader_is_leaving(id)
                }
                true => not_upgraded(),
                false => unavailable("NO_LEADER", "no leader could be reached in time"),
            };
            call.origin.respond(response, out);
        }
        self.calls.taken.retain(|_, deadline_ms| now < *deadline_ms);
        self.repeat_forwarded(now, out);
        self.expire_commands(now, out);
        self.expire_reads(now, out);
    }

    fn repeat_forwarded(&mut self, now: u64, out: &mut Vec<Effect>) {
        let retry = self.config.forward_retry_ms;
        let stale = |f: &Forwarded| f.deadline_ms <= now || f.retry_ms <= now;
        let due: Vec<u64> = self
            .calls
            .forwarded
            .iter()
            .filter(|(_, f)| stale(f))
            .map(|(id, _)| *id)
            .collect();
        for id in due {
            let Some(call) = self.calls.forwarded.get_mut(&id) else {
                continue;
            };
            if call.deadline_ms <= now {
                let client = call.client;
                self.calls.forwarded.remove(&id);
                let response = unavailable("TIMEOUT", "the leader did not answer in time");
                out.push(Effect::Reply {
                    id: client,
                    response,
                });
            } else {
                let message = PeerMessage::Forward {
                    id,
                    layout: codec::layout(self.state.cluster_version),
                    request: call.request.clone(),
                };
                if !std::mem::take(&mut call.may_be_lost)
                    && message.encode().len() >= LARGE_CALL_BYTES
                {
                    call.retry_ms = u64::MAX;
                    continue;
                }
                call.retry_ms = now + retry;
                let to = call.to;
                out.push(Effect::SendPeer { to, message });
            }
        }
    }

    fn expire_commands(&mut self, now: u64, out: &mut Vec<Effect>) {
        let due: Vec<Origin> = self
            .proposals
            .expire(now)
            .into_iter()
            .map(|w| w.origin)
            .collect();
        for origin in due {
            let response = match self.disk_hangs_for_ms() {
                None => unavailable(
                    "TIMEOUT",
                    "no majority of masters confirmed it in time; it may still happen",
                ),
                Some(ms) => {
                    let (id, seconds) = (self.config.id, ms / 1_000);
                    let text = format!(
                        "the disk of master {id} has completed no write for {seconds} s: it is full or hangs; it may still happen"
                    );
                    unavailable("DISK_TAKES_NOTHING", &text)
                }
            };
            origin.respond(response, out);
        }
    }

    fn expire_reads(&mut self, now: u64, out: &mut Vec<Effect>) {
        let mut late = Vec::new();
        let batches = self.calls.asked.values_mut().chain([&mut self.calls.reads]);
        for batch in batches.chain(self.calls.confirmed.iter_mut().map(|(_, b)| b)) {
            late.extend(batch.extract_if(.., |call| call.deadline_ms <= now));
        }
        self.calls.asked.retain(|_, batch| !batch.is_empty());
        for call in late {
            let text = "no majority of masters confirmed the leader in time";
            call.origin.respond(unavailable("TIMEOUT", text), out);
        }
    }
}
