//! Renders the cluster's status, masters and events, and the output of `berth why`.

use std::collections::BTreeMap;

use berth_api::{MasterView, StatusView, WhyView};
use berth_job::summary::state_name;
use berth_types::{ClusterEvent, NodeId, PolicyMode, PolicyView};
use serde_json::{Value, json};

use super::policy::stage_text;
use super::printer::{CommandOutput, OutputPrinter, field_list};
use super::time::{duration_text, milli_text, rfc3339};
use crate::console::printable;

/// Renders `berth status`.
pub fn status(printer: &OutputPrinter, status: &StatusView, policy: &PolicyView) -> CommandOutput {
    let mut text = status_fields(status, policy);
    text.push('\n');
    let masters = masters(printer, &status.masters);
    text.push_str(&masters.text);
    let counts: BTreeMap<&str, u64> = status
        .jobs
        .iter()
        .map(|(k, n)| (state_name(*k), *n))
        .collect();
    CommandOutput {
        text,
        json: json!({
            "cluster_id": status.cluster_id.to_string(),
            "cluster_version": status.cluster_version,
            "alarm": status.alarm,
            "term": status.term,
            "applied": status.applied,
            "policy": status.policy,
            "learned": policy.stage.mode.name(),
            "rounds": status.rounds.0,
            "last_round_seconds": status.rounds.1 as f64 / 1e6,
            "jobs": counts,
            "nodes": {
                "ready": status.nodes.ready,
                "quarantined": status.nodes.quarantined,
                "draining": status.nodes.draining,
                "lost": status.nodes.lost,
            },
            "gpus": status.milligpu.1 as f64 / 1000.0,
            "gpus_used": status.milligpu.0 as f64 / 1000.0,
            "time": rfc3339(status.time_ms),
            "masters": masters.json["masters"],
        }),
        names: vec![status.cluster_id.to_string()],
    }
}

fn status_fields(status: &StatusView, policy: &PolicyView) -> String {
    let jobs: Vec<String> = status
        .jobs
        .iter()
        .filter(|(_, n)| **n > 0)
        .map(|(state, n)| format!("{n} {}", state_name(*state)))
        .collect();
    field_list(&[
        (
            "cluster",
            format!(
                "{:016x} (format {})",
                status.cluster_id, status.cluster_version
            ),
        ),
        ("alarm", status.alarm.clone()),
        ("disk", full_disk_text(&status.masters)),
        (
            "term",
            format!("{}, applied {}", status.term, status.applied),
        ),
        ("policy", planning_text(status)),
        ("learned", learned_stage_text(policy)),
        (
            "jobs",
            if jobs.is_empty() {
                "none".into()
            } else {
                jobs.join(", ")
            },
        ),
        (
            "nodes",
            format!(
                "{} ready, {} quarantined, {} draining, {} lost",
                status.nodes.ready,
                status.nodes.quarantined,
                status.nodes.draining,
                status.nodes.lost
            ),
        ),
        (
            "gpus",
            format!(
                "{} of {} in use",
                milli_text(status.milligpu.0),
                milli_text(status.milligpu.1)
            ),
        ),
        ("time", rfc3339(status.time_ms)),
    ])
}

fn full_disk_text(masters: &[MasterView]) -> String {
    let full = masters.iter().find(|master| master.is_disk_full);
    full.map_or_else(String::new, |master| {
        let id = master.id;
        format!("full on master {id}, which writes nothing until space is freed")
    })
}

/// Describes the learned policy's rollout stage. Empty if the policy is off.
fn learned_stage_text(policy: &PolicyView) -> String {
    match policy.stage.mode {
        PolicyMode::Off => String::new(),
        _ => stage_text(&policy.stage),
    }
}

fn planning_text(status: &StatusView) -> String {
    let policy = if status.policy.is_empty() {
        String::new()
    } else {
        format!("{}, ", status.policy)
    };
    let last_ms = status.rounds.1 as f64 / 1000.0;
    format!(
        "{policy}{} rounds, the last took {last_ms:.1} ms",
        status.rounds.0
    )
}

pub fn masters(printer: &OutputPrinter, masters: &[MasterView]) -> CommandOutput {
    let rows = masters.iter().map(|master| {
        vec![
            master.id.to_string(),
            master.info.address.clone(),
            role(master).into(),
            if master.reachable { "yes" } else { "no" }.into(),
            master.matched.to_string(),
            clock_skew_text(master),
        ]
    });
    let values: Vec<Value> = masters
        .iter()
        .map(|master| {
            json!({
                "id": master.id.to_string(),
                "address": master.info.address,
                "role": role(master),
                "leader": master.leader,
                "voter": master.voter,
                "reachable": master.reachable,
                "matched": master.matched,
                "clock_ahead_ms": master.clock_ahead_ms,
                "disk_full": master.is_disk_full,
            })
        })
        .collect();
    CommandOutput {
        text: printer.table(
            &["MASTER", "ADDRESS", "ROLE", "REACHABLE", "MATCHED", "CLOCK"],
            rows,
            &["MASTER", "MATCHED"],
        ),
        json: json!({ "masters": values }),
        names: masters.iter().map(|master| master.id.to_string()).collect(),
    }
}

/// The largest clock skew between masters that is reported as ok.
const MAX_CLOCK_SKEW_MS: u64 = 10_000;

