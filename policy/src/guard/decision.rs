//! Runs the learned policy for one round, checks whether the guard must fall back to the configured policy, and
//! explains what each of the two would do with a job.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::policy::{ClusterSnapshot, FallbackReason, Proposal, ProposedBundle};
use berth_planner::{Job, PlacementScorer, Plan, PlanLimits, Planner};
use berth_types::{JobId, PolicyExplanation, PolicyMode};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

use super::{ClockFn, JoinFn};
use crate::flow::{JobOptionSet, bundles_for_choice, choose_warm};
use crate::learned::placement::{AgentChoice, ChoiceRecorder};
use crate::learned::{
    LearnedPolicy, ModelCard, OrderDecision, RankedJob, SizingRound, apply_scores, explain,
    features,
};

/// A round is out of distribution if its features are further than this from the training mean, in standard deviations.
const MAX_FEATURE_DISTANCE: f64 = 4.0;
/// A single decision with a higher regret causes a fallback.
const MAX_DECISION_REGRET: f64 = 0.1;
/// Blunders count against at least this many jobs, so that a single one causes a fallback but no demotion.
const MIN_BLUNDER_SAMPLE: usize = 5;
/// The planner may refuse one bundle in this many, because the policy's snapshot is slightly stale.
const BUNDLES_PER_REFUSAL: usize = 10;
/// Limit on explanations per round. Jobs on which the policies differ come first.
const MAX_EXPLAINED: usize = 1_000;
/// A dry run only has to show which jobs would start.
const DRY_RUN_LIMITS: PlanLimits = PlanLimits {
    max_starts: 512,
    max_examined: 10_000,
    max_node_checks: 1_000_000,
    explain: false,
    trust_expected_ms: 600_000,
    export_learned_state: false,
    lend_idle_gpus: false,
};

/// The inputs to one guarded decision.
pub(super) struct GuardContext<'a> {
    pub(super) view: &'a ClusterSnapshot,
    pub(super) mode: &'a PolicyMode,
    pub(super) clock: &'a ClockFn,
    pub(super) join: &'a JoinFn,
    /// How long a decision and its checks may take together.
    pub(super) deadline_ms: u64,
}

impl GuardContext<'_> {
    fn elapsed_ms(&self, start_ms: u64) -> u64 {
        (self.clock)().saturating_sub(start_ms)
    }

    /// True if the learned policy decides for `job` in the current mode.
    pub(super) fn covers(&self, job: &Job) -> bool {
        match self.mode {
            PolicyMode::Off | PolicyMode::Shadow => false,
            PolicyMode::Canary(canary) => canary.covers(job.id, &job.spec.queue),
            PolicyMode::Live => true,
        }
    }
}

/// A decision of the learned policy, with the outcome of the guard's checks.
#[derive(Debug, Default)]
pub(super) struct CheckedDecision {
    /// Bundles that set job sizes and GPU models.
    pub(super) sizes: Vec<ProposedBundle>,
    /// `None` if the decision passed every check.
    pub(super) fallback: Option<FallbackReason>,
    /// How much worse the rules rate the decision than their own: the larger of `sizing_regret` and `blunder_rate`.
    pub(super) regret: f64,
    pub(super) compared_jobs: u64,
    pub(super) differing_jobs: u64,
    pub(super) explanations: BTreeMap<JobId, PolicyExplanation>,
}

