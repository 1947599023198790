//! Queues: a line each, and the stable keys for scripts.

use berth_job::site::{Entry, amounts_value};
use berth_job::timestamp::rfc3339;
use berth_types::queue::DEFAULT_MAX_DELAY_MS;
use berth_types::units::exact_duration;
use berth_types::{NO_LIMIT, QueueConfig, QueueTerms, QueueView, Window, hostlist};
use serde_json::{Value, json};

use super::printer::{Screen, View};
use super::team::cells;
use super::time::{milli, seconds};

/// Columns that are shown if some queue has that setting.
const OPTIONAL: [&str; 11] = [
    "STATE",
    "TIER",
    "PREEMPTIBLE",
    "GROUPS",
    "DENIED ACCOUNTS",
    "DENIED QOS",
    "LIMITS QOS",
    "JOB LIMIT",
    "CPUS PER GPU",
    "MEM PER GPU",
    "ADMINS RAISE",
];

fn settings(queue: &QueueView) -> Value {
    let (rules, terms) = (queue.rules, queue.terms.clone());
    Value::from_iter(QueueConfig { rules, terms }.settings())
}

/// All queues.
pub fn list(screen: &Screen, queues: &[QueueView]) -> View {
    let mut headings = vec![
        "QUEUE",
        "QUOTA",
        "WEIGHT",
        "LIMIT",
        "IN USE",
        "BORROWED",
        "PENDING",
        "FAIR SHARE",
    ];
    let right = headings[1..].to_vec();
    let has_terms = queues.iter().any(|q| {
        QueueTerms {
            fair_share: false,
            ..q.terms.clone()
        } != QueueTerms::default()
    });
    headings.extend(
        [
            "TIME LIMIT",
            "PRIORITY",
            "USERS",
            "IDLE LIMIT",
            "SHARES GPUS",
        ]
        .into_iter()
        .filter(|_| has_terms),
    );
    let settings = Vec::from_iter(queues.iter().map(settings));
    let is_set = |heading: &&str| {
        settings
            .iter()
            .any(|queue| cells(queue, &[heading]) != ["-"])
    };
    let optional = Vec::from_iter(OPTIONAL.into_iter().filter(is_set));
    headings.extend(&optional);
    let rows = queues.iter().zip(settings).map(|(q, mut settings)| {
        settings["state"] = q.terms.state.name().into();
        let mut row = vec![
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
        ];
        row.extend(terms(&q.terms).into_iter().filter(|_| has_terms));
        row.extend(cells(&settings, &optional));
        row
    });
    View {
        text: screen.table(&headings, rows, &right),
        value: json!({ "queues": queues.iter().map(value).collect::<Vec<_>>() }),
        names: queues.iter().map(|q| q.name.clone()).collect(),
    }
}

fn terms(terms: &QueueTerms) -> [String; 5] {
    let time = Some(terms.time_limit_ms).filter(|ms| *ms > 0);
    let users = Some(&terms.users).filter(|users| !users.is_empty());
    [
        time.map_or("none".to_owned(), exact_duration),
        (terms.max_priority).map_or("any".to_owned(), |most| format!("up to {most}")),
        users.map_or("all".to_owned(), |users| users.join(",")),
        (Some(terms.idle_limit_ms).filter(|ms| *ms > 0)).map_or("none".to_owned(), exact_duration),
        terms.share_gpus.name().to_owned(),
    ]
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
        "time_limit_seconds": (q.terms.time_limit_ms > 0).then(|| seconds(q.terms.time_limit_ms)),
        "max_priority": q.terms.max_priority,
        "users": q.terms.users,
        "idle_limit_seconds": (q.terms.idle_limit_ms > 0).then(|| seconds(q.terms.idle_limit_ms)),
        "share_gpus": q.terms.share_gpus.name(),
        "nodes": q.terms.nodes,
        "node_labels": q.terms.node_labels,
        "default": q.terms.is_default,
        "default_time_seconds": (q.terms.default_time_ms > 0).then(|| seconds(q.terms.default_time_ms)),
        "memory_per_cpu_bytes": (q.terms.mem_per_cpu_bytes > 0).then_some(q.terms.mem_per_cpu_bytes),
        "accounts": q.terms.accounts,
        "qos": q.terms.qos,
        "user_limit_gpus": (q.terms.user_limit_milligpu > 0).then(|| gpus(q.terms.user_limit_milligpu)),
        "user_limit_jobs": (q.terms.user_limit_jobs > 0).then_some(q.terms.user_limit_jobs),
        "users_share_fairly": q.terms.fair_share,
        "min_run_time_seconds": seconds(q.terms.min_run_ms),
        "max_delay_seconds": seconds(q.terms.max_delay_ms.unwrap_or(DEFAULT_MAX_DELAY_MS)),
        "fair_share": q.served_per_mille as f64 / 1000.0,
        "state": q.terms.state.name(),
        "cpus_per_gpu": (q.terms.cpus_per_gpu > 0).then_some(q.terms.cpus_per_gpu),
        "memory_per_gpu_bytes": (q.terms.mem_per_gpu_bytes > 0).then_some(q.terms.mem_per_gpu_bytes),
        "groups": q.terms.groups,
        "denied_accounts": q.terms.denied_accounts,
        "denied_qos": q.terms.denied_qos,
        "limits_qos": Some(&q.terms.limits_qos).filter(|name| !name.is_empty()),
        "job_limit": amounts_value(&q.terms.job_limit),
        "tier": q.terms.tier,
        "preemptible": q.terms.preemptible,
        "admins_raise": q.terms.admins_raise,
        "strict_backfill": q.terms.strict_backfill,
        "strict_fair_share": q.terms.strict_fair_share,
    })
}

/// All reservations.
pub fn reservations(screen: &Screen, windows: &[Window]) -> View {
    let row = |own: &Window| {
        let nodes = if own.nodes.is_empty() {
            "all".to_owned()
        } else {
            hostlist::fold(own.nodes.iter().map(String::as_str))
        };
        let whom = [&own.users[..], &own.accounts].concat().join(",");
        vec![
            own.name.clone(),
            rfc3339(own.from_ms),
            match own.repeat_ms {
                0 => rfc3339(own.until_ms),
                ms => format!(
                    "{}, every {}",
                    rfc3339(own.until_ms),
                    berth_types::units::exact_duration(ms)
                ),
            },
            nodes,
            if own.maintenance {
                "maintenance".to_owned()
            } else {
                whom
            },
        ]
    };
    let value = |own: &Window| {
        json!({
            "name": own.name,
            "from": rfc3339(own.from_ms),
            "until": rfc3339(own.until_ms),
            "nodes": own.nodes,
            "users": own.users,
            "accounts": own.accounts,
            "maintenance": own.maintenance,
            "repeat_ms": own.repeat_ms,
        })
    };
    View {
        text: screen.table(
            &["NAME", "FROM", "UNTIL", "NODES", "FOR"],
            windows.iter().map(row),
            &[],
        ),
        value: json!({ "reservations": Vec::from_iter(windows.iter().map(value)) }),
        names: windows.iter().map(|own| own.name.clone()).collect(),
    }
}
