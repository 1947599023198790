//! A quarter of the seeds have a tree of teams, whose quotas, limits, budgets and QOS change under load.

use std::sync::Arc;

use berth_types::{GpuBudget, NO_LIMIT, Qos, ResourceAmounts, SiteConfig, Team};

use super::ChaosSim;
use crate::client::AdminOperation;
use crate::rng::SimRng;
use crate::workload::{QUEUES, draw_queue_quota};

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

impl ChaosSim<'_> {
    /// Has the operator apply a new random configuration. Budgets are removed at healing, so that every job can finish.
    pub(super) fn change_teams(&mut self, has_budgets: bool) {
        if self.options.seed % 4 != 3 {
            return;
        }
        let mut rng = SimRng::new(self.options.seed ^ (self.now() << 24), 53);
        let mut queues = berth_state::query::site_config(&self.latest.state).queues;
        if self.latest.state.cluster_version >= berth_state::command::RELEASE_0_5 {
            for queue in queues.values_mut() {
                queue.limits.strict_backfill = Some(rng.chance(300));
                queue.limits.strict_fair_share = Some(rng.chance(300));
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
                qos.limits.total = self.draw_limits(&mut rng);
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
                team.limits.total = self.draw_limits(&mut rng);
                team.weight = rng.pick(&[1, 2, 10]).unwrap_or(1);
                rng.pick(&QOS)
                    .unwrap_or(QOS[0])
                    .0
                    .clone_into(&mut team.default_qos);
                let resource = rng.pick(&["gpus", "gpus:a100"]).unwrap_or_default();
                let limit = team.limits.total.get(resource).copied().unwrap_or(NO_LIMIT);
                team.quota
                    .insert(resource.to_owned(), limit.min(1_000 * rng.between(0, 6)));
                let gpu_ms = rng.between(0, 40_000);
                team.budget = (has_budgets && rng.chance(300)).then_some(GpuBudget {
                    gpu_ms,
                    ..GpuBudget::default()
                });
            }
            config.teams.insert(name.to_owned(), team);
        }
        self.enqueue_operation(AdminOperation::ApplyConfig(Arc::new(config)));
    }

    /// Draws limits under which each job can still run.
    fn draw_limits(&self, rng: &mut SimRng) -> ResourceAmounts {
        let milligpu = draw_queue_quota(QUEUES[0], &self.workload.jobs, rng).limit_milligpu;
        let gpus = rng
            .pick(&["gpus", "gpus:a100"])
            .zip(milligpu.filter(|limit| *limit < NO_LIMIT));
        let jobs = rng.chance(300).then(|| ("jobs", rng.between(1, 4)));
        // Clients scale some jobs to one worker more.
        let workers = self
            .workload
            .jobs
            .iter()
            .map(|job| u64::from(job.spec.min_workers()) + 1);
        let nodes = rng.chance(300).then_some("nodes").zip(workers.max());
        gpus.into_iter()
            .chain(jobs)
            .chain(nodes)
            .map(|(name, limit)| (name.to_owned(), limit))
            .collect()
    }
}
