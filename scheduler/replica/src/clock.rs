//! Which time it is: state time goes on by what masters have seen pass, and never follows one wall clock alone.
//!
//! ```text
//! the shell's steady clock --> what has passed since the newest entry --> state time, by which a leader stamps
//! wall clocks of all masters --compared--> do they agree? --state time is far from them--> SetTime, then serve
//!                                            `--this one is off--> hand over to a master that is not
//! ```
//! A wall clock that is set, and a leader that has another one than the leader before, therefore move no time limit and no
//! back-off: [`Command::SetTime`] takes along every timer. While the masters are of versions
//! that do not all know it, state time just goes on as it was.

use std::collections::BTreeMap;

use berth_raft::Raft;
use berth_types::MasterId;

use super::leader::Leader;
use super::membership::hand_over;
use super::{Effect, PeerMessage, Replica};
use berth_state::apply::EARLIEST_MS;
use berth_state::command::{Command, GUARANTEES_SINCE};

/// Masters' clocks may differ by this. Whoever keeps them by NTP stays below a hundredth of it.
pub const MAX_CLOCK_DIFFERENCE_MS: u64 = 10_000;
/// Time in which no master led counts up to this, as when a lone one is upgraded. A longer gap may as well be a clock that was
/// set, so it does not count.
const MAX_GAP_MS: u64 = 300_000;

/// How often masters tell each other what their clocks say.
const TELL_EVERY_MS: u64 = 250;
/// What was told counts for so long.
const FRESH_MS: u64 = 3_000;
/// A new leader waits so long for the others' clocks.
const ASK_MS: u64 = 500;
/// A leader whose clock is off tries for so long to hand over. After that nobody else can, and it serves by the log's time.
const YIELD_MS: u64 = 10_000;
/// How often it tries.
const YIELD_EVERY_MS: u64 = 200;
/// While there are jobs, state time in the log is at most so old: what passes can then be told from a gap.
const KEEP_EVERY_MS: u64 = 30_000;

/// What a master knows of the masters' clocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClockReport {
    /// How far this master's clock is ahead of those of a majority that agree with each other, in milliseconds; none if it
    /// agrees with them, or if there is no such majority.
    pub off_ms: Option<i64>,
    /// How far each clock is ahead of the middle one, this master's included. A master that is not in contact or too old to say
    /// is missing.
    pub ahead_ms: BTreeMap<MasterId, i64>,
}

/// This master's clocks. Whatever is signed is the distance to `steady_ms`.
#[derive(Debug, Default)]
pub(super) struct Clock {
    /// The shell's: runs evenly, whatever the wall clock does.
    pub(super) steady_ms: u64,
    /// The wall clock.
    wall: i64,
    /// State time, by this leader's count.
    state: i64,
    /// When the newest entry was applied here.
    applied_ms: u64,
    /// This master has seen time pass in the log since it was started: no gap is left to be filled by its wall clock.
    is_live: bool,
    told_ms: u64,
    kept_ms: u64,
    /// While this master is elected.
    elected_ms: Option<u64>,
    yielded_ms: u64,
    /// A correction is on its way through the log.
    is_setting: bool,
    /// The others' wall clocks, and when they said so.
    heard: BTreeMap<MasterId, (i64, u64)>,
}

/// What the others' clocks say of this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Agreement {
    /// Not enough of them are known.
    Unknown,
    /// Nothing against it.
    Good,
    /// A majority agrees on another time.
    Off { middle: i64 },
}

/// How far an elected master is.
pub(super) enum Office {
    /// It may serve.
    Taken,
    /// Something was set off for it.
    Prepared,
    /// It waits.
    Waits,
}

impl Clock {
    fn at(&self, distance: i64) -> u64 {
        self.steady_ms.saturating_add_signed(distance)
    }

    fn distance(&self, ms: u64) -> i64 {
        ms.wrapping_sub(self.steady_ms).cast_signed()
    }

    /// An entry was applied; `is_live` if another master leads.
    pub(super) fn on_applied(&mut self, is_live: bool) {
        self.applied_ms = self.steady_ms;
        self.is_live |= is_live;
    }

    /// True unless that master's clock is known to differ from this one's.
    pub(super) fn agrees_with(&self, id: MasterId) -> bool {
        let mut heard = self.fresh().filter(|(master, _)| *master == id);
        heard.all(|(_, wall)| wall.abs_diff(self.wall) <= MAX_CLOCK_DIFFERENCE_MS)
    }

    /// State time was set.
    pub(super) fn on_set(&mut self) {
        self.is_setting = false;
    }

    /// Leadership is gone.
    pub(super) fn on_deposed(&mut self) {
        self.elected_ms = None;
        self.is_setting = false;
    }

    pub(super) fn on_told(&mut self, from: MasterId, now_ms: u64) {
        let said = (self.distance(now_ms), self.steady_ms);
        self.heard.insert(from, said);
    }

