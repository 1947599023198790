//! Tests that the `soft+` wrapper, which limits a policy's preemptions, also applies in background passes.

use berth_baselines::SoftPreemption;
use berth_planner::policy::{
    ClusterSnapshot, Policy, PolicyAction, PolicyScope, Proposal, ProposedBundle,
};
use berth_policy::options::PolicyOptions;
use berth_types::JobId;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

use super::{RoundCluster, timed_job};

/// Proposes to stop job 1 for job 2, but only in background passes.
struct BackgroundEvictor(PolicyScope);

impl Policy for BackgroundEvictor {
    fn name(&self) -> &'static str {
        "evictor"
    }

    fn set_scope(&mut self, scope: PolicyScope) {
        self.0 = scope;
    }

    fn propose(&mut self, _: &ClusterSnapshot, _: &mut ChaCha8Rng) -> Proposal {
        let mut proposal = Proposal::default();
        if self.0 == PolicyScope::Background {
            let mut bundle = ProposedBundle::start(JobId(2));
            bundle.actions.insert(0, PolicyAction::Stop(JobId(1)));
            proposal.resizes.push(bundle);
        }
        proposal
    }
}

#[test]
fn background_resizes_respect_the_minimum_run() {
    let mut cluster = RoundCluster::new(&[1]);
    cluster.start(timed_job(1, 100_000));
    cluster.submit(timed_job(1, 10_000));
    let (name, mut options) = PolicyOptions::parse("soft:min_run=60").unwrap();
    let inner = Box::new(BackgroundEvictor(PolicyScope::All));
    let mut soft = SoftPreemption::from_options(inner, name, &mut options).unwrap();
    soft.set_scope(PolicyScope::Background);
    // The stop is dropped after 40 s of the minimum run of 60 s, and allowed after 80 s.
    for expected in [0, 1] {
        cluster.now_ms += 40_000;
        let proposal = soft.propose(&cluster.view(), &mut ChaCha8Rng::seed_from_u64(1));
        assert_eq!(proposal.resizes.len(), expected);
    }
}
