//! Adds, promotes and removes masters while the cluster runs.
//!
//! ```text
//! add: AddLearner (with its address) --caught up--> Promote --(replace)--> Remove of the one replaced
//! ```
//! The log has the learners and the retiring masters, so a failover in the middle only delays. A retiring leader
//! transfers leadership, and the next one removes it. Below cluster version 18, only the leader knows whom a new master
//! replaces.

use berth_api::{Request, Response};
use berth_raft::{MembershipChange, PeerProgress, ProposeError, RaftNode};
use berth_types::{ApiError, ErrorKind, MasterId, MasterInfo};

use super::Effect;
use super::leader::Leader;
use super::proposals::PendingCall;
use berth_state::State;
use berth_state::command::{Command, RELEASE_0_5};
use berth_state::operations::OperationStep;

/// A learner that lags by at most this many entries may vote, since it will not hold up commits.
const MAX_PROMOTION_LAG: u64 = 500;

fn no_such_master(id: MasterId) -> Response {
    Response::Error(ApiError::new(
        ErrorKind::NotFound,
        "NO_SUCH_MASTER",
        format!("master {id} is not a member"),
        "list them with `berth masters`",
    ))
}

fn precondition_error(reason: &str, message: String, hint: &str) -> Response {
    Response::Error(ApiError::new(
        ErrorKind::FailedPrecondition,
        reason,
        message,
        hint,
    ))
}

fn retire_command(id: MasterId, successor: Option<MasterId>) -> Command {
    Command::RecordOperation(OperationStep::RetireMaster { id, successor })
}

/// The answer to the removal of a master that still leads.
pub(super) fn leader_is_leaving(id: MasterId) -> Response {
    Response::Error(ApiError::new(
        ErrorKind::Unavailable,
        "LEADER_IS_LEAVING",
        format!("master {id} is the leader and is transferring leadership first"),
        "try again in a moment",
    ))
}

/// A warning for a replacement that the log cannot record yet.
pub(super) fn upgrade_warning(state: &State, request: &Request) -> String {
    match request {
        Request::AddMaster {
            replaces: Some(old),
            ..
        } if state.cluster_version < RELEASE_0_5 => format!(
            "; until all masters are upgraded, a leader change interrupts this: if master {old} stays, run `berth masters remove {old}`"
        ),
        _ => String::new(),
    }
}

/// Transfers leadership to the most up-to-date voter that is reachable and eligible, if any.
pub(super) fn transfer_to_best_voter(
    raft: &mut RaftNode,
    is_eligible: impl Fn(&PeerProgress) -> bool,
) {
    let status = raft.status();
    let is_candidate = |peer: &&PeerProgress| {
        peer.recent_active && status.membership.voters.contains(&peer.id) && is_eligible(peer)
    };
    let candidates = status.peers.iter().filter(is_candidate);
    if let Some(best) = candidates.max_by_key(|peer| peer.matched) {
        raft.transfer_leader(best.id);
    }
}

