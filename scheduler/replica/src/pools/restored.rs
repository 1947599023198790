//! What a restored cluster may do to instances that it has not launched. It cannot see whether their cluster still runs,
//! so it terminates one only once its node has connected, or an operator has said so.

use berth_state::State;
use berth_state::pools::PoolUpdate;
use berth_types::units::pluralise;

use super::launch_key::{self, LaunchOwner};
use super::{ManagedPool, PoolContext};

impl ManagedPool {
    pub(super) fn launch_owner(&self, state: &State) -> LaunchOwner {
        LaunchOwner {
            epoch_floor: state.epoch_floor,
            restore_id: self.status.restore_id,
        }
    }

    pub(super) fn needs_restore_id(&self, state: &State) -> bool {
        state.epoch_floor > 0 && self.status.restore_id == 0 && !self.has_up_down_scripts()
    }

    /// The restore itself cannot draw it, since each master runs that alone and must get the same state.
    pub(super) fn propose_restore_id(&self, cx: &mut PoolContext<'_>) {
        let id = launch_key::new_restore_id(&format!("{} {}", cx.config.proposer, cx.now_ms));
        self.propose(cx, PoolUpdate::SetRestoreId(id));
    }

    pub(super) fn adopt_restored(&mut self) {
        // The first listing has yet to rebuild the records of nodes that may connect.
        self.listings.adopts_next = self.listings.unclaimed.is_some();
        for instance in self.instances.values_mut() {
            if instance.record.is_restored {
                instance.edit().is_restored = false;
            }
        }
    }

    pub(super) fn restored_warning(&self) -> Option<String> {
        let restored = self
            .watched_instances()
            .filter(|(_, instance)| instance.record.is_restored);
        let count = restored.count() + self.listings.unclaimed.unwrap_or(0);
        (count > 0).then(|| {
            format!(
                "{} may serve the original cluster or another copy; if those are gone, run `berth pool resume {} --adopt`",
                pluralise(count, "instance"),
                self.name
            )
        })
    }
}
