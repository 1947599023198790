//! Runs the placer on the round's scratch capacity. The planner later calls the same placer with the real capacity.

use berth_placement::OfferKind;
use berth_planner::{
    Job, MAX_DECLINED, PlacementScorer, ShapeId, SuspectHardware, may_avoid_models,
};
use berth_types::MILLI;

use super::OrderingRound;
use crate::duration;
use crate::learned::durations::ForecastBasis;
use crate::learned::placement::{JobPrediction, LearnedPlacer};
use crate::learned::ranking::GroupHead;
use crate::learned::{gpu_info, urgency};
use crate::scratch_capacity::PreemptionPlan;

/// Limit on the running jobs from which release rates are estimated.
const MAX_SAMPLED_JOBS: usize = 256;

impl<'v> OrderingRound<'v, '_> {
    /// Gives the placer a job's prediction, and decides which GPU models the job avoids. This is done for every job,
    /// since the planner may start one that does not fit here.
    pub(super) fn record_prediction(&mut self, head: &GroupHead<'v>) {
        if let Some(mut placer) = self
            .order
            .placer
            .take_if(|placer| placer.chooses_free_gpus())
        {
            if placer.gpus_differ && placer.release_rates.is_empty() {
                if self.running_release_rates.is_empty() {
                    self.running_release_rates = self.release_rates(&placer);
                }
                placer.release_rates.clone_from(&self.running_release_rates);
            }
            let mut prediction = self.predict(head.job);
            self.avoid_slow_models(&placer, head.job, &mut prediction);
            placer.predictions.insert(head.job.id, prediction);
            self.order.placer = Some(placer);
        }
    }

    /// Records the models that are so slow for `job` that it should wait for others.
    fn avoid_slow_models(
        &mut self,
        placer: &LearnedPlacer,
        job: &'v Job,
        prediction: &mut JobPrediction,
    ) {
        if placer.model_count() < 2
            || self.order.avoided_models.len() >= MAX_DECLINED
            || self.is_resizable(job)
            || !may_avoid_models(self.view, job)
        {
            return;
        }

        let shape = self.scratch.intern_shape(job);
        let avoided = placer.slow_models(self.view, job, prediction, &self.scratch.supply(shape));
        if !avoided.is_empty() {
            self.gpus_awaiting_fast_models += duration::requested_gpus(job);
            prediction.slow_models.clone_from(&avoided);
            self.order.avoided_models.insert(job.id, avoided);
        }
    }

    pub(super) fn predict(&mut self, job: &Job) -> JobPrediction {
        let predictor = &mut self.ranking.predictor;
        let (remaining, waited_s) = predictor.remaining_and_waited(job, self.view.now_ms);
        JobPrediction {
            remaining_s: urgency::effective_log_runtime(remaining).exp(),
            mean_remaining_s: remaining.log_mean.exp(),
            waited_s,
            spans_nodes: duration::requested_milligpu(job) > self.ranking.node_milligpu,
            is_resizable: predictor.resizable.contains(&job.id),
            queued_ahead_gpus: self.gpus_awaiting_fast_models,
            peak_bytes: predictor.families.peak_bytes(job),
            has_evidence: job.spec.expected_ms > 0
                || predictor
                    .informed_forecast(job, 0, ForecastBasis::Comparable)
                    .is_some(),
            ..JobPrediction::default()
        }
    }

    /// The best placement for a job that fits; `None` if it waits for a better one.
    pub(super) fn choose_placement(
        &mut self,
        job: &'v Job,
        shape: ShapeId,
        tightest: PreemptionPlan<'v>,
    ) -> Option<PreemptionPlan<'v>> {
        if duration::requested_milligpu(job) == 0 {
            return Some(tightest);
        }
        let Some(mut placer) = self
            .order
            .placer
            .take_if(|placer| placer.chooses_free_gpus())
        else {
            return Some(tightest);
        };
        let mut candidates =
            self.scratch
                .candidates(self.view, job, shape, tightest.placed, placer.suspects());
        candidates.may_avoid_models = may_avoid_models(self.view, job);
        candidates.waiting_ahead = self.declined.milligpu_ahead_of(self.view, job);
        // The wait for better GPUs depends on how fast running jobs, and this round's starts, will free theirs.
        if !placer.release_rates.is_empty()
            && let Some(prediction) = placer.predictions.get_mut(&job.id)
        {
            let mut rates = placer.release_rates.clone();
            for &(model, rate) in &self.started_release_rates {
                rates[model] += rate;
            }
            prediction.release_rates = rates;
        }

        let explain = false;
        let mut scored = placer.score(self.view, job, &candidates, explain);
        if scored.choice.yields && self.yielded.iter().any(|other| other.id == job.id) {
            candidates.forbid_waiting();
            scored = placer.score(self.view, job, &candidates, explain);
        }
        let chosen = candidates.placements.swap_remove(scored.choice.index);
        if scored.choice.yields {
            self.declined.add_yielded(job);
            self.yielded.push(job);
        } else if scored.choice.waits {
            self.declined.add(job);
        } else if let Some(&first) = chosen.models.first()
            && let Some(model) = placer.model_index(&candidates.supply[first].model.name)
        {
            let remaining_s = placer
                .predictions
                .get(&job.id)
                .map_or(f64::INFINITY, |prediction| prediction.mean_remaining_s);
            self.started_release_rates
                .push((model, chosen.gpus.len() as f64 / remaining_s));
        }
        self.order.placer = Some(placer);
        (!scored.choice.waits).then(|| PreemptionPlan {
            evicted: Vec::new(),
            placed: chosen.placement,
        })
    }

    /// True if the agent declines a preemption for speed. It has no say where a priority or the maximum delay entitles
    /// the job to preempt.
    pub(super) fn declines_preemption(
        &mut self,
        job: &'v Job,
        shape: ShapeId,
        plan: &PreemptionPlan<'v>,
    ) -> bool {
        let now_ms = self.view.now_ms;
        if plan
            .evicted
            .iter()
            .any(|victim| victim.spec.priority != job.spec.priority)
            || self.view.state.is_overdue(job, now_ms)
        {
            return false;
        }
        let remaining = plan.evicted.iter().map(|victim| {
            let (remaining, _) = self.ranking.predictor.remaining_and_waited(victim, now_ms);
            remaining.log_mean.exp()
        });
        let kind = OfferKind::Preempt {
            victim_remaining_s: remaining.fold(f64::MAX, f64::min),
            victim_gpus: plan
                .evicted
                .iter()
                .map(|victim| duration::requested_gpus(victim))
                .sum(),
        };
        self.declines_offer(job, shape, plan, kind)
    }

    /// True if the agent would rather let the job wait than start it on GPUs that are in use.
    pub(super) fn declines_offer(
        &mut self,
        job: &'v Job,
        shape: ShapeId,
        plan: &PreemptionPlan<'v>,
        kind: OfferKind,
    ) -> bool {
        // Where free GPUs leave no choice, only the few jobs that get here need a prediction.
        if let Some(mut placer) = self
            .order
            .placer
            .take_if(|placer| !placer.chooses_free_gpus())
        {
            placer.predictions.insert(job.id, self.predict(job));
            self.order.placer = Some(placer);
        }
        let Some(placer) = &self.order.placer else {
            return false;
        };
        if placer.agent_for(job).is_none() || duration::requested_milligpu(job) == 0 {
            return false;
        }
        let mut candidates = self.scratch.candidates(
            self.view,
            job,
            shape,
            plan.placed.clone(),
            &SuspectHardware::default(),
        );
        candidates.placements.truncate(1);
        let Some(choice) = placer.ask_agent(self.view, job, &candidates, kind) else {
            return false;
        };
        let declines = choice.waits();
        self.order.agent_choices.insert(job.id, choice);
        if declines {
            self.order.declined_offers.insert(job.id, kind);
        }
        declines
    }

    /// Estimates, for each model, the GPUs that running jobs free per second.
    fn release_rates(&mut self, placer: &LearnedPlacer) -> Vec<f64> {
        let state = &self.view.state;
        let mut rates = vec![0.0; placer.model_count()];
        let step = state.active.len().div_ceil(MAX_SAMPLED_JOBS).max(1);
        let sample = state.active.iter().step_by(step);
        for job in sample.filter_map(|id| state.job(*id)) {
            let mut tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
            let model = tasks.find_map(|task| {
                let share = task.placement.gpus.first()?;
                placer.model_index(&gpu_info(state, task.placement.node, share.gpu)?.model)
            });
            if let Some(model) = model
                && job.kind().runs_to_completion()
            {
                let predictor = &mut self.ranking.predictor;
                let (remaining, _) = predictor.remaining_and_waited(job, self.view.now_ms);
                let gpus = duration::allocated_milligpu(job) as f64 / f64::from(MILLI);
                // Each sampled job stands for `step` jobs.
                rates[model] += step as f64 * gpus / remaining.log_mean.exp();
            }
        }
        rates
    }
}
