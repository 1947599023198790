//! Queues: a line each, and the stable keys for scripts.

use berth_types::{NO_LIMIT, QueueView};
use serde_json::{Value, json};

use super::screen::{Screen, View};
use super::time::milli;

/// All queues.
pub(crate) fn list(screen: &Screen, queues: &[QueueView]) -> View {
    let headings = [
        "QUEUE",
        "QUOTA",
        "WEIGHT",
        "LIMIT",
        "IN USE",
        "BORROWED",
        "PENDING",
        "FAIR SHARE",
    ];
    let rows = queues.iter().map(|q| {
        vec![
            q.name.clone(),
            milli(q.rules.quota_milligpu),
            q.rules.weight.to_string(),
            match q.rules.limit_milligpu {
                NO_LIMIT => "none".to_owned(),
                limit => milli(limit),
            },
            milli(q.used_milligpu),
            milli(q.borrowed_milligpu()),
            q.pending.to_string(),
            format!("{}%", q.served_per_mille / 10),
        ]
    });
    View {
        text: screen.table(&headings, rows, &headings[1..]),
        value: json!({ "queues": queues.iter().map(value).collect::<Vec<_>>() }),
        names: queues.iter().map(|q| q.name.clone()).collect(),
    }
}

fn value(q: &QueueView) -> Value {
    let gpus = |milligpu: u64| milligpu as f64 / 1000.0;
    let limit = q.rules.limit_milligpu;
    json!({
        "name": q.name,
        "quota_gpus": gpus(q.rules.quota_milligpu),
        "weight": q.rules.weight,
        "limit_gpus": (limit != NO_LIMIT).then(|| gpus(limit)),
        "gpus_used": gpus(q.used_milligpu),
        "gpus_borrowed": gpus(q.borrowed_milligpu()),
        "pending": q.pending,
        "fair_share": q.served_per_mille as f64 / 1000.0,
    })
}