fn clock_skew_text(master: &MasterView) -> String {
    let Some(ahead_ms) = master.clock_ahead_ms else {
        return "?".to_owned();
    };
    match (ahead_ms.unsigned_abs(), ahead_ms < 0) {
        (0..=MAX_CLOCK_SKEW_MS, _) => "ok".to_owned(),
        (skew_ms, true) => format!("{} behind", duration_text(skew_ms)),
        (skew_ms, false) => format!("{} ahead", duration_text(skew_ms)),
    }
}

fn role(master: &MasterView) -> &'static str {
    match (master.leader, master.voter) {
        (true, _) => "leader",
        (false, true) => "follower",
        (false, false) => "learner",
    }
}

/// Renders one event. Nodes missing from `nodes` are shown by id.
pub fn event(event: &ClusterEvent, nodes: &BTreeMap<NodeId, String>) -> CommandOutput {
    let node = event.node.map(|n| {
        nodes
            .get(&n)
            .cloned()
            .unwrap_or_else(|| format!("node-{n}"))
    });
    let subject = match (event.job, &node) {
        (Some(job), Some(node)) => format!("job {job} on {node}"),
        (Some(job), None) => format!("job {job}"),
        (None, Some(node)) => node.clone(),
        (None, None) => String::new(),
    };
    let line = format!(
        "{}  {:<23}  {subject:<16}  {}",
        rfc3339(event.at_ms),
        event.kind,
        printable(&event.text)
    );
    CommandOutput {
        text: format!("{}\n", line.trim_end()),
        json: json!({
            "seq": event.seq.to_string(),
            "at": rfc3339(event.at_ms),
            "kind": event.kind,
            "job": event.job.map(|j| j.to_string()),
            "node": node,
            "text": event.text,
        }),
        names: vec![event.seq.to_string()],
    }
}

/// Explains why a job is pending.
pub fn why_pending(explanation: &WhyView) -> CommandOutput {
    let ahead = explanation.ahead.map(|n| match n {
        0 => "none (first in the queue)".into(),
        n => n.to_string(),
    });
    let mut text = field_list(&[
        (
            "job",
            format!("{} ({})", explanation.job, state_name(explanation.state)),
        ),
        (
            "because",
            match explanation.reason.as_str() {
                "" | "None" => explanation.text.clone(),
                reason => format!("{reason}: {}", explanation.text),
            },
        ),
        ("would start", would_start_text(explanation)),
        ("ahead", ahead.unwrap_or_default()),
        ("queue order", explanation.ranking.clone()),
        (
            "predicted",
            explanation.expected.map(expected_text).unwrap_or_default(),
        ),
    ]);
    for line in &explanation.evidence {
        text.push_str(&format!("  {}\n", printable(line)));
    }
    CommandOutput {
        text,
        json: json!({
            "job": explanation.job.to_string(),
            "state": state_name(explanation.state),
            "reason": explanation.reason,
            "text": explanation.text,
            "unblock": explanation.unblock,
            "ahead": explanation.ahead,
            "turn": explanation.ranking,
            "expected_start": explanation.expected.map(|expected| json!({
                "at": super::time::rfc3339(expected.at_ms),
                "earliest": expected.between_ms.map(|(ms, _)| super::time::rfc3339(ms)),
                "latest": expected.between_ms.map(|(_, ms)| super::time::rfc3339(ms)),
                "measured": expected.measured,
            })),
            "evidence": explanation.evidence,
        }),
        names: vec![explanation.reason.clone()],
    }
}

fn expected_text(expected: berth_types::ExpectedStart) -> String {
    let now_ms = super::time::now_ms();
    let wait =
        |at_ms: u64| berth_types::units::approx_duration(at_ms.saturating_sub(now_ms).max(1_000));
    let accuracy = match expected.between_ms {
        None => "by finished jobs, or else `expected` and time limits; no interval yet".to_owned(),
        Some((earliest_ms, latest_ms)) => format!(
            "80% interval {} to {}, from {} earlier estimates",
            wait(earliest_ms),
            wait(latest_ms),
            expected.measured
        ),
    };
    format!("to start in about {} ({accuracy})", wait(expected.at_ms))
}

/// Describes the change that would let the job start. Jobs ahead of it may take the freed resources first.
fn would_start_text(explanation: &WhyView) -> String {
    match (explanation.unblock.as_str(), explanation.ahead) {
        ("", _) => String::new(),
        (change, None | Some(0)) => change.to_owned(),
        (change, Some(1)) => {
            format!("{change}, unless the job ahead of it takes those resources first")
        }
        (change, Some(n)) => {
            format!("{change}, unless one of the {n} jobs ahead of it takes those resources first")
        }
    }
}

/// Explains the placement of the job's current attempt, if it has one.
pub fn why_placed(job: &berth_types::JobView) -> Option<CommandOutput> {
    let attempt = job.attempt.as_ref()?;
    let names: Vec<&str> = attempt
        .workers()
        .filter_map(|t| job.node_names.get(&t.placement.node))
        .map(String::as_str)
        .collect();
    let nodes = berth_types::hostlist::fold(names);
    let text = field_list(&[
        ("job", format!("{} ({})", job.id, state_name(job.state))),
        ("attempt", attempt.epoch.to_string()),
        ("nodes", nodes.clone()),
        ("because", attempt.placed_because.clone()),
        ("borrowed", super::job::borrowed_text(job)),
    ]);
    Some(CommandOutput {
        text,
        json: json!({
            "job": job.id.to_string(),
            "state": state_name(job.state),
            "attempt": attempt.epoch.0,
            "nodelist": nodes,
            "placed_because": attempt.placed_because,
            "lent_gpus": job.borrowed_milligpu as f64 / 1000.0,
        }),
        names: vec![nodes],
    })
}
