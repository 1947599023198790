//! Explains a placement for `berth why`: the alternatives, and the measurements that decided.

use berth_planner::policy::ClusterSnapshot;
use berth_types::NodeId;
use berth_types::units::{approx_duration, pluralise};

use super::CURRENT_PLACEMENT;
use super::attempts::ModelCompatibility;
use super::conditions::ConditionSummary;
use super::evaluation::{CostedCandidate, ModelFit, PlacementEvaluation};

/// Kept low, because an attempt stores only 512 bytes of its reason.
const MAX_ALTERNATIVES: usize = 3;
/// A smaller difference in cost is not attributed to the agent.
const COST_TOLERANCE: f64 = 0.01;
/// A smaller relative difference in expected time is not mentioned.
const TIME_TOLERANCE: f64 = 0.05;
/// An alternative is clearly faster if it takes less than this share of the time.
const CLEARLY_FASTER_RATIO: f64 = 0.9;

/// Explains the candidate `chosen`, which may be to wait. `best_free` is the best candidate that is free now. The
/// result is empty if there was no alternative and no degraded hardware.
pub(super) fn placement_reason(
    view: &ClusterSnapshot,
    conditions: &ConditionSummary,
    evaluation: &PlacementEvaluation<'_>,
    chosen: usize,
    best_free: usize,
) -> String {
    let candidates = &evaluation.candidates;
    let winner = &candidates[chosen];
    if winner.waits() {
        return wait_reason(evaluation, winner, &candidates[best_free]);
    }
    let evidence = |candidate: &CostedCandidate| evidence(view, conditions, evaluation, candidate);
    if evaluation.prediction.is_running() {
        let current = &candidates[CURRENT_PLACEMENT];
        let factor = (winner.log_speed - current.log_speed).exp() * winner.offer.speed_factor
            / current.offer.speed_factor;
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
    others.sort_by(|a, b| a.estimate.cost.total_cmp(&b.estimate.cost));
    let mut clauses = Vec::new();
    let winner_facts = evidence(winner);
    if !winner_facts.is_empty() {
        clauses.push(winner_facts.join(", "));
    }
    if let Some(concession) = concession_reason(winner, &others) {
        clauses.push(concession.to_owned());
    }

    for other in others.into_iter().take(MAX_ALTERNATIVES) {
        let placements = &evaluation.available.placements;
        let name = match other.placement.map(|index| &placements[index].nodes[..]) {
            Some([only]) => node_name(view, *only).to_owned(),
            Some([first, rest @ ..]) => {
                format!("{} and {} more", node_name(view, *first), rest.len())
            }
            Some([]) | None => "waiting".to_owned(),
        };
        let mut facts = evidence(other);
        let factor = other.estimate.expected_s / winner.estimate.expected_s;
        if (factor - 1.0).abs() >= TIME_TOLERANCE {
            facts.push(format!("takes {factor:.1} times as long"));
        }
        if facts.is_empty() {
            facts.push("no better".to_owned());
        }
        clauses.push(format!("not {name} ({})", facts.join(", ")));
    }
    clauses.join("; ")
}

/// Explains why the agent declines every offer, of which the rule likes `best_free` best.
pub(super) fn agent_wait_reason(evaluation: &PlacementEvaluation<'_>, best_free: usize) -> String {
    let offered = &evaluation.candidates[best_free];
    let free = model_names(evaluation, offered);
    if !evaluation.decision.awaited_models().is_empty() {
        format!("waits for faster GPUs than {free} (`gpu_types` chooses the model instead)")
    } else if offered.offer.speed_factor < 1.0 {
        format!(
            "waits for healthy GPUs: the free {free} GPUs are throttled to {:.0} %",
            100.0 * offered.offer.speed_factor
        )
    } else {
        "lets other pending jobs go first".to_owned()
    }
}

fn node_name(view: &ClusterSnapshot, id: NodeId) -> &str {
    view.state.nodes.get(&id).map_or("", |node| &node.spec.name)
}

/// Explains why a job does not get the placement that would be best for itself.
fn concession_reason(
    chosen: &CostedCandidate,
    others: &[&CostedCandidate],
) -> Option<&'static str> {
    let eligible = || others.iter().filter(|other| other.is_eligible);
    let clearly_faster_s = CLEARLY_FASTER_RATIO * chosen.estimate.expected_s;
    if eligible().any(|other| other.estimate.cost < chosen.estimate.cost - COST_TOLERANCE) {
        Some("chosen by the placement agent, for the sake of other jobs")
    } else if chosen.estimate.is_probe {
        Some("chosen to measure its family's speed on this model")
    } else if eligible().any(|other| !other.waits() && other.estimate.expected_s < clearly_faster_s)
    {
        Some("leaves the faster GPUs to jobs that gain more from them")
    } else {
        None
    }
}

