//! A placement's alternatives, and the readings that decided, for `berth why`.

use berth_planner::policy::View;
use berth_types::units::{counted, duration};

use super::attempts::Lesson;
use super::conditions::Summary;
use super::rule::{Candidate, Evaluation, Fit};

/// An attempt keeps 512 bytes of its reason.
const MAX_ALTERNATIVES: usize = 3;
/// A smaller difference in cost is not worth a word about the network.
const SAME_COST: f64 = 0.01;

/// Why `chosen` is the choice, and `placement` the best that is free. Empty if there was nothing to choose from, and nothing amiss.
pub(super) fn reason(
    view: &View,
    conditions: &Summary,
    evaluation: &Evaluation<'_>,
    chosen: usize,
    placement: usize,
) -> String {
    let candidates = &evaluation.candidates;
    let own = &candidates[chosen];
    if own.waits() {
        return waiting(evaluation, own, &candidates[placement]);
    }
    let readings = |candidate: &Candidate| readings(view, conditions, evaluation, candidate);
    if evaluation.outlook.restart_s.is_some() {
        let present = &candidates[0];
        let factor = (own.log_speed - present.log_speed).exp() * own.pace / present.pace;
        return format!(
            "moving to {} GPUs, predicted to be {factor:.1} times as fast as its previous ones ({})",
            models(evaluation, own),
            readings(present).join(", ")
        );
    }
    let mut others = Vec::from_iter(candidates.iter().filter(|other| other.offer != own.offer));
    others.sort_by(|a, b| a.cost.total_cmp(&b.cost));
    let mut text = Vec::from_iter(Some(readings(own).join(", ")).filter(|text| !text.is_empty()));
    text.extend(detour(own, &others).map(str::to_owned));
    for other in others.into_iter().take(MAX_ALTERNATIVES) {
        let name = match other
            .offer
            .map(|index| &evaluation.offers.placements[index].nodes[..])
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
        let mut parts = readings(other);
        let factor = other.expected_s / own.expected_s;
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

/// Why a job does not get what would be best for itself.
fn detour(chosen: &Candidate, others: &[&Candidate]) -> Option<&'static str> {
    let mut eligible = others.iter().filter(|other| other.is_eligible);
    if eligible
        .clone()
        .any(|other| other.cost < chosen.cost - SAME_COST)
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

/// What speaks for or against a candidate.
fn readings(
    view: &View,
    conditions: &Summary,
    evaluation: &Evaluation<'_>,
    candidate: &Candidate,
) -> Vec<String> {
    let is_mixed = evaluation
        .offers
        .supply
        .iter()
        .filter(|supply| supply.gpus > 0)
        .count()
        > 1;
    let mut parts = Vec::new();
    if is_mixed {
        parts.push(speed(evaluation, candidate));
    }
    parts.extend(obstacle(evaluation, candidate).filter(|_| !candidate.is_eligible));
    if let Some(offer) = candidate
        .offer
        .map(|index| &evaluation.offers.placements[index])
    {
        let notable = conditions.of(&offer.nodes, &offer.gpus);
        let worst =
            notable.min_by(|a, b| (a.1.pace - a.1.hazard).total_cmp(&(b.1.pace - b.1.hazard)));
        parts.extend(worst.map(|((node, gpu), condition)| {
            let name = view
                .state
                .nodes
                .get(node)
                .map_or("", |node| &node.spec.name);
            let gpu = gpu.map(|gpu| format!(" GPU {gpu}")).unwrap_or_default();
            format!("{name}{gpu}: {}", condition.evidence)
        }));
        parts.extend(offer.fetches.then(|| "datasets not cached".to_owned()));
    }
    parts
}

fn models(evaluation: &Evaluation<'_>, candidate: &Candidate) -> String {
    let names = candidate
        .models
        .iter()
        .map(|model| &*evaluation.offers.supply[*model].model.name);
    Vec::from_iter(names).join(" and ")
}

fn speed(evaluation: &Evaluation<'_>, candidate: &Candidate) -> String {
    let source = match candidate.speed.is_measured {
        true => format!("from {}", counted(candidate.speed.runs as u64, "run")),
        false => "estimated".to_owned(),
    };
    format!(
        "{} at speed {:.2}, {source}",
        models(evaluation, candidate),
        candidate.log_speed.exp()
    )
}

/// What rules a candidate out.
fn obstacle(evaluation: &Evaluation<'_>, candidate: &Candidate) -> Option<String> {
    let size = |bytes: f64| format!("{:.0} GiB", bytes / f64::from(1 << 30));
    let has = size(candidate.mem_bytes as f64);
    let name = |model: usize| &evaluation.offers.supply[model].model.name;
    match evaluation.lesson {
        Some(Lesson::WorksOn(model)) if candidate.fit == Fit::No => {
            return Some(format!(
                "the job worked on {}, and has failed on another model",
                name(model)
            ));
        }
        Some(Lesson::FailsOn(model)) if candidate.models.contains(&model) => {
            return Some(format!(
                "the job has failed at once on {}, twice",
                name(model)
            ));
        }
        _ => {}
    }
    match (candidate.fit, evaluation.outlook.peak_bytes) {
        (Fit::Yes, _) => None,
        (Fit::Unknown | Fit::No, Some(peak)) => Some(format!(
            "{has} of memory, and the family's peak is {}",
            size(peak)
        )),
        (Fit::Unknown | Fit::No, None) => Some(format!(
            "only {has} of memory, and the job's need is not known"
        )),
    }
}

fn waiting(evaluation: &Evaluation<'_>, later: &Candidate, now: &Candidate) -> String {
    let (wanted, free) = (models(evaluation, later), models(evaluation, now));
    let why = match obstacle(evaluation, now).filter(|_| evaluation.must_wait) {
        Some(lesson) if matches!(evaluation.lesson, Some(Lesson::WorksOn(_))) => lesson,
        Some(memory) => format!("the free {free} GPUs have {memory}"),
        None => {
            let factor = (later.log_speed - now.log_speed).exp() / now.pace;
            let throttled = if now.pace < 1.0 { "throttled " } else { "" };
            format!(
                "it is predicted to run {factor:.1} times as fast there as on the free {throttled}{free} GPUs"
            )
        }
    };
    let left_ms = (1000.0 * (evaluation.patience_s - evaluation.outlook.waited_s)) as u64;
    format!(
        "waits for {wanted} GPUs, for at most {} more: {why}; `gpu_types` chooses the model instead",
        duration(left_ms)
    )
}