impl CheckedDecision {
    pub(super) fn failed(fallback: FallbackReason) -> Self {
        Self {
            fallback: Some(fallback),
            ..Self::default()
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PlannedAction {
    Start { workers: usize },
    Restart { workers: usize },
    Stop,
}

/// What each policy would do, according to the dry runs.
struct DryRunActions {
    learned: BTreeMap<JobId, PlannedAction>,
    configured: BTreeMap<JobId, PlannedAction>,
}

impl DryRunActions {
    fn differ_on(&self, job: JobId) -> bool {
        self.learned.get(&job) != self.configured.get(&job)
    }
}

/// The learned policy's output, before the regret check and the dry run.
pub(super) struct UncheckedDecision<'v> {
    elapsed_ms: u64,
    sizing: SizingRound<'v>,
    /// Index of each job's chosen configuration.
    chosen: Vec<Option<usize>>,
    /// The solver's price per GPU kind, for a warm start.
    prices: Vec<f64>,
    sizes: Vec<ProposedBundle>,
    ranked: Vec<RankedJob>,
    /// The agent's choices in the ordering phase.
    choices: BTreeMap<JobId, AgentChoice>,
    /// The scorer of `proposal`, if there is an agent.
    recorder: Option<Arc<ChoiceRecorder>>,
    proposal: Proposal,
}

/// Runs the learned policy and updates `order`. Returns `None` if no check is due. `card` is `None` if the artifact
/// could not be loaded.
pub(super) fn run_learned<'v>(
    learned: &mut LearnedPolicy,
    order: &mut OrderDecision,
    card: Option<&ModelCard>,
    is_order_check_due: bool,
    context: &GuardContext<'v>,
) -> Option<Result<UncheckedDecision<'v>, FallbackReason>> {
    let start_ms = (context.clock)();
    // In shadow mode, the policy decides for all jobs, as it would when live.
    let may_change = |job: &Job| !context.mode.decides() || context.covers(job);
    let mut rng = ChaCha8Rng::seed_from_u64(context.view.seed);
    *order = learned.decide_order(context.view, may_change, &mut rng);
    // Every sizing decision is checked, but the order alone only at intervals.
    if !is_order_check_due && !learned.has_resizable() {
        return None;
    }
    let sizing = learned.score_sizes(context.view, order, may_change)?;

    let Some(card) = card else {
        return Some(Err(FallbackReason::Artifact));
    };
    if context.elapsed_ms(start_ms) > context.deadline_ms {
        return Some(Err(FallbackReason::Deadline));
    }
    if let Err(fallback) = validate_scores(learned, card, &sizing) {
        return Some(Err(fallback));
    }

    let mut corrected = sizing.job_options.clone();
    apply_scores(&mut corrected, &sizing.scores);
    let mut prices = Vec::new();
    let chosen = choose_warm(&mut prices, &sizing.fleet, &corrected);
    let sizes = bundles_for_choice(&sizing.fleet, &corrected, &chosen);
    if context.mode.decides() {
        learned.expire_if_plan_overflows(&sizes);
    }
    let mut proposal = learned.build_proposal(context.view, order, sizes.clone());
    let recorder = ChoiceRecorder::new(order).map(Arc::new);
    if let Some(recorder) = &recorder {
        proposal.scorer = Some(Arc::clone(recorder) as Arc<dyn PlacementScorer>);
    }
    let elapsed_ms = context.elapsed_ms(start_ms);
    if elapsed_ms > context.deadline_ms {
        return Some(Err(FallbackReason::Deadline));
    }
    Some(Ok(UncheckedDecision {
        elapsed_ms,
        sizing,
        chosen,
        prices,
        sizes,
        ranked: std::mem::take(&mut order.ranked),
        choices: std::mem::take(&mut order.agent_choices),
        recorder,
        proposal,
    }))
}

/// Checks that the networks' outputs are finite, and that their inputs resemble the training data.
fn validate_scores(
    learned: &LearnedPolicy,
    card: &ModelCard,
    sizing: &SizingRound<'_>,
) -> Result<(), FallbackReason> {
    let agent = learned.placement.agent.as_ref();
    if sizing.scores.iter().any(|score| !score.is_finite())
        || agent.is_some_and(|agent| !agent.is_finite())
    {
        return Err(FallbackReason::NotFinite);
    }
    // A network that scores everything 0 is untrained, so no input is out of distribution.
    let is_trained = sizing.scores.iter().any(|score| *score != 0.0);
    let stats = card.feature_stats.as_ref();
    if is_trained && stats.is_none_or(|stats| stats.distance(&sizing.rows) > MAX_FEATURE_DISTANCE) {
        return Err(FallbackReason::Unfamiliar);
    }
    Ok(())
}

