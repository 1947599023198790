//! State time, the clock of the replicated state. It advances by the elapsed time that masters measure, and never
//! follows a single wall clock.
//!
//! Neither a wall-clock step nor a new leader with a different clock moves a time limit or a back-off, because
//! [`Command::SetTime`] shifts every timer.
//!
//! ```text
//! the shell's steady clock --> what has passed since the newest entry --> state time, by which a leader stamps
//! wall clocks of all masters --compared--> do they agree? --state time is far from them--> SetTime, then serve
//!                                            `--this one is off--> hand over to a master that is not
//! ```
//! While some masters are too old for that command, state time continues uncorrected.

use std::collections::BTreeMap;

use berth_raft::RaftNode;
use berth_types::MasterId;

use super::leader::Leader;
use super::membership::transfer_to_best_voter;
use super::{Effect, PeerMessage, Replica};
use berth_state::apply::MIN_VALID_TIME_MS;
use berth_state::command::{Command, GUARANTEES_SINCE};

/// The tolerated skew between masters' clocks. NTP keeps it below a hundredth of this.
pub const MAX_CLOCK_DIFFERENCE_MS: u64 = 10_000;
/// The longest leaderless gap that counts as elapsed time, as when a single master is upgraded. A longer one could be a
/// clock step.
const MAX_GAP_MS: u64 = 300_000;

/// How often masters send each other their wall-clock time.
const BROADCAST_INTERVAL_MS: u64 = 250;
const PEER_CLOCK_TTL_MS: u64 = 3_000;
/// How long a new leader waits for its peers' clocks.
const PEER_CLOCK_WAIT_MS: u64 = 500;
/// How long a new leader with a skewed clock tries to transfer leadership. After that it serves, using the log's time.
const TRANSFER_TIMEOUT_MS: u64 = 10_000;
const TRANSFER_RETRY_MS: u64 = 200;
/// The maximum age of the log's last timestamp while there are jobs, so that elapsed time can be distinguished from a
/// gap.
const TIMESTAMP_INTERVAL_MS: u64 = 30_000;

/// The clock skew between masters, as one of them sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClockReport {
    /// How far this master's clock is ahead of an agreeing majority. `None` if it agrees with them, or there is no such
    /// majority.
    pub skew_ms: Option<i64>,
    /// How far each clock, including this master's, is ahead of the median. Omits masters that are unreachable or too
    /// old to report.
    pub ahead_ms: BTreeMap<MasterId, i64>,
}

/// This master's clocks. Signed values are offsets from `steady_ms`.
#[derive(Debug, Default)]
pub(super) struct MasterClock {
    /// The shell's monotonic clock.
    pub(super) steady_ms: u64,
    wall_offset: i64,
    state_offset: i64,
    /// When the newest entry was applied here.
    applied_ms: u64,
    /// Whether this master has seen the log's time advance since it started, so that its wall clock has no gap to fill.
    is_live: bool,
    /// When the wall-clock time was last sent to the peers.
    broadcast_ms: u64,
    /// When an empty entry was last proposed to advance state time.
    stamped_ms: u64,
    /// When this master was elected; `None` unless it leads.
    elected_ms: Option<u64>,
    transfer_tried_ms: u64,
    /// Whether a `SetTime` is in flight.
    is_setting: bool,
    /// Each peer's wall-clock offset, and when it was received.
    peers: BTreeMap<MasterId, (i64, u64)>,
}

/// How this master's clock compares with its peers'.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClockAgreement {
    /// Too few peers have reported.
    Unknown,
    /// No majority contradicts this clock.
    Good,
    /// A majority agrees on another time.
    Skewed { median: i64 },
}

/// An elected master's progress towards serving.
pub(super) enum TakeoverStatus {
    Ready,
    /// A leadership transfer or a time correction was started.
    Progressed,
    Waiting,
}

impl MasterClock {
    fn time_at(&self, offset: i64) -> u64 {
        self.steady_ms.saturating_add_signed(offset)
    }

    fn wall_ms(&self) -> u64 {
        self.time_at(self.wall_offset)
    }

