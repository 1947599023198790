//! A number of replicas, explained.

use berth_scaling::forecast::LEAST_MINUTES;
use berth_scaling::scaler::{Basis, Decision, Terms};
use berth_types::ServiceSpec;
use berth_types::service::Traffic;
use berth_types::units::duration;

use super::load::LoadView;

pub(super) fn because(decision: &Decision, terms: &Terms) -> String {
    let Decision { load, expected, .. } = decision;
    let start = duration((terms.start_s * 1_000.0) as u64);
    let seen = match decision.basis {
        Basis::Idle => return "no request has come for a while, and none is expected".to_owned(),
        Basis::Backlog => return "requests keep queueing and missing the target".to_owned(),
        Basis::Misses => return "with fewer replicas, requests kept missing the target".to_owned(),
        Basis::Learned => {
            format!("{expected:.1} are forecast for when a new one is ready, in {start}")
        }
        Basis::Rule | Basis::NoHistory | Basis::Guard => format!("{expected:.1} at the last peak"),
    };
    format!("its requests keep {load:.1} replicas busy, and {seen}")
}

pub(super) fn evidence(load: &LoadView, spec: &ServiceSpec) -> Vec<String> {
    let traffic = load.traffic;
    let Traffic {
        requests,
        missed,
        held,
        ..
    } = traffic;
    let (span, target) = (duration(traffic.span_ms), spec.target_text());
    let mut lines = vec![format!(
        "{requests} requests in the last {span}, of which {missed} missed the target of {target}; {held} wait now"
    )];
    let Some((decision, terms, measure)) = &load.last else {
        return lines;
    };
    lines.push(because(decision, terms));
    lines.push(match measure {
        Some(measure) if measure.observed < measure.each => format!(
            "a replica serves about {:.0} requests a minute; none was seen saturated, so {:.0} are assumed, {:.0} at once",
            measure.observed, measure.each, measure.at_once
        ),
        Some(measure) => format!(
            "a replica serves about {:.0} requests a minute, {:.0} at once",
            measure.each, measure.at_once
        ),
        None => "no request was answered yet, so what a replica can serve is not known".to_owned(),
    });
    if let Some(measure) = measure.filter(|measure| measure.late_alone > terms.budget) {
        let percent = 100.0 * measure.late_alone;
        lines.push(format!("{percent:.0}% are late even on an otherwise idle replica: more replicas cannot meet the target"));
    }
    let who = match decision.basis {
        Basis::Idle | Basis::Backlog | Basis::Misses => return lines,
        Basis::Learned => "the learned policy".to_owned(),
        Basis::Rule => "the learned policy is not live, so the reactive rule".to_owned(),
        Basis::Guard => {
            "the latency target was missed for too long, so for an hour the reactive rule"
                .to_owned()
        }
        Basis::NoHistory => format!(
            "with {} of the {LEAST_MINUTES} minutes that a forecast needs, the reactive rule",
            load.minutes
        ),
    };
    let (grow, keep) = (decision.band.0.max(1), decision.band.1.max(1));
    lines.push(format!(
        "{who} wants at least {grow} and keeps up to {keep}; `replicas` is {}",
        spec.replicas_text()
    ));
    lines
}