/// Computes the decision's regret, and compares its dry run with that of the `configured` proposal.
pub(super) fn check(
    unchecked: UncheckedDecision<'_>,
    learned: &LearnedPolicy,
    card: Option<&ModelCard>,
    planner: &mut Planner,
    context: &GuardContext<'_>,
    configured: &Proposal,
) -> CheckedDecision {
    let start_ms = (context.clock)();
    let UncheckedDecision {
        elapsed_ms,
        sizing,
        chosen,
        mut prices,
        sizes,
        ranked,
        mut choices,
        recorder,
        proposal,
    } = unchecked;
    let mut regret = 0.0;
    let mut configured_plan = Plan::default();
    let mut learned_plan = Plan::default();
    (context.join)(
        &mut || {
            let baseline = choose_warm(&mut prices, &sizing.fleet, &sizing.job_options);
            regret = sizing_regret(&sizing.job_options, &baseline, &chosen);
        },
        &mut || {
            configured_plan = planner.plan(context.view, configured, &DRY_RUN_LIMITS);
            learned_plan = planner.plan(context.view, &proposal, &DRY_RUN_LIMITS);
        },
    );

    if let Some(recorder) = recorder {
        choices.extend(recorder.take_followed(&learned_plan));
    }
    let regret = regret.max(blunder_rate(&choices, ranked.len()));
    let fallback = if elapsed_ms + context.elapsed_ms(start_ms) > context.deadline_ms {
        Some(FallbackReason::Deadline)
    } else if learned_plan.stats.refused * BUNDLES_PER_REFUSAL > proposal.bundles.len() {
        Some(FallbackReason::Refused)
    } else {
        (regret > MAX_DECISION_REGRET).then_some(FallbackReason::Regret)
    };

    let actions = DryRunActions {
        learned: planned_actions(&learned_plan),
        configured: planned_actions(&configured_plan),
    };
    let jobs = compared_jobs(context, &actions);
    let differing = jobs.iter().filter(|id| actions.differ_on(**id));
    let mut explanations = explain_order(learned, context.view, &ranked, &choices, &actions);
    let mut by_size = explain_sizes(learned, card, context.view, &sizing, &chosen, &actions);
    // Sizing also scores blocked jobs, which must not hide the agent's choice.
    by_size.retain(|id, _| !choices.contains_key(id));
    explanations.extend(by_size);
    CheckedDecision {
        fallback,
        regret,
        compared_jobs: jobs.len() as u64,
        differing_jobs: differing.count() as u64,
        explanations,
        sizes,
    }
}

/// Returns the jobs on which either policy acts.
fn compared_jobs(context: &GuardContext<'_>, actions: &DryRunActions) -> Vec<JobId> {
    // A canary proposes nothing for jobs outside it, so they are not compared.
    let state = &context.view.state;
    let is_covered = |id: &JobId| {
        !context.mode.decides() || state.jobs.get(id).is_some_and(|job| context.covers(job))
    };
    let acted_on = actions.learned.keys().chain(actions.configured.keys());
    let mut jobs: Vec<JobId> = acted_on.copied().filter(is_covered).collect();
    jobs.sort_unstable();
    jobs.dedup();
    jobs
}

/// Returns the fraction of the `baseline` choice's utility that `chosen` loses, by the heuristic's own estimate.
fn sizing_regret(
    job_options: &[JobOptionSet],
    baseline: &[Option<usize>],
    chosen: &[Option<usize>],
) -> f64 {
    let utility = |choice: &[Option<usize>]| -> f64 {
        let options = job_options.iter().zip(choice);
        options
            .filter_map(|(job, chosen)| Some(job.options[(*chosen)?].utility))
            .sum()
    };
    let best = utility(baseline);
    if best > 0.0 {
        (1.0 - utility(chosen) / best).max(0.0)
    } else {
        0.0
    }
}

/// Returns the fraction of the considered jobs on which the agent blunders.
fn blunder_rate(choices: &BTreeMap<JobId, AgentChoice>, ranked_jobs: usize) -> f64 {
    let blunders = choices.values().filter(|choice| choice.is_blunder);
    blunders.count() as f64 / ranked_jobs.max(choices.len()).max(MIN_BLUNDER_SAMPLE) as f64
}

fn planned_actions(plan: &Plan) -> BTreeMap<JobId, PlannedAction> {
    let mut actions = BTreeMap::new();
    for bundle in &plan.bundles {
        for eviction in &bundle.evictions {
            actions.insert(eviction.job, PlannedAction::Stop);
        }
        for start in &bundle.starts {
            let workers = start.placements.len();
            let action = match actions.get(&start.job) {
                Some(PlannedAction::Stop) => PlannedAction::Restart { workers },
                _ => PlannedAction::Start { workers },
            };
            actions.insert(start.job, action);
        }
    }
    actions
}

