//! The agent's choice, tried on the round's scratch capacity. The planner asks the same agent again, with the real one.

use berth_planner::{Job, MAX_DECLINED, Placer, ShapeId, may_avoid_models};
use berth_types::MILLI;

use super::Round;
use crate::duration;
use crate::learned::durations::ForecastBasis;
use crate::learned::placement::{Agent, Outlook};
use crate::learned::ranking::Head;
use crate::learned::urgency;
use crate::scratch_capacity::Clearing;

/// Most running jobs from which the release rates are estimated.
const MAX_SAMPLED: usize = 256;

impl<'v> Round<'v, '_> {
    /// Tells the agent what is expected of a job, which the planner may start although it does not fit here.
    pub(super) fn foretell(&mut self, head: &Head<'v>) {
        if let Some(mut agent) = self.order.agent.take() {
            let outlook = self.outlook(head.job);
            self.avoid_slow_models(&agent, head.job, &outlook);
            agent.outlooks.insert(head.job.id, outlook);
            self.order.agent = Some(agent);
        }
    }

    fn avoid_slow_models(&mut self, agent: &Agent, job: &'v Job, outlook: &Outlook) {
        if agent.model_count() < 2
            || self.order.avoided_models.len() >= MAX_DECLINED
            || self.ranking.known.sized.contains(&job.id)
            || !may_avoid_models(self.view, job)
        {
            return;
        }
        if self.running_rates.is_empty() {
            self.running_rates = self.release_rates(agent);
        }
        let shape = self.scratch.shape(job);
        let avoided = agent.slow_models(
            job,
            outlook,
            &self.scratch.supply(shape),
            &self.running_rates,
            self.avoiding_gpus,
            duration::asked_milligpu(job) > self.ranking.node_milligpu,
        );
        if !avoided.is_empty() {
            self.avoiding_gpus += duration::asked_milligpu(job) as f64 / f64::from(MILLI);
            self.order.avoided_models.insert(job.id, avoided);
        }
    }

    pub(super) fn outlook(&mut self, job: &Job) -> Outlook {
        let known = &mut self.ranking.known;
        let (left, waited_s) = known.of(job, self.view.now_ms);
        Outlook {
            left_s: urgency::time(left).exp(),
            mean_left_s: left.mean.exp(),
            waited_s,
            peak_bytes: known.families.peak_bytes(job),
            has_evidence: job.spec.expected_ms > 0
                || known.evidence(job, 0, ForecastBasis::Comparable).is_some(),
            ..Outlook::default()
        }
    }

    /// The best placement for a job that fits; `None` if it waits for a better one.
    pub(super) fn choose(
        &mut self,
        job: &'v Job,
        shape: ShapeId,
        tightest: Clearing<'v>,
    ) -> Option<Clearing<'v>> {
        let has_gpus = duration::asked_milligpu(job) > 0;
        let Some(mut agent) = self.order.agent.take_if(|_| has_gpus) else {
            return Some(tightest);
        };
        let mut offers =
            self.scratch
                .offers(self.view, job, shape, tightest.placed, agent.suspects());
        offers.waiting_ahead = self.declined.ahead_of(self.view, job);
        if agent.could_wait(&offers) {
            if self.running_rates.is_empty() {
                self.running_rates = self.release_rates(&agent);
            }
            let mut rates = self.running_rates.clone();
            self.started_rates
                .iter()
                .for_each(|(model, rate)| rates[*model] += rate);
            agent.outlooks.entry(job.id).or_default().release_rates = rates;
        }
        let scored = agent.score(self.view, job, &offers, false);
        self.order.scored.push(scored.rows);
        let offer = offers.placements.swap_remove(scored.choice.placement);
        if scored.choice.waits {
            self.declined.add(job);
        } else if let Some(model) = offer
            .models
            .first()
            .and_then(|model| agent.model_index(&offers.supply[*model].model.name))
        {
            let left_s = agent
                .outlooks
                .get(&job.id)
                .map_or(f64::INFINITY, |outlook| outlook.mean_left_s);
            self.started_rates
                .push((model, offer.gpus.len() as f64 / left_s));
        }
        self.order.agent = Some(agent);
        (!scored.choice.waits).then(|| Clearing {
            evicted: Vec::new(),
            placed: offer.placed,
        })
    }

    /// By model: the GPUs that running jobs are expected to free in a second.
    fn release_rates(&mut self, agent: &Agent) -> Vec<f64> {
        let (state, mut rates) = (&self.view.state, vec![0.0; agent.model_count()]);
        let step = state.active.len().div_ceil(MAX_SAMPLED).max(1);
        for job in state
            .active
            .iter()
            .step_by(step)
            .filter_map(|id| state.job(*id))
        {
            let mut tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
            let model = tasks.find_map(|task| {
                let gpu = usize::from(task.placement.gpus.first()?.gpu);
                agent.model_index(
                    &state
                        .nodes
                        .get(&task.placement.node)?
                        .spec
                        .gpus
                        .get(gpu)?
                        .model,
                )
            });
            if let Some(model) = model.filter(|_| job.replica.is_none()) {
                let (left, _) = self.ranking.known.of(job, self.view.now_ms);
                let gpus = duration::held_milligpu(job) as f64 / f64::from(MILLI);
                rates[model] += step as f64 * gpus / left.mean.exp();
            }
        }
        rates
    }
}