    fn offset_of(&self, ms: u64) -> i64 {
        ms.wrapping_sub(self.steady_ms).cast_signed()
    }

    /// Records that an entry was applied. Under another leader, that shows the log's time advancing.
    pub(super) fn on_applied(&mut self, is_follower: bool) {
        self.applied_ms = self.steady_ms;
        self.is_live |= is_follower;
    }

    /// True unless that master's clock is known to differ from this one's.
    pub(super) fn agrees_with(&self, id: MasterId) -> bool {
        let mut peers = self.fresh_peers().filter(|(master, _)| *master == id);
        peers.all(|(_, wall)| are_in_sync(wall, self.wall_offset))
    }

    pub(super) fn on_time_set(&mut self) {
        self.is_setting = false;
    }

    pub(super) fn on_deposed(&mut self) {
        self.elected_ms = None;
        self.is_setting = false;
    }

    pub(super) fn on_peer_clock(&mut self, from: MasterId, now_ms: u64) {
        let reading = (self.offset_of(now_ms), self.steady_ms);
        self.peers.insert(from, reading);
    }

    fn fresh_peers(&self) -> impl Iterator<Item = (MasterId, i64)> + '_ {
        let peers = self.peers.iter();
        peers
            .filter(|(_, (_, at_ms))| at_ms + PEER_CLOCK_TTL_MS >= self.steady_ms)
            .map(|(id, (wall, _))| (*id, *wall))
    }

    fn agreement(&self, raft: &RaftNode) -> ClockAgreement {
        let voters = raft.membership().voters;
        let others = self.fresh_peers().filter(|(id, _)| voters.contains(&id.0));
        let others = others.map(|(_, wall)| wall).collect();
        compare_clocks(self.wall_offset, others, voters.len())
    }

    /// Transfers leadership to a master with a correct clock, if this one's is skewed.
    pub(super) fn transfer_if_skewed(&mut self, raft: &mut RaftNode) -> TakeoverStatus {
        let ClockAgreement::Skewed { median } = self.agreement(raft) else {
            return TakeoverStatus::Waiting;
        };
        if self.transfer_tried_ms + TRANSFER_RETRY_MS > self.steady_ms {
            return TakeoverStatus::Waiting;
        }
        self.transfer_tried_ms = self.steady_ms;
        let in_sync: Vec<MasterId> = self
            .fresh_peers()
            .filter(|(_, wall)| are_in_sync(*wall, median))
            .map(|(id, _)| id)
            .collect();
        transfer_to_best_voter(raft, |peer| in_sync.contains(&MasterId(peer.id)));
        TakeoverStatus::Progressed
    }
}

/// Whether state time is close enough to the wall clock to continue without a correction.
fn is_close_to_wall_clock(state_ms: u64, wall_ms: u64) -> bool {
    state_ms <= wall_ms + MAX_CLOCK_DIFFERENCE_MS && wall_ms <= state_ms + MAX_GAP_MS
}

fn are_in_sync(a: i64, b: i64) -> bool {
    a.abs_diff(b) <= MAX_CLOCK_DIFFERENCE_MS
}

fn compare_clocks(local: i64, mut others: Vec<i64>, voters: usize) -> ClockAgreement {
    let majority = voters / 2 + 1;
    if others.len() + 1 < majority {
        return ClockAgreement::Unknown;
    }
    others.sort_unstable();
    // Among sorted clocks, a majority agrees if its first and its last clock do.
    let agreed = others
        .windows(majority)
        .find(|window| are_in_sync(window[0], window[majority - 1]));
    match agreed.map(|window| window[majority / 2]) {
        Some(median) if !are_in_sync(local, median) => ClockAgreement::Skewed { median },
        _ => ClockAgreement::Good,
    }
}

impl Replica {
    /// Advances to the shell's monotonic time.
    pub(super) fn advance_clock(&mut self, steady_ms: u64) {
        if self.clock.steady_ms == 0 {
            // Entries applied before the first step were read from disk just now.
            self.clock.applied_ms = steady_ms;
        }
        self.clock.steady_ms = self.clock.steady_ms.max(steady_ms);
        self.update_now();
    }

