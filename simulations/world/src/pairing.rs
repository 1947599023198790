//! Exercises GPU sharing in the chaos simulation. Its GPUs have no telemetry, so no real policy would pair jobs.

use berth_planner::policy::{
    ClusterSnapshot, LearnedStateEntry, Policy, PolicyAction, Proposal, ProposedBundle,
    StartEstimates,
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
        let waiting = state.pending.iter().filter_map(|key| state.job(key.job));
        let shares = waiting.filter_map(|guest| {
            let host = state
                .active_jobs()
                .find(|host| state.may_share_gpus(guest, host))?;
            Some(PolicyAction::Share {
                job: guest.id,
                beside: host.id,
            })
        });
        let paired = state.active_jobs().filter(|job| {
            view.round.is_multiple_of(UNPAIR_EVERY_ROUNDS) && state.sharing_partner(job).is_some()
        });
        let actions = shares.chain(paired.map(|job| PolicyAction::Unshare(job.id)));
        let bundles = actions.map(|action| ProposedBundle {
            actions: vec![action],
            score: 0.0,
            reason: "a pair".into(),
        });
        proposal.bundles.splice(..0, bundles);
        proposal
    }

    fn set_scope(&mut self, scope: berth_planner::policy::PolicyScope) {
        self.0.set_scope(scope);
    }

    fn restore_state(&mut self, learned: &berth_planner::LearnedState) {
        self.0.restore_state(learned);
    }

    fn export_state(&mut self, updates: &mut Vec<LearnedStateEntry>) -> bool {
        self.0.export_state(updates)
    }

    fn estimate_starts(&mut self, view: &ClusterSnapshot) -> Option<StartEstimates> {
        self.0.estimate_starts(view)
    }
}
