//! Services and their replicas.

use berth_job::summary::state_word;
use berth_types::gateway::KeyUsage;
use berth_types::service::Traffic;
use berth_types::{JobView, ServiceView};
use serde_json::{Value, json};

use super::printer::facts;
use super::time::span;
use super::{Screen, View};

fn missed(traffic: Traffic) -> String {
    match traffic.requests {
        0 => "-".to_owned(),
        requests => format!(
            "{:.1}%",
            (100.0 * traffic.missed as f64 / requests as f64).min(100.0)
        ),
    }
}

/// `berth services`.
pub fn list(screen: &Screen, jobs: &[JobView]) -> View {
    let rows = jobs.iter().filter_map(|job| {
        let (spec, service) = (job.spec.service.as_ref()?, job.service.as_ref()?);
        let a_minute = |t: Traffic| (t.requests * 60_000).div_ceil(t.span_ms.max(1)).to_string();
        let or_none = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        Some(vec![
            job.id.to_string(),
            job.spec.name.clone(),
            job.spec.user.clone(),
            state_word(job.state).to_owned(),
            format!("{}/{}", service.ready().count(), service.wanted),
            spec.replicas_text(),
            or_none(service.traffic.map(a_minute)),
            or_none(service.traffic.map(missed)),
            or_none(service.urls.first().cloned()),
        ])
    });
    let headings = [
        "ID", "NAME", "USER", "STATE", "READY", "REPLICAS", "REQ/MIN", "MISSED", "URL",
    ];
    View {
        text: screen.table(&headings, rows, &["ID", "REQ/MIN", "MISSED"]),
        value: json!({ "services": Vec::from_iter(jobs.iter().map(berth_job::json::summary)) }),
        names: jobs.iter().map(|job| job.id.to_string()).collect(),
    }
}

/// For `berth job`.
pub(super) fn text(screen: &Screen, job: &JobView) -> String {
    let Some((spec, service)) = job.spec.service.as_ref().zip(job.service.as_ref()) else {
        return facts(&[(
            "service",
            job.replica_of.map(|id| id.to_string()).unwrap_or_default(),
        )]);
    };
    let traffic = |t: Traffic| {
        format!(
            "{} in the last {}, {} failed or late, {} queued",
            t.requests,
            span(t.span_ms),
            t.missed,
            t.held
        )
    };
    let text = facts(&[
        ("replicas", spec.replicas_text()),
        ("restarts", job.restarts.to_string()),
        ("last restart", service.last_restart_cause.clone()),
        ("target", spec.target_text()),
        (
            "max concurrency",
            (spec.max_concurrency.map(|most| most.to_string())).unwrap_or_default(),
        ),
        ("ready", spec.ready.to_string()),
        ("url", service.urls.join(", ")),
        ("models", service.models.join(", ")),
        ("requests", service.traffic.map(traffic).unwrap_or_default()),
    ]);
    match service.replicas.is_empty() {
        true => text,
        false => format!("{text}\n{}", replicas(screen, service)),
    }
}

fn replicas(screen: &Screen, service: &ServiceView) -> String {
    let rows = service.replicas.iter().map(|one| {
        let [node, address, text] = [&one.node, &one.address, &one.text].map(String::clone);
        vec![
            one.job.to_string(),
            one.state.name().to_owned(),
            node,
            address,
            one.open.to_string(),
            text,
        ]
    });
    screen.table(
        &["REPLICA", "STATE", "NODE", "ADDRESS", "OPEN", "REASON"],
        rows,
        &["REPLICA", "OPEN"],
    )
}

/// For `berth report`: requests and tokens by API key. Empty without any.
pub(super) fn key_table(screen: &Screen, usage: &[KeyUsage]) -> String {
    if usage.is_empty() {
        return String::new();
    }
    let rows = usage.iter().map(
        |KeyUsage {
             service,
             key,
             tokens,
         }| {
            let stated = |count: u64| match tokens.counted {
                0 => "-".to_owned(),
                _ => count.to_string(),
            };
            vec![
                service.to_string(),
                if key.is_empty() { "(none)" } else { key }.to_owned(),
                tokens.requests.to_string(),
                tokens.counted.to_string(),
                stated(tokens.input),
                stated(tokens.output),
            ]
        },
    );
    let headings = [
        "SERVICE",
        "KEY",
        "REQUESTS",
        "WITH USAGE",
        "INPUT TOKENS",
        "OUTPUT TOKENS",
    ];
    format!("\n{}", screen.table(&headings, rows, &headings[2..]))
}

pub(super) fn key_value(
    KeyUsage {
        service,
        key,
        tokens,
    }: &KeyUsage,
) -> Value {
    let stated = |count: u64| (tokens.counted > 0).then_some(count);
    json!({
        "user": service.user,
        "service": service.name,
        "key": (!key.is_empty()).then_some(key),
        "requests": tokens.requests,
        "requests_with_usage": tokens.counted,
        "input_tokens": stated(tokens.input),
        "output_tokens": stated(tokens.output),
    })
}
