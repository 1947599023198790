//! What a training run saves in order to resume.

use std::path::Path;

use berth_rl::ppo::Trainer;
use berth_sim::output;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct CurvePoint {
    pub(super) iteration: u64,
    /// The geometric mean of the agent's cost over the rule's, on the validation episodes.
    pub(super) cost: f64,
}

/// A run's state outside its [`Trainer`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct RunRecord {
    /// Everything that the result depends on.
    pub(super) identity: String,
    pub(super) decisions: u64,
    pub(super) curve: Vec<CurvePoint>,
    /// The optimisers' moments are not saved, so a resumed run ends with other weights than an unbroken one.
    pub(super) was_resumed: bool,
}

impl RunRecord {
    pub(super) fn latest_cost(&self) -> f64 {
        self.curve.last().map_or(1.0, |point| point.cost)
    }

    /// Describes the run for the model card.
    pub(super) fn summary(&self, trainer: &Trainer) -> String {
        let mut text = format!(
            "validation cost {:.4} of the rule's in the lean mode; {} of {} iterations, {} decisions",
            self.latest_cost(),
            trainer.iteration,
            trainer.parameters.num_iterations,
            self.decisions
        );
        if self.was_resumed {
            text += "; the run was resumed, so its recipe does not give identical weights";
        }
        text
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Checkpoint {
    record: RunRecord,
    iteration: u64,
    agent: Vec<f32>,
    average: Vec<f32>,
    critic: Vec<f32>,
}

impl Checkpoint {
    pub(super) fn save(path: &Path, record: &RunRecord, trainer: &Trainer) -> anyhow::Result<()> {
        let json = serde_json::to_vec(&Self {
            record: record.clone(),
            iteration: trainer.iteration,
            agent: trainer.agent.parameters.to_vec(),
            average: trainer.average.parameters.to_vec(),
            critic: trainer.critic.parameters.clone(),
        })?;
        Ok(output::write(path, |file| file.write_all(&json))?)
    }

    /// Returns `None`, and leaves `trainer` unchanged, if the file is missing, damaged or from another run.
    pub(super) fn restore(path: &Path, identity: &str, trainer: &mut Trainer) -> Option<RunRecord> {
        let mut saved: Self = serde_json::from_slice(&std::fs::read(path).ok()?).ok()?;
        let total = trainer.parameters.num_iterations;
        if saved.record.identity != identity
            || saved.iteration > total
            || saved.agent.len() != trainer.agent.parameters.len()
            || saved.average.len() != saved.agent.len()
            || saved.critic.len() != trainer.critic.parameters.len()
        {
            return None;
        }
        trainer.iteration = saved.iteration;
        trainer.agent.parameters.copy_from_slice(&saved.agent);
        trainer.average.parameters.copy_from_slice(&saved.average);
        trainer.critic.parameters = saved.critic;
        saved.record.was_resumed |= saved.iteration < total;
        Some(saved.record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_checkpoint_of_the_same_run_is_restored() {
        let trainer = |seed| Trainer::new(Default::default(), Default::default(), seed, None);
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("checkpoint.json");
        let mut saved = trainer(1);
        saved.iteration = 3;
        saved.average = trainer(2).agent;
        let record = RunRecord {
            identity: "ours".into(),
            ..RunRecord::default()
        };
        Checkpoint::save(&path, &record, &saved).unwrap();

        let mut restored = trainer(3);
        assert!(Checkpoint::restore(&path, "theirs", &mut restored).is_none());
        assert_eq!(restored.iteration, 0);
        assert!(
            Checkpoint::restore(&path, "ours", &mut restored)
                .unwrap()
                .was_resumed
        );
        assert_eq!(restored.iteration, 3);
        assert_eq!(restored.agent, saved.agent);
        assert_eq!(restored.average, saved.average);
        assert_eq!(restored.critic, saved.critic);

        std::fs::write(&path, "{").unwrap();
        assert!(Checkpoint::restore(&path, "ours", &mut restored).is_none());
    }
}
