//! Tests of behaviour cloning and of the training loop.

use std::ops::Range;

use berth_placement::AgentNetwork;
use berth_rl::LeanConfig;
use berth_rl::gradient::NativeBackend;
use berth_rl::ppo::{Hyperparameters, Trainer};
use berth_rl::rollout::{PolicySample, demonstrations};

use crate::agents::random_agent;
use crate::{crowded_workload, episode_of};

fn rule_decisions(workloads: Range<u64>) -> Vec<PolicySample> {
    let episodes = workloads.map(|index| episode_of(&crowded_workload(index, 500)));
    episodes
        .flat_map(|episode| demonstrations(&episode, LeanConfig::default(), 300))
        .collect()
}

#[test]
fn cloned_agent_agrees_with_the_rule_on_other_workloads() {
    let unseen = rule_decisions(12..18);
    let agreement = |agent: &AgentNetwork| {
        let agreeing = unseen
            .iter()
            .filter(|sample| agent.greedy_action(&sample.observation) == sample.action);
        agreeing.count() as f64 / unseen.len() as f64
    };
    let mut trainer = Trainer::new(Hyperparameters::default(), LeanConfig::default(), 1, None);
    let before = agreement(&trainer.agent);
    trainer.clone_rule(rule_decisions(0..12), &NativeBackend);
    let after = agreement(&trainer.agent);
    assert!(after > before.max(0.95), "from {before} to {after}");
}

#[test]
fn equal_seeds_train_equal_weights() {
    let episodes = [0, 1, 2].map(|index| episode_of(&crowded_workload(index, 300)));
    let parameters = Hyperparameters {
        num_iterations: 3,
        num_envs: episodes.len() as u64,
        warmup_iterations: 0,
        ..Hyperparameters::default()
    };
    let train = |seed| {
        let mut trainer = Trainer::new(
            parameters,
            LeanConfig::default(),
            seed,
            Some(random_agent(0)),
        );
        for _ in 0..parameters.num_iterations {
            let batch = Vec::from_iter(
                episodes
                    .iter()
                    .zip(0..)
                    .map(|(episode, env)| trainer.collect(episode, env)),
            );
            trainer.update(&batch, &NativeBackend);
        }
        trainer.agent
    };
    let first = train(1);
    assert!(first.is_finite());
    assert_eq!(first, train(1));
    assert_ne!(first, train(2));
}