    pub(super) fn on_wall_clock(&mut self, wall_ms: u64) {
        self.clock.wall_offset = self.clock.offset_of(wall_ms);
        self.update_now();
    }

    /// Recomputes `now_ms`: state time on a serving leader, and the wall clock on any other master.
    pub(super) fn update_now(&mut self) {
        if self.leader_memory.is_none() {
            self.clock.state_offset = self.clock.wall_offset;
        }
        self.now_ms = self.clock.time_at(self.clock.state_offset);
    }

    pub(super) fn broadcast_clock(&mut self, out: &mut Vec<Effect>) {
        if self.clock.broadcast_ms + BROADCAST_INTERVAL_MS > self.clock.steady_ms {
            return;
        }
        self.clock.broadcast_ms = self.clock.steady_ms;
        let now_ms = self.clock.wall_ms();
        let masters = self.announced.masters.iter().map(|(id, _)| *id);
        let others = masters.filter(|id| *id != self.config.id);
        out.extend(others.map(|to| Effect::SendPeer {
            to,
            message: PeerMessage::Clock { now_ms },
        }));
    }

    pub fn clocks(&self) -> ClockReport {
        let mut ahead_ms: BTreeMap<MasterId, i64> = self.clock.fresh_peers().collect();
        ahead_ms.retain(|id, _| self.state.masters.contains_key(id));
        ahead_ms.insert(self.config.id, self.clock.wall_offset);
        let mut offsets: Vec<i64> = ahead_ms.values().copied().collect();
        offsets.sort_unstable();
        let median = offsets[(offsets.len() - 1) / 2];
        for offset in ahead_ms.values_mut() {
            *offset -= median;
        }
        let skew_ms = match self.clock.agreement(&self.raft) {
            ClockAgreement::Skewed { median } => Some(self.clock.wall_offset - median),
            ClockAgreement::Unknown | ClockAgreement::Good => None,
        };
        ClockReport { skew_ms, ahead_ms }
    }

    /// Takes over state time on an elected master that has applied the whole log, or takes the next step towards that.
    pub(super) fn try_take_over(&mut self) -> TakeoverStatus {
        if self.clock.is_setting {
            return TakeoverStatus::Waiting;
        }
        let steady_ms = self.clock.steady_ms;
        let waited_ms = steady_ms - *self.clock.elected_ms.get_or_insert(steady_ms);
        let agreement = self.clock.agreement(&self.raft);
        let is_skewed = matches!(agreement, ClockAgreement::Skewed { .. });
        if is_skewed && waited_ms < TRANSFER_TIMEOUT_MS {
            return self.clock.transfer_if_skewed(&mut self.raft);
        }
        let waits_for_clocks =
            agreement == ClockAgreement::Unknown && waited_ms < PEER_CLOCK_WAIT_MS;
        if waits_for_clocks && self.may_set_time() {
            return TakeoverStatus::Waiting;
        }

        let elapsed_ms = steady_ms.saturating_sub(self.clock.applied_ms);
        let log_time_ms = self.state.time_ms.saturating_add(elapsed_ms);
        let wall_ms = self.clock.wall_ms();
        // How a gap is closed depends on the peers' versions. The common one is 0 until all have reported.
        let waits_for_versions = waited_ms < 2 * PEER_CLOCK_WAIT_MS
            && !self.state.has_guarantees()
            && self.versions.common_version(&self.raft) == 0;
        let now_ms = if is_close_to_wall_clock(log_time_ms, wall_ms) {
            // After a restart, only the wall clock knows how long the cluster had no leader.
            if is_skewed || self.clock.is_live {
                log_time_ms
            } else {
                log_time_ms.max(wall_ms)
            }
        } else if is_skewed || !self.may_set_time() {
            log_time_ms
        } else if waits_for_versions {
            return TakeoverStatus::Waiting;
        } else if log_time_ms < wall_ms && self.must_stamp_gap(wall_ms) {
            wall_ms
        } else {
            return self.propose_time(log_time_ms, wall_ms);
        };

        self.clock.state_offset = self.clock.offset_of(now_ms);
        self.clock.is_live = true;
        self.now_ms = now_ms;
        TakeoverStatus::Ready
    }

