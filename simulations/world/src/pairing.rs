//! Exercises GPU sharing in the chaos simulation. Its GPUs have no telemetry, so no real policy would pair jobs.

use berth_planner::LearnedState;
use berth_planner::policy::{
    ClusterSnapshot, LearnedStateEntry, Policy, PolicyAction, PolicyScope, Proposal,
    ProposedBundle, StartEstimates,
};
use rand_chacha::ChaCha8Rng;

const UNPAIR_EVERY_ROUNDS: u64 = 16;

/// Wraps a policy, pairs all jobs that may share GPUs, and periodically separates them.
pub(crate) struct PairingPolicy<'p>(pub(crate) &'p mut dyn Policy);

impl Policy for PairingPolicy<'_> {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        let mut proposal = self.0.propose(view, rng);
        let state = &view.state;
        let mut actions = Vec::new();
        for guest in state.pending.iter().filter_map(|key| state.job(key.job)) {
            let mut hosts = state.active_jobs();
            if let Some(host) = hosts.find(|host| state.may_share_gpus(guest, host)) {
                actions.push(PolicyAction::Share {
                    job: guest.id,
                    beside: host.id,
                });
            }
        }
        if view.round.is_multiple_of(UNPAIR_EVERY_ROUNDS) {
            for job in state.active_jobs() {
                if state.sharing_partner(job).is_some() {
                    actions.push(PolicyAction::Unshare(job.id));
                }
            }
        }

        // These bundles go before the wrapped policy's.
        let bundles = actions.into_iter().map(|action| ProposedBundle {
            actions: vec![action],
            score: 0.0,
            reason: "a pair".into(),
        });
        proposal.bundles.splice(..0, bundles);
        proposal
    }

    fn set_scope(&mut self, scope: PolicyScope) {
        self.0.set_scope(scope);
    }

    fn restore_state(&mut self, learned: &LearnedState) {
        self.0.restore_state(learned);
    }

    fn export_state(&mut self, updates: &mut Vec<LearnedStateEntry>) -> bool {
        self.0.export_state(updates)
    }

    fn estimate_starts(&mut self, view: &ClusterSnapshot) -> Option<StartEstimates> {
        self.0.estimate_starts(view)
    }
}