    fn fresh(&self) -> impl Iterator<Item = (MasterId, i64)> + '_ {
        let heard = self.heard.iter();
        heard
            .filter(|(_, (_, at_ms))| at_ms + FRESH_MS >= self.steady_ms)
            .map(|(id, (wall, _))| (*id, *wall))
    }

    fn verdict(&self, raft: &Raft) -> Agreement {
        let voters = raft.membership().voters;
        let others = self.fresh().filter(|(id, _)| voters.contains(&id.0));
        let others = others.map(|(_, wall)| wall).collect();
        verdict(self.wall, others, voters.len())
    }

    /// A master whose clock is off hands over to one whose clock is not.
    pub(super) fn yield_office(&mut self, raft: &mut Raft) -> Office {
        let Agreement::Off { middle } = self.verdict(raft) else {
            return Office::Waits;
        };
        if self.yielded_ms + YIELD_EVERY_MS > self.steady_ms {
            return Office::Waits;
        }
        self.yielded_ms = self.steady_ms;
        let near = |wall: i64| wall.abs_diff(middle) <= MAX_CLOCK_DIFFERENCE_MS;
        let right = self.fresh().filter(|(_, wall)| near(*wall));
        let right: Vec<MasterId> = right.map(|(id, _)| id).collect();
        hand_over(raft, |peer| right.contains(&MasterId(peer.id)));
        Office::Prepared
    }
}

/// True if state time can go on although the wall clock says something else.
fn agree(state_ms: u64, wall_ms: u64) -> bool {
    state_ms <= wall_ms + MAX_CLOCK_DIFFERENCE_MS && wall_ms <= state_ms + MAX_GAP_MS
}

fn verdict(own: i64, mut others: Vec<i64>, voters: usize) -> Agreement {
    let majority = voters / 2 + 1;
    if others.len() + 1 < majority {
        return Agreement::Unknown;
    }
    others.sort_unstable();
    let near = |one: i64, other: i64| one.abs_diff(other) <= MAX_CLOCK_DIFFERENCE_MS;
    let agreed = others
        .windows(majority)
        .find(|w| near(w[0], w[majority - 1]));
    match agreed.map(|w| w[majority / 2]) {
        Some(middle) if !near(own, middle) => Agreement::Off { middle },
        _ => Agreement::Good,
    }
}

impl Replica {
    /// Time as the shell has it, which grows only.
    pub(super) fn pass_time(&mut self, steady_ms: u64) {
        if self.clock.steady_ms == 0 {
            // What was applied before the first step was read from the disk just now.
            self.clock.applied_ms = steady_ms;
        }
        self.clock.steady_ms = self.clock.steady_ms.max(steady_ms);
        self.read_clock();
    }

    /// The wall clock, as the shell reads it.
    pub(super) fn on_wall_clock(&mut self, wall_ms: u64) {
        self.clock.wall = self.clock.distance(wall_ms);
        self.read_clock();
    }

    pub(super) fn read_clock(&mut self) {
        if self.lead.is_none() {
            self.clock.state = self.clock.wall;
        }
        self.now_ms = self.clock.at(self.clock.state);
    }

    /// Tells the other masters what this one's wall clock says.
    pub(super) fn tell_clock(&mut self, out: &mut Vec<Effect>) {
        if self.clock.told_ms + TELL_EVERY_MS > self.clock.steady_ms {
            return;
        }
        self.clock.told_ms = self.clock.steady_ms;
        let now_ms = self.clock.at(self.clock.wall);
        let masters = self.told.masters.iter().map(|(id, _)| *id);
        let others = masters.filter(|id| *id != self.config.id);
        out.extend(others.map(|to| Effect::SendPeer {
            to,
            message: PeerMessage::Clock { now_ms },
        }));
    }

    /// What is known of the masters' clocks.
    pub fn clocks(&self) -> ClockReport {
        let mut ahead_ms: BTreeMap<MasterId, i64> = self.clock.fresh().collect();
        ahead_ms.retain(|id, _| self.state.masters.contains_key(id));
        ahead_ms.insert(self.config.id, self.clock.wall);
        let mut walls: Vec<i64> = ahead_ms.values().copied().collect();
        walls.sort_unstable();
        let middle = walls[(walls.len() - 1) / 2];
        ahead_ms.values_mut().for_each(|wall| *wall -= middle);
        let off_ms = match self.clock.verdict(&self.raft) {
            Agreement::Off { middle } => Some(self.clock.wall - middle),
            Agreement::Unknown | Agreement::Good => None,
        };
        ClockReport { off_ms, ahead_ms }
    }

