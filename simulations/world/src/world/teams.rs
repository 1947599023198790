//! A quarter of the seeds have a tree of teams, whose quotas, limits, budgets and QOS change under load.

use std::sync::Arc;

use berth_types::{Amounts, Budget, NO_LIMIT, Qos, SiteConfig, Team};

use super::World;
use crate::client::Operation;
use crate::rng::Dice;
use crate::workload::{QUEUES, draw_rules};

/// Name, parent and member.
const TEAMS: [(&str, &str, &str); 5] = [
    ("research", "", "nobody"),
    ("speech", "research", "user-0"),
    ("robots", "research", "user-1"),
    ("product", "", "user-2"),
    ("vision", "", "*"),
];
/// Name, priority, and whether it is preemptible.
const QOS: [(&str, i32, Option<bool>); 3] = [
    ("normal", 0, None),
    ("spot", -10, Some(true)),
    ("high", 10, Some(false)),
];

impl World<'_> {
    /// The operator applies another configuration. Budgets end with the faults, so that every job can finish.
    pub(super) fn change_teams(&mut self, has_budgets: bool) {
        if self.options.seed % 4 != 3 {
            return;
        }
        let mut dice = Dice::new(self.options.seed ^ (self.now() << 24), 53);
        let mut queues = berth_state::query::config(&self.newest.1).queues;
        if self.newest.1.cluster_version >= berth_state::command::RELEASE_0_5 {
            for queue in queues.values_mut() {
                queue.terms.strict_backfill = Some(dice.chance(300));
                queue.terms.strict_fair_share = Some(dice.chance(300));
            }
        }
        let mut config = SiteConfig {
            queues,
            ..SiteConfig::default()
        };
        for (name, priority, preemptible) in QOS {
            let mut qos = Qos {
                priority,
                preemptible,
                ..Qos::default()
            };
            if preemptible.is_some() {
                qos.limits.total = self.draw_limits(&mut dice);
            }
            config.qos.insert(name.to_owned(), qos);
        }
        for (name, parent, member) in TEAMS {
            let mut team = Team {
                parent: parent.to_owned(),
                members: vec![member.to_owned()],
                ..Team::default()
            };
            // Services and pods are in the open team, and are not in the workload from which limits are drawn.
            if member != "*" {
                team.limits.total = self.draw_limits(&mut dice);
                team.weight = dice.pick(&[1, 2, 10]).unwrap_or(1);
                dice.pick(&QOS)
                    .unwrap_or(QOS[0])
                    .0
                    .clone_into(&mut team.default_qos);
                let resource = dice.pick(&["gpus", "gpus:a100"]).unwrap_or_default();
                let most = team.limits.total.get(resource).copied().unwrap_or(NO_LIMIT);
                team.quota
                    .insert(resource.to_owned(), most.min(1_000 * dice.between(0, 6)));
                let gpu_ms = dice.between(0, 40_000);
                team.budget = (has_budgets && dice.chance(300)).then_some(Budget {
                    gpu_ms,
                    ..Budget::default()
                });
            }
            config.teams.insert(name.to_owned(), team);
        }
        self.operate(Operation::ApplyConfig(Arc::new(config)));
    }

    /// Limits under which each job can still run.
    fn draw_limits(&self, dice: &mut Dice) -> Amounts {
        let milligpu = draw_rules(QUEUES[0], &self.load.jobs, dice).limit_milligpu;
        let gpus = dice
            .pick(&["gpus", "gpus:a100"])
            .zip(milligpu.filter(|limit| *limit < NO_LIMIT));
        let jobs = dice.chance(300).then(|| ("jobs", dice.between(1, 4)));
        // Clients scale some jobs to one worker more.
        let workers = self
            .load
            .jobs
            .iter()
            .map(|job| u64::from(job.spec.min_workers()) + 1);
        let nodes = dice.chance(300).then_some("nodes").zip(workers.max());
        (gpus.into_iter().chain(jobs).chain(nodes))
            .map(|(name, limit)| (name.to_owned(), limit))
            .collect()
    }
}