impl Leader<'_> {
    /// Handles a client's request to add or remove a master.
    pub(super) fn change_members(&mut self, call: PendingCall, out: &mut Vec<Effect>) {
        let result = match &call.request {
            Request::AddMaster {
                id,
                info,
                replaces: Some(old),
            } if self.needs_only_retirement(*id, info, *old) => {
                let command = retire_command(*old, Some(*id));
                self.proposals.push(command, Some(call));
                return;
            }
            Request::AddMaster { id, info, replaces } => self.add_master(*id, info, *replaces),
            Request::RemoveMaster { id } => self.remove_master(*id),
            _ => return,
        };
        match result {
            Ok(proposal) if proposal.change == MembershipChange::Remove(self.config.id.0) => {
                self.remove_self(call, out)
            }
            Ok(proposal) => self.propose_change(proposal, Some(call), out),
            Err(response) => call.origin.respond(response, out),
        }
    }

    /// Whether master `new` was added earlier, so that only the removal of `old` is left.
    fn needs_only_retirement(&self, new: MasterId, info: &MasterInfo, old: MasterId) -> bool {
        let masters = &self.state.masters;
        let are_members = masters.get(&new) == Some(info) && masters.contains_key(&old);
        // A repeated call would be logged behind the removal, and be refused.
        let is_repeat = self.state.operations.retiring.get(&old) == Some(&Some(new));
        self.logs_operations() && new != old && are_members && !is_repeat
    }

    /// Whether the cluster version lets the log record retiring masters.
    fn logs_operations(&self) -> bool {
        self.state.cluster_version >= RELEASE_0_5
    }

    /// The next leader removes this master, and answers the call.
    fn remove_self(&mut self, call: PendingCall, out: &mut Vec<Effect>) {
        if self.logs_operations() {
            self.proposals
                .push(retire_command(self.config.id, None), None);
            self.calls.park(call);
        } else {
            self.transfer_leadership();
            call.origin.respond(leader_is_leaving(self.config.id), out);
        }
    }

    /// Prefers a voter that has no reason to pass leadership on.
    fn transfer_leadership(&mut self) {
        let stays =
            |id| !self.state.operations.retiring.contains_key(&id) && self.clock.agrees_with(id);
        transfer_to_best_voter(self.raft, |peer| stays(MasterId(peer.id)));
        if self.raft.status().transferring_to.is_none() {
            transfer_to_best_voter(self.raft, |_| true);
        }
    }

    /// True if a majority of the other voters is in contact.
    fn has_quorum_without(&self, id: MasterId) -> bool {
        let status = self.raft.status();
        let voters = status.membership.voters.iter().copied();
        let others = voters.filter(|voter| *voter != id.0);
        let is_active = |&voter: &u64| {
            let mut peers = status.peers.iter();
            voter == status.id || peers.any(|peer| peer.id == voter && peer.recent_active)
        };
        2 * others.clone().filter(is_active).count() > others.count()
    }

    /// Builds the proposal that adds a learner. `Err` is the immediate response: a success if the call is a repeat.
    #[expect(clippy::result_large_err, reason = "masters change rarely")]
    fn add_master(
        &self,
        id: MasterId,
        info: &MasterInfo,
        replaces: Option<MasterId>,
    ) -> Result<MembershipProposal, Response> {
        let members = self.raft.membership();
        if id.0 == 0 {
            return Err(precondition_error(
                "BAD_MASTER_ID",
                "0 is not a valid master id".into(),
                "choose a number that was never used",
            ));
        }
        if let Some(member) = self.state.masters.get(&id) {
            let text = format!("master {id} is a member already, at {}", member.address);
            if member == info {
                return Err(Response::Done(format!("{text}; nothing to do")));
            }
            let hint = "choose an id that was never used";
            return Err(precondition_error("MASTER_EXISTS", text, hint));
        }
        let mut masters = self.state.masters.values();
        if masters.any(|member| member.address == info.address) {
            let text = format!("{} belongs to a member already", info.address);
            let hint = "remove that master first, or choose another address";
            return Err(precondition_error("ADDRESS_IN_USE", text, hint));
        }
        if let Some(old) = replaces.filter(|old| !members.contains(old.0)) {
            return Err(no_such_master(old));
        }

        let info = Some(info.clone());
        let mut commands = vec![Command::SetMaster { id, info }];
        if let Some(old) = replaces
            && self.logs_operations()
        {
            commands.push(retire_command(old, Some(id)));
        }
        Ok(MembershipProposal {
            change: MembershipChange::AddLearner(id.0),
            commands,
        })
    }

    #[expect(clippy::result_large_err, reason = "masters change rarely")]
    fn remove_master(&self, id: MasterId) -> Result<MembershipProposal, Response> {
        let members = self.raft.membership();
        if !members.contains(id.0) {
            return Err(no_such_master(id));
        }
        if members.voters == [id.0] {
            let text = format!("master {id} is the only one that votes");
            let hint = "add another master first";
            return Err(precondition_error("LAST_MASTER", text, hint));
        }
        // A leader's removal was checked when it was logged. Its successor may not have heard from all voters yet.
        let is_checked = self.state.operations.retiring.get(&id) == Some(&None);
        if !is_checked && !self.has_quorum_without(id) {
            let error = ApiError::new(
                ErrorKind::Unavailable,
                "QUORUM_AT_RISK",
                format!("without master {id}, too few voters are in contact for a quorum"),
                "first start or remove the masters that are down; `berth masters` shows them",
            );
            return Err(Response::Error(error));
        }
        Ok(MembershipProposal {
            change: MembershipChange::Remove(id.0),
            commands: vec![Command::SetMaster { id, info: None }],
        })
    }

    fn propose_change(
        &mut self,
        proposal: MembershipProposal,
        call: Option<PendingCall>,
        out: &mut Vec<Effect>,
    ) {
        let MembershipProposal { change, commands } = proposal;
        let has_commands = !commands.is_empty();
        let entry = self.proposals.next_entry(self.now_ms, commands);
        let encoded = self.proposals.encode(&entry);
        match self.raft.propose_membership(change, encoded) {
            Ok(()) if has_commands => {
                if let Some(Request::AddMaster {
                    id,
                    replaces: Some(old),
                    ..
                }) = call.as_ref().map(|call| &call.request)
                    && !self.logs_operations()
                {
                    self.replacing.insert(*id, *old);
                }
                self.proposals.await_entry(entry.tag.seq, vec![call]);
            }
            // A promotion has no commands, and no caller to answer.
            Ok(()) => {}
            Err(error) => {
                let Some(call) = call else { return };
                let response = match error {
                    ProposeError::Invalid(text) => {
                        precondition_error("BAD_MEMBERSHIP_CHANGE", text, "list the masters first")
                    }
                    other => Response::Error(ApiError::new(
                        ErrorKind::Unavailable,
                        "MEMBERSHIP_BUSY",
                        format!("the change cannot be taken up now: {other}"),
                        "another change is under way; try again in a moment",
                    )),
                };
                call.origin.respond(response, out);
            }
        }
    }

    /// Promotes learners that have caught up, and removes retiring masters.
    pub(super) fn advance_members(&mut self, out: &mut Vec<Effect>) {
        if !self.raft.can_change_membership() {
            return;
        }
        let status = self.raft.status();
        let is_caught_up = |id: &&u64| {
            let peer = status.peers.iter().find(|peer| peer.id == **id);
            peer.is_some_and(|peer| {
                // In a short log, even a learner that has received nothing would be within the lag limit.
                peer.recent_active && peer.matched > 0 && peer.lag <= MAX_PROMOTION_LAG
            })
        };
        if let Some(id) = status.membership.learners.iter().find(is_caught_up) {
            let promotion = MembershipProposal {
                change: MembershipChange::Promote(*id),
                commands: Vec::new(),
            };
            self.propose_change(promotion, None, out);
            return;
        }

        let members = &status.membership;
        self.replacing
            .retain(|new, old| members.contains(new.0) && members.contains(old.0));
        let retiring = &self.state.operations.retiring;
        let logged = retiring.iter().map(|(old, new)| (*old, *new));
        let unlogged = self.replacing.iter().map(|(new, old)| (*old, Some(*new)));
        let due = logged
            .chain(unlogged)
            .filter(|(_, new)| new.is_none_or(|new| members.voters.contains(&new.0)))
            .filter_map(|(old, _)| Some((old, self.remove_master(old).ok()?)));
        // The leader goes last, which saves elections.
        match due.min_by_key(|(old, _)| *old == self.config.id) {
            Some((old, _)) if old == self.config.id => self.transfer_leadership(),
            Some((_, removal)) => self.propose_change(removal, None, out),
            None => {}
        }
    }
}

/// A change of Raft's membership, and the commands that share its entry.
struct MembershipProposal {
    change: MembershipChange,
    commands: Vec<Command>,
}
