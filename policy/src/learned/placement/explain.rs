//! Explains a placement for `berth why`: the alternatives, and the measurements that decided.

use berth_planner::policy::ClusterSnapshot;
use berth_types::units::{approx_duration, pluralise};

use super::attempts::ModelCompatibility;
use super::conditions::ConditionSummary;
use super::rule::{CostedCandidate, ModelFit, PlacementEvaluation};

/// Kept low, because an attempt stores only 512 bytes of its reason.
const MAX_ALTERNATIVES: usize = 3;
/// A smaller difference in cost is not attributed to the network.
const COST_TOLERANCE: f64 = 0.01;

/// Explains the candidate `chosen`. `placement` is the best candidate that is free now. The result is empty if there
/// was no alternative and no degraded hardware.
pub(super) fn placement_reason(
    view: &ClusterSnapshot,
    conditions: &ConditionSummary,
    evaluation: &PlacementEvaluation<'_>,
    chosen: usize,
    placement: usize,
) -> String {
    let candidates = &evaluation.candidates;
    let winner = &candidates[chosen];
    if winner.waits() {
        return wait_reason(evaluation, winner, &candidates[placement]);
    }
    let evidence = |candidate: &CostedCandidate| evidence(view, conditions, evaluation, candidate);
    if evaluation.prediction.restart_s.is_some() {
        let current = &candidates[0];
        let factor = (winner.log_speed - current.log_speed).exp() * winner.speed_factor
            / current.speed_factor;
        return format!(
            "moving to {} GPUs, predicted to be {factor:.1} times as fast as its previous ones ({})",
            model_names(evaluation, winner),
            evidence(current).join(", ")
        );
    }
    let mut others: Vec<_> = candidates
        .iter()
        .filter(|other| other.placement != winner.placement)
        .collect();
    others.sort_by(|a, b| a.cost.total_cmp(&b.cost));
    let mut text =
        Vec::from_iter(Some(evidence(winner).join(", ")).filter(|text| !text.is_empty()));
    text.extend(concession_reason(winner, &others).map(str::to_owned));
    for other in others.into_iter().take(MAX_ALTERNATIVES) {
        let name = match other
            .placement
            .map(|index| &evaluation.available.placements[index].nodes[..])
        {
            Some([first, rest @ ..]) => {
                let name = view
                    .state
                    .nodes
                    .get(first)
                    .map_or("", |node| &node.spec.name);
                if rest.is_empty() {
                    name.to_owned()
                } else {
                    format!("{name} and {} more", rest.len())
                }
            }
            Some([]) | None => "waiting".to_owned(),
        };
        let mut parts = evidence(other);
        let factor = other.expected_s / winner.expected_s;
        parts.extend(
            ((factor - 1.0).abs() >= 0.05).then(|| format!("takes {factor:.1} times as long")),
        );
        text.push(format!(
            "not {name} ({})",
            if parts.is_empty() {
                "no better".to_owned()
            } else {
                parts.join(", ")
            }
        ));
    }
    text.join("; ")
}

/// Explains why a job does not get the placement that would be best for itself.
fn concession_reason(
    chosen: &CostedCandidate,
    others: &[&CostedCandidate],
) -> Option<&'static str> {
    let mut eligible = others.iter().filter(|other| other.is_eligible);
    if eligible
        .clone()
        .any(|other| other.cost < chosen.cost - COST_TOLERANCE)
    {
        Some("chosen by the policy network, for the sake of other jobs")
    } else if chosen.is_probe {
        Some("chosen to measure its family's speed on this model")
    } else {
        eligible
            .any(|other| !other.waits() && other.expected_s < 0.9 * chosen.expected_s)
            .then_some("leaves the faster GPUs to jobs that gain more from them")
    }
}