    /// An elected master that has applied everything takes over state time, or sees to it that it can.
    pub(super) fn take_office(&mut self) -> Office {
        if self.clock.is_setting {
            return Office::Waits;
        }
        let steady_ms = self.clock.steady_ms;
        let waited_ms = steady_ms - *self.clock.elected_ms.get_or_insert(steady_ms);
        let verdict = self.clock.verdict(&self.raft);
        match verdict {
            Agreement::Off { .. } if waited_ms < YIELD_MS => {
                return self.clock.yield_office(&mut self.raft);
            }
            Agreement::Unknown if self.may_set_time() && waited_ms < ASK_MS => {
                return Office::Waits;
            }
            Agreement::Off { .. } | Agreement::Unknown | Agreement::Good => {}
        }
        let passed_ms = steady_ms.saturating_sub(self.clock.applied_ms);
        let by_log_ms = self.state.time_ms.saturating_add(passed_ms);
        let wall_ms = self.clock.at(self.clock.wall);
        let is_off = matches!(verdict, Agreement::Off { .. });
        let waits_for_versions = waited_ms < 2 * ASK_MS
            && !self.state.has_guarantees()
            && self.versions.common(&self.raft) == 0;
        let now_ms = match agree(by_log_ms, wall_ms) {
            true if is_off || self.clock.is_live => by_log_ms,
            true => by_log_ms.max(wall_ms),
            false if is_off || !self.may_set_time() => by_log_ms,
            false if waits_for_versions => return Office::Waits,
            false if by_log_ms < wall_ms && self.must_stamp_gap(wall_ms) => wall_ms,
            false => return self.propose_time(by_log_ms, wall_ms),
        };
        self.clock.state = self.clock.distance(now_ms);
        self.clock.is_live = true;
        self.now_ms = now_ms;
        Office::Taken
    }

    /// True if data of an older release was just opened, and some masters have not said yet that they are upgraded. `SetTime` would
    /// rewrite recorded times then, so the gap counts as time that has passed, unless that would end a job at its limit.
    fn must_stamp_gap(&self, wall_ms: u64) -> bool {
        let mut deadlines = self.state.active_jobs().filter_map(|job| job.deadline_ms());
        !self.clock.is_live
            && !self.state.has_guarantees()
            && self.versions.common(&self.raft) < GUARANTEES_SINCE
            && deadlines.all(|at_ms| at_ms > wall_ms)
    }

    /// True if every master can apply it, and the wall clock can be right.
    fn may_set_time(&self) -> bool {
        let since = Command::SetTime { now_ms: 0 }.since();
        self.state.cluster_version >= since && self.clock.at(self.clock.wall) >= EARLIEST_MS
    }

    /// True if a leader has to take over state time anew: its own clock was set, or all clocks were wrong before.
    pub(super) fn must_set_time(&self) -> bool {
        let wall_ms = self.clock.at(self.clock.wall);
        !agree(self.now_ms, wall_ms)
            && self.may_set_time()
            && !matches!(self.clock.verdict(&self.raft), Agreement::Off { .. })
    }

    /// Stamped with the old time, so that what has passed counts; whatever follows in the log counts from the new one.
    fn propose_time(&mut self, before_ms: u64, now_ms: u64) -> Office {
        // The version comes first, since older ones move recorded times along.
        let version = self.versions.common(&self.raft);
        let raise = (version > self.state.cluster_version)
            .then_some(Command::SetClusterVersion { version });
        let commands = raise
            .into_iter()
            .chain([Command::SetTime { now_ms }])
            .collect();
        if !(self.proposals).propose_alone(&mut self.raft, before_ms, commands) {
            return Office::Waits;
        }
        self.clock.is_setting = true;
        Office::Prepared
    }
}

impl Leader<'_> {
    /// While there are jobs, the log says now and then that time passes.
    pub(super) fn keep_time(&mut self) {
        let is_old = self.state.time_ms + KEEP_EVERY_MS <= self.now_ms;
        let is_due = self.clock.kept_ms + KEEP_EVERY_MS <= self.clock.steady_ms;
        if is_old && is_due && !self.state.jobs.is_empty() {
            self.clock.kept_ms = self.clock.steady_ms;
            (self.proposals).propose_alone(self.raft, self.now_ms, Vec::new());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    #[test]
    fn a_clock_is_off_only_against_a_majority_that_agrees() {
        let off = |middle| Agreement::Off { middle };
        for (own, others, voters, expected) in [
            (0, vec![], 1, Agreement::Good),
            (0, vec![], 3, Agreement::Unknown),
            (0, vec![HOUR], 3, Agreement::Good),
            (0, vec![HOUR, HOUR + 900], 3, off(HOUR + 900)),
            (0, vec![-24 * HOUR, -24 * HOUR], 3, off(-24 * HOUR)),
            (0, vec![HOUR, 2 * HOUR], 3, Agreement::Good),
            (0, vec![HOUR, 9_000], 3, Agreement::Good),
            (0, vec![HOUR, 5, HOUR, HOUR], 5, off(HOUR)),
            (0, vec![HOUR, 5, 5, HOUR], 5, Agreement::Good),
        ] {
            let found = verdict(own, others.clone(), voters);
            assert_eq!(found, expected, "{others:?} of {voters}");
        }
    }
}
