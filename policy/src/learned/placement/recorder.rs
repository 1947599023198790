//! Records what the agent chooses in the guard's dry run. The ordering phase cannot tell, since only the planner offers
//! slow models and knows the reservations.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use berth_planner::policy::ClusterSnapshot;
use berth_planner::{
    Job, PlacementCandidates, PlacementChoice, PlacementScorer, Plan, SuspectHardware,
};
use berth_types::{JobId, TaskPlacement};

use super::{AgentChoice, LearnedPlacer, ScoredPlacement};
use crate::learned::OrderDecision;

/// A scorer that decides exactly as its placer does.
#[derive(Debug)]
pub(crate) struct ChoiceRecorder {
    placer: LearnedPlacer,
    /// The planner may ask about a job several times, and acts on the last answer.
    latest: Mutex<BTreeMap<JobId, RecordedChoice>>,
}

#[derive(Debug)]
struct RecordedChoice {
    agent: AgentChoice,
    /// The chosen placement, or the best one that was declined.
    tasks: Vec<TaskPlacement>,
}

impl ChoiceRecorder {
    /// Returns `None` if no agent places this round's jobs.
    pub(crate) fn new(order: &OrderDecision) -> Option<Self> {
        let placer = order.placer.as_ref()?;
        placer.config.agent.is_some().then(|| Self {
            placer: placer.clone(),
            latest: Mutex::default(),
        })
    }

    fn latest(&self) -> MutexGuard<'_, BTreeMap<JobId, RecordedChoice>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the choices that `plan` follows, and forgets all others.
    pub(crate) fn take_followed(&self, plan: &Plan) -> BTreeMap<JobId, AgentChoice> {
        let mut started = BTreeMap::new();
        for start in plan.bundles.iter().flat_map(|bundle| &bundle.starts) {
            started.insert(start.job, &start.placements);
        }
        let recorded = std::mem::take(&mut *self.latest());
        let mut followed = BTreeMap::new();
        for (job, RecordedChoice { agent, tasks }) in recorded {
            let is_followed = match started.get(&job) {
                Some(placements) => !agent.waits() && **placements == tasks,
                None => agent.waits() && plan.declined.contains(&job),
            };
            if is_followed {
                followed.insert(job, agent);
            }
        }
        followed
    }
}

impl PlacementScorer for ChoiceRecorder {
    fn suspects(&self) -> &SuspectHardware {
        self.placer.suspects()
    }

    fn needs_round_after_start(&self) -> bool {
        self.placer.needs_round_after_start()
    }

    fn considers_avoided_models(&self, job: &Job) -> bool {
        self.placer.considers_avoided_models(job)
    }

    fn choose(
        &self,
        view: &ClusterSnapshot,
        job: &Job,
        available: &PlacementCandidates,
        explain: bool,
    ) -> PlacementChoice {
        let ScoredPlacement { choice, agent } = self.placer.score(view, job, available, explain);
        if let Some(agent) = agent {
            let tasks = available.placements[choice.index].placement.tasks.clone();
            self.latest()
                .insert(job.id, RecordedChoice { agent, tasks });
        } else {
            self.latest().remove(&job.id);
        }
        choice
    }
}