/// Lists the facts for and against a candidate.
fn evidence(
    view: &ClusterSnapshot,
    conditions: &ConditionSummary,
    evaluation: &PlacementEvaluation<'_>,
    candidate: &CostedCandidate,
) -> Vec<String> {
    let is_mixed = evaluation
        .available
        .supply
        .iter()
        .filter(|supply| supply.gpus > 0)
        .count()
        > 1;
    let mut parts = Vec::new();
    if is_mixed {
        parts.push(describe_speed(evaluation, candidate));
    }
    parts.extend(exclusion_reason(evaluation, candidate).filter(|_| !candidate.is_eligible));
    if let Some(placement) = candidate
        .placement
        .map(|index| &evaluation.available.placements[index])
    {
        let degraded = conditions.affecting(&placement.nodes, &placement.gpus);
        let worst = degraded.min_by(|a, b| {
            (a.1.speed_factor - a.1.hazard).total_cmp(&(b.1.speed_factor - b.1.hazard))
        });
        parts.extend(worst.map(|((node, gpu), condition)| {
            let name = view
                .state
                .nodes
                .get(node)
                .map_or("", |node| &node.spec.name);
            let gpu = gpu.map(|gpu| format!(" GPU {gpu}")).unwrap_or_default();
            format!("{name}{gpu}: {}", condition.evidence)
        }));
        parts.extend(
            placement
                .fetches_datasets
                .then(|| "datasets not cached".to_owned()),
        );
    }
    parts
}

fn model_names(evaluation: &PlacementEvaluation<'_>, candidate: &CostedCandidate) -> String {
    let names = candidate
        .models
        .iter()
        .map(|model| &*evaluation.available.supply[*model].model.name);
    Vec::from_iter(names).join(" and ")
}

fn describe_speed(evaluation: &PlacementEvaluation<'_>, candidate: &CostedCandidate) -> String {
    let source = if candidate.speed.is_measured {
        format!("from {}", pluralise(candidate.speed.runs as u64, "run"))
    } else {
        "estimated".to_owned()
    };
    format!(
        "{} at speed {:.2}, {source}",
        model_names(evaluation, candidate),
        candidate.log_speed.exp()
    )
}

fn exclusion_reason(
    evaluation: &PlacementEvaluation<'_>,
    candidate: &CostedCandidate,
) -> Option<String> {
    let size = |bytes: f64| format!("{:.0} GiB", bytes / f64::from(1 << 30));
    let capacity = size(candidate.mem_bytes as f64);
    let name = |model: usize| &evaluation.available.supply[model].model.name;
    match evaluation.compatibility {
        Some(ModelCompatibility::WorksOn(model)) if candidate.fit == ModelFit::No => {
            return Some(format!(
                "the job worked on {}, and has failed on another model",
                name(model)
            ));
        }
        Some(ModelCompatibility::FailsOn(model)) if candidate.models.contains(&model) => {
            return Some(format!(
                "the job has failed at once on {}, twice",
                name(model)
            ));
        }
        _ => {}
    }
    match (candidate.fit, evaluation.prediction.peak_bytes) {
        (ModelFit::Yes, _) => None,
        (ModelFit::Unknown | ModelFit::No, Some(peak)) => Some(format!(
            "{capacity} of memory, and the family's peak is {}",
            size(peak)
        )),
        (ModelFit::Unknown | ModelFit::No, None) => Some(format!(
            "only {capacity} of memory, and the job's need is not known"
        )),
    }
}

fn wait_reason(
    evaluation: &PlacementEvaluation<'_>,
    later: &CostedCandidate,
    now: &CostedCandidate,
) -> String {
    let awaited = model_names(evaluation, later);
    let free = model_names(evaluation, now);
    let cause = match exclusion_reason(evaluation, now).filter(|_| evaluation.must_wait) {
        Some(incompatibility)
            if matches!(
                evaluation.compatibility,
                Some(ModelCompatibility::WorksOn(_))
            ) =>
        {
            incompatibility
        }
        Some(memory) => format!("the free {free} GPUs have {memory}"),
        None => {
            let factor = (later.log_speed - now.log_speed).exp() / now.speed_factor;
            let throttled = if now.speed_factor < 1.0 {
                "throttled "
            } else {
                ""
            };
            format!(
                "it is predicted to run {factor:.1} times as fast there as on the free {throttled}{free} GPUs"
            )
        }
    };
    let remaining_ms = (1000.0 * (evaluation.max_wait_s - evaluation.prediction.waited_s)) as u64;
    format!(
        "waits for {awaited} GPUs, for at most {} more: {cause}; `gpu_types` chooses the model instead",
        approx_duration(remaining_ms)
    )
}