    /// Whether to count a long gap as elapsed time instead of proposing `SetTime`. That is so when an older release's
    /// data was just opened and not all masters are known to be upgraded, since `SetTime` would then rewrite recorded
    /// times. The exception is a gap that would end a job at its time limit.
    fn must_stamp_gap(&self, wall_ms: u64) -> bool {
        let mut deadlines = self.state.active_jobs().filter_map(|job| job.deadline_ms());
        !self.clock.is_live
            && !self.state.has_guarantees()
            && self.versions.common_version(&self.raft) < GUARANTEES_SINCE
            && deadlines.all(|at_ms| at_ms > wall_ms)
    }

    /// Whether every master can apply `SetTime`, and the wall clock is plausible.
    fn may_set_time(&self) -> bool {
        let since = Command::SetTime { now_ms: 0 }.min_cluster_version();
        self.state.cluster_version >= since && self.clock.wall_ms() >= MIN_VALID_TIME_MS
    }

    /// Whether the leader has to correct state time, because its clock was stepped or all clocks were wrong before.
    pub(super) fn must_set_time(&self) -> bool {
        !is_close_to_wall_clock(self.now_ms, self.clock.wall_ms())
            && self.may_set_time()
            && !matches!(
                self.clock.agreement(&self.raft),
                ClockAgreement::Skewed { .. }
            )
    }

    /// Proposes `SetTime`. The entry has the old timestamp, so that the elapsed time counts; later entries use the new
    /// time.
    fn propose_time(&mut self, before_ms: u64, now_ms: u64) -> TakeoverStatus {
        // Raise the cluster version first, since older versions also shift recorded times.
        let version = self.versions.common_version(&self.raft);
        let mut commands = Vec::new();
        if version > self.state.cluster_version {
            commands.push(Command::SetClusterVersion { version });
        }
        commands.push(Command::SetTime { now_ms });
        let is_proposed = self
            .proposals
            .propose_now(&mut self.raft, before_ms, commands);
        if !is_proposed {
            return TakeoverStatus::Waiting;
        }
        self.clock.is_setting = true;
        TakeoverStatus::Progressed
    }
}

impl Leader<'_> {
    /// Periodically logs an empty entry while there are jobs, to advance state time.
    pub(super) fn log_timestamp(&mut self) {
        let is_old = self.state.time_ms + TIMESTAMP_INTERVAL_MS <= self.now_ms;
        let is_due = self.clock.stamped_ms + TIMESTAMP_INTERVAL_MS <= self.clock.steady_ms;
        if is_old && is_due && !self.state.jobs.is_empty() {
            self.clock.stamped_ms = self.clock.steady_ms;
            self.proposals
                .propose_now(self.raft, self.now_ms, Vec::new());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    #[test]
    fn clock_is_skewed_only_against_an_agreeing_majority() {
        let skewed = |median| ClockAgreement::Skewed { median };
        for (local, others, voters, expected) in [
            (0, vec![], 1, ClockAgreement::Good),
            (0, vec![], 3, ClockAgreement::Unknown),
            (0, vec![HOUR], 3, ClockAgreement::Good),
            (0, vec![HOUR, HOUR + 900], 3, skewed(HOUR + 900)),
            (0, vec![-24 * HOUR, -24 * HOUR], 3, skewed(-24 * HOUR)),
            (0, vec![HOUR, 2 * HOUR], 3, ClockAgreement::Good),
            (0, vec![HOUR, 9_000], 3, ClockAgreement::Good),
            (0, vec![HOUR, 5, HOUR, HOUR], 5, skewed(HOUR)),
            (0, vec![HOUR, 5, 5, HOUR], 5, ClockAgreement::Good),
        ] {
            let actual = compare_clocks(local, others.clone(), voters);
            assert_eq!(actual, expected, "{others:?} of {voters}");
        }
    }
}