/// Lists the facts for and against a candidate.
fn evidence(
    view: &ClusterSnapshot,
    conditions: &ConditionSummary,
    evaluation: &PlacementEvaluation<'_>,
    candidate: &CostedCandidate,
) -> Vec<String> {
    let supply = &evaluation.available.supply;
    let is_mixed = supply.iter().filter(|model| model.gpus > 0).count() > 1;
    let mut parts = Vec::new();
    if is_mixed {
        parts.push(describe_speed(evaluation, candidate));
    }
    if !candidate.is_eligible
        && let Some(reason) = exclusion_reason(evaluation, candidate)
    {
        parts.push(reason);
    }
    if let Some(index) = candidate.placement {
        let placement = &evaluation.available.placements[index];
        let degraded = conditions.affecting(&placement.nodes, &placement.gpus);
        // Only the slowest or most failure-prone piece of hardware is named.
        let worst = degraded.min_by(|(_, a), (_, b)| {
            (a.speed_factor - a.hazard).total_cmp(&(b.speed_factor - b.hazard))
        });
        if let Some((&(node, gpu), condition)) = worst {
            let name = node_name(view, node);
            let gpu = gpu.map(|gpu| format!(" GPU {gpu}")).unwrap_or_default();
            parts.push(format!("{name}{gpu}: {}", condition.evidence));
        }
        if placement.fetches_datasets {
            parts.push("datasets not cached".to_owned());
        }
    }
    parts
}

fn model_names(evaluation: &PlacementEvaluation<'_>, candidate: &CostedCandidate) -> String {
    let names = candidate
        .offer
        .models
        .iter()
        .map(|model| &*evaluation.available.supply[model].model.name);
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
    let name = |model: usize| &evaluation.available.supply[model].model.name;
    match evaluation.compatibility {
        Some(ModelCompatibility::WorksOn(model)) if candidate.fit == ModelFit::No => Some(format!(
            "the job worked on {}, and has failed on another model",
            name(model)
        )),
        Some(ModelCompatibility::FailsOn(model)) if candidate.offer.models.contains(model) => Some(
            format!("the job has failed at once on {}, twice", name(model)),
        ),
        _ => memory_shortfall(evaluation, candidate),
    }
}

fn memory_shortfall(
    evaluation: &PlacementEvaluation<'_>,
    candidate: &CostedCandidate,
) -> Option<String> {
    let size = |bytes: f64| format!("{:.0} GiB", bytes / f64::from(1 << 30));
    let capacity = size(candidate.mem_bytes as f64);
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
    let obstacle = match evaluation.compatibility {
        Some(ModelCompatibility::WorksOn(_)) => exclusion_reason(evaluation, now),
        // Early failures alone never make a job wait.
        Some(ModelCompatibility::FailsOn(_)) | None => memory_shortfall(evaluation, now)
            .map(|memory| format!("the free {free} GPUs have {memory}")),
    };
    let cause = match obstacle {
        Some(reason) if evaluation.must_wait => reason,
        _ => {
            let factor = (later.log_speed - now.log_speed).exp() / now.offer.speed_factor;
            let throttled = if now.offer.speed_factor < 1.0 {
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