fn describe_action(action: Option<&PlannedAction>, job: &Job) -> String {
    match action {
        Some(PlannedAction::Start { workers: 1 }) => "starts with 1 worker".to_owned(),
        Some(PlannedAction::Start { workers }) => format!("starts with {workers} workers"),
        Some(PlannedAction::Restart { workers: 1 }) => "restarts with 1 worker".to_owned(),
        Some(PlannedAction::Restart { workers }) => format!("restarts with {workers} workers"),
        Some(PlannedAction::Stop) => "is preempted".to_owned(),
        None if job.is_pending() => "waits".to_owned(),
        None => "keeps its allocation".to_owned(),
    }
}

/// Explains the queue position of each fixed-size job.
fn explain_order(
    learned: &LearnedPolicy,
    view: &ClusterSnapshot,
    ranked: &[RankedJob],
    choices: &BTreeMap<JobId, AgentChoice>,
    actions: &DryRunActions,
) -> BTreeMap<JobId, PolicyExplanation> {
    let explanation = |(position, ranked): (usize, &RankedJob)| {
        let id = &ranked.job;
        let job = view.state.jobs.get(id)?;
        let action = describe_action(actions.learned.get(id), job);
        let minutes = (ranked.remaining_s / 60.0).ceil();
        let choice = choices.get(id).zip(learned.placement.agent.as_ref());
        let (score, features) = choice
            .map(|(choice, network)| choice.explain(network))
            .unwrap_or_default();
        let explanation = PolicyExplanation {
            job: *id,
            at_ms: view.now_ms,
            learned: format!(
                "{action}, at position {position} in the order; predicted remaining runtime: {minutes} min"
            ),
            configured: describe_action(actions.configured.get(id), job),
            score,
            features,
            ..PolicyExplanation::default()
        };
        Some((*id, explanation))
    };
    (1..).zip(ranked).filter_map(explanation).collect()
}

/// Explains the configuration chosen for each job that the policy sizes.
fn explain_sizes(
    learned: &LearnedPolicy,
    card: Option<&ModelCard>,
    view: &ClusterSnapshot,
    sizing: &SizingRound<'_>,
    chosen: &[Option<usize>],
    actions: &DryRunActions,
) -> BTreeMap<JobId, PolicyExplanation> {
    let weights = learned
        .sizing_network()
        .feature_weights(&sizing.rows, &sizing.row_counts);
    let stats = card.and_then(|card| card.feature_stats.as_ref());
    let mut first_row = 0;
    let mut jobs = Vec::with_capacity(sizing.job_options.len());
    for (entry, chosen) in sizing.job_options.iter().zip(chosen) {
        // A job that gets no GPUs is explained by its first option.
        let option = chosen.unwrap_or(0);
        if option < entry.options.len() {
            jobs.push((entry, option, first_row + option));
        }
        first_row += entry.options.len();
    }
    let job_of = |entry: &JobOptionSet| sizing.fleet.jobs[entry.job].job;
    jobs.sort_by_key(|(entry, ..)| {
        let id = job_of(entry).id;
        (!actions.differ_on(id), id)
    });
    jobs.truncate(MAX_EXPLAINED);

    let explanation = |(entry, option, row): (&JobOptionSet, usize, usize)| {
        let job = job_of(entry);
        let option = &entry.options[option];
        let mut action = describe_action(actions.learned.get(&job.id), job);
        let speed_factor = sizing.fleet.speed_factor(&sizing.fleet.jobs[entry.job]);
        if speed_factor < 1.0 {
            action += &format!(
                "; thermal throttling limits it to {:.0} % of its speed",
                speed_factor * 100.0
            );
        }
        let width = weights.len();
        let values = &sizing.rows[row * width..(row + 1) * width];
        let explanation = PolicyExplanation {
            job: job.id,
            at_ms: view.now_ms,
            learned: action,
            configured: describe_action(actions.configured.get(&job.id), job),
            configuration: format!(
                "{} x {}",
                option.gpus, sizing.fleet.kinds[option.kind].gpu_model
            ),
            score: f64::from(sizing.scores[row]),
            features: explain::contributions(&features::NAMES, &weights, values, stats),
            ..PolicyExplanation::default()
        };
        (job.id, explanation)
    };
    jobs.into_iter().map(explanation).collect()
}
