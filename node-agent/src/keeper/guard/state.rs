//! The guard's state, and its decision whether the lease has expired. Times are in milliseconds since boot.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_types::TaskKey;

use super::message::GuardMessage;
use crate::keeper::orphans::ProcessStart;

/// Lets the keeper kill the tasks first, since it records the reason.
const KEEPER_HEAD_START_MS: u64 = 500;
/// Waking up this much too late means that the guard was stalled: stopped, or blocked on a disk.
const STALL_THRESHOLD_MS: u64 = 1_000;
/// After a stall, the guard waits this long for a renewal. The agent's socket buffers only a few datagrams, so the
/// newest may have been dropped.
const POST_STALL_GRACE_MS: u64 = 1_500;

/// The running `fence` tasks, which must not outlive the node's lease, and that lease.
#[derive(Debug, Default)]
pub(super) struct GuardState {
    pub(super) tasks: BTreeMap<TaskKey, ProcessStart>,
    /// The lease expiry that the keeper sent last.
    keeper_expiry_ms: Option<u64>,
    /// The lease expiry that the agent sent last.
    agent_expiry_ms: Option<u64>,
    /// After a stall, no task is killed before this time.
    grace_until_ms: u64,
}

impl GuardState {
    pub(super) fn on_keeper_message(&mut self, message: GuardMessage) {
        match message {
            GuardMessage::TaskStarted(key, started) => {
                if self.tasks.is_empty() {
                    // Leases are renewed only while tasks run, so the one left by earlier tasks is stale.
                    self.keeper_expiry_ms = None;
                    self.agent_expiry_ms = None;
                }
                self.tasks.insert(key, started);
            }
            GuardMessage::TaskExited(key) => {
                self.tasks.remove(&key);
            }
            GuardMessage::LeaseUntil(boot_ms) => self.keeper_expiry_ms = Some(boot_ms),
        }
    }

    /// Only lease renewals are accepted from the agent.
    pub(super) fn on_agent_message(&mut self, message: GuardMessage) {
        match message {
            GuardMessage::LeaseUntil(boot_ms) => self.agent_expiry_ms = Some(boot_ms),
            GuardMessage::TaskStarted(..) | GuardMessage::TaskExited(_) => {}
        }
    }

    /// Starts a grace period if the guard has woken up much too late.
    pub(super) fn on_wake(&mut self, slept_at_ms: u64, pause: Duration, now_ms: u64) {
        let pause_ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
        let due_ms = slept_at_ms.saturating_add(pause_ms);
        if now_ms > due_ms.saturating_add(STALL_THRESHOLD_MS) {
            self.grace_until_ms = now_ms.saturating_add(POST_STALL_GRACE_MS);
        }
    }

    /// Whether the tasks must be killed. All messages sent up to `now_ms` must have been applied.
    pub(super) fn is_lease_expired(&self, now_ms: u64) -> bool {
        // The later expiry applies. `None` is less than any time.
        let expiry_ms = self.keeper_expiry_ms.max(self.agent_expiry_ms);
        let is_expired = |expiry_ms: u64| now_ms >= expiry_ms.saturating_add(KEEPER_HEAD_START_MS);
        !self.tasks.is_empty() && expiry_ms.is_some_and(is_expired) && now_ms >= self.grace_until_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::test_key as key;

    const PAUSE: Duration = Duration::from_millis(500);

    /// One running task with a lease. The guard acts `KEEPER_HEAD_START_MS` (500 ms) after `until_ms`.
    fn with_task(until_ms: u64) -> GuardState {
        let mut state = GuardState::default();
        state.on_keeper_message(GuardMessage::TaskStarted(key(1), (77, 9)));
        state.on_keeper_message(GuardMessage::LeaseUntil(until_ms));
        state
    }

    #[test]
    fn later_expiry_of_keeper_and_agent_applies() {
        let mut state = with_task(8_000);
        assert!(!state.is_lease_expired(8_499) && state.is_lease_expired(8_500));
        state.on_agent_message(GuardMessage::LeaseUntil(9_000));
        state.on_keeper_message(GuardMessage::LeaseUntil(8_100));
        assert!(!state.is_lease_expired(9_499) && state.is_lease_expired(9_500));
        // A leader may give shorter leases from now on.
        state.on_agent_message(GuardMessage::LeaseUntil(8_200));
        assert!(state.is_lease_expired(8_700));
        state.on_agent_message(GuardMessage::TaskExited(key(1)));
        assert!(state.is_lease_expired(8_700), "only the keeper ends tasks");
    }

    #[test]
    fn lease_of_earlier_tasks_does_not_apply_to_new_task() {
        let mut state = with_task(8_000);
        state.on_keeper_message(GuardMessage::TaskExited(key(1)));
        assert!(!state.is_lease_expired(60_000), "there is no task");
        // Sent before the agent learned of the exit.
        state.on_agent_message(GuardMessage::LeaseUntil(8_900));
        state.on_keeper_message(GuardMessage::TaskStarted(key(2), (78, 60_000)));
        assert!(!state.is_lease_expired(60_000));
        state.on_keeper_message(GuardMessage::LeaseUntil(68_000));
        assert!(!state.is_lease_expired(68_000) && state.is_lease_expired(68_500));
        // A task that starts while another runs shares its lease.
        state.on_keeper_message(GuardMessage::TaskStarted(key(3), (79, 68_100)));
        assert!(state.is_lease_expired(68_500));
    }

    #[test]
    fn stalled_guard_waits_for_renewal_before_killing() {
        let mut state = with_task(8_000);
        state.on_wake(7_000, PAUSE, 7_600);
        assert!(state.is_lease_expired(8_500), "100 ms late is not a stall");

        // After a real stall, the grace period lasts until 20,000 + `POST_STALL_GRACE_MS`.
        state.on_wake(7_600, PAUSE, 20_000);
        assert!(!state.is_lease_expired(20_000));
        assert!(state.is_lease_expired(21_500), "no renewal has arrived");
        state.on_agent_message(GuardMessage::LeaseUntil(28_000));
        assert!(!state.is_lease_expired(21_500));
    }
}
