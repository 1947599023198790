//! Renders inference services, their replicas and their usage by API key.

use berth_job::summary::state_name;
use berth_types::gateway::KeyUsage;
use berth_types::service::ServiceTraffic;
use berth_types::{JobView, ServiceView};
use serde_json::{Value, json};

use super::printer::field_list;
use super::time::duration_text;
use super::{CommandOutput, OutputPrinter};

fn missed_percent(traffic: ServiceTraffic) -> String {
    match traffic.requests {
        0 => "-".to_owned(),
        requests => format!(
            "{:.1}%",
            (100.0 * traffic.missed as f64 / requests as f64).min(100.0)
        ),
    }
}

/// Renders `berth services`.
pub fn list(printer: &OutputPrinter, jobs: &[JobView]) -> CommandOutput {
    let rows = jobs.iter().filter_map(|job| {
        let spec = job.spec.service.as_ref()?;
        let service = job.service.as_ref()?;
        let per_minute =
            |t: ServiceTraffic| (t.requests * 60_000).div_ceil(t.span_ms.max(1)).to_string();
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        Some(vec![
            job.id.to_string(),
            job.spec.name.clone(),
            job.spec.user.clone(),
            state_name(job.state).to_owned(),
            format!("{}/{}", service.ready().count(), service.desired),
            spec.replicas_text(),
            or_dash(service.traffic.map(per_minute)),
            or_dash(service.traffic.map(missed_percent)),
            or_dash(service.urls.first().cloned()),
        ])
    });
    let headings = [
        "ID", "NAME", "USER", "STATE", "READY", "REPLICAS", "REQ/MIN", "MISSED", "URL",
    ];
    CommandOutput {
        text: printer.table(&headings, rows, &["ID", "REQ/MIN", "MISSED"]),
        json: json!({ "services": Vec::from_iter(jobs.iter().map(berth_job::json::summary)) }),
        names: jobs.iter().map(|job| job.id.to_string()).collect(),
    }
}

/// Renders the service section of `berth job`.
pub(super) fn text(printer: &OutputPrinter, job: &JobView) -> String {
    let Some((spec, service)) = job.spec.service.as_ref().zip(job.service.as_ref()) else {
        return field_list(&[(
            "service",
            job.replica_of.map(|id| id.to_string()).unwrap_or_default(),
        )]);
    };
    let traffic = |t: ServiceTraffic| {
        format!(
            "{} in the last {}, {} failed or late, {} queued",
            t.requests,
            duration_text(t.span_ms),
            t.missed,
            t.held
        )
    };
    let text = field_list(&[
        ("replicas", spec.replicas_text()),
        ("restarts", job.restarts.to_string()),
        ("last restart", service.last_restart_cause.clone()),
        ("target", spec.target_text()),
        (
            "max concurrency",
            spec.max_concurrency
                .map(|max| max.to_string())
                .unwrap_or_default(),
        ),
        ("ready", spec.ready.to_string()),
        ("url", service.urls.join(", ")),
        ("models", service.models.join(", ")),
        ("requests", service.traffic.map(traffic).unwrap_or_default()),
    ]);
    if service.replicas.is_empty() {
        text
    } else {
        format!("{text}\n{}", replica_table(printer, service))
    }
}

fn replica_table(printer: &OutputPrinter, service: &ServiceView) -> String {
    let rows = service.replicas.iter().map(|replica| {
        let [node, address, text] =
            [&replica.node, &replica.address, &replica.text].map(String::clone);
        vec![
            replica.job.to_string(),
            replica.state.name().to_owned(),
            node,
            address,
            replica.open.to_string(),
            text,
        ]
    });
    printer.table(
        &["REPLICA", "STATE", "NODE", "ADDRESS", "OPEN", "REASON"],
        rows,
        &["REPLICA", "OPEN"],
    )
}

/// Renders requests and tokens by API key for `berth report`. Empty if there is no usage.
pub(super) fn key_table(printer: &OutputPrinter, usage: &[KeyUsage]) -> String {
    if usage.is_empty() {
        return String::new();
    }
    let rows = usage.iter().map(
        |KeyUsage {
             service,
             key,
             tokens,
         }| {
            let if_reported = |count: u64| match tokens.counted {
                0 => "-".to_owned(),
                _ => count.to_string(),
            };
            vec![
                service.to_string(),
                if key.is_empty() { "(none)" } else { key }.to_owned(),
                tokens.requests.to_string(),
                tokens.counted.to_string(),
                if_reported(tokens.input),
                if_reported(tokens.output),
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
    format!("\n{}", printer.table(&headings, rows, &headings[2..]))
}

pub(super) fn key_usage_json(
    KeyUsage {
        service,
        key,
        tokens,
    }: &KeyUsage,
) -> Value {
    let if_reported = |count: u64| (tokens.counted > 0).then_some(count);
    json!({
        "user": service.user,
        "service": service.name,
        "key": (!key.is_empty()).then_some(key),
        "requests": tokens.requests,
        "requests_with_usage": tokens.counted,
        "input_tokens": if_reported(tokens.input),
        "output_tokens": if_reported(tokens.output),
    })
}
