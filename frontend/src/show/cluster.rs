//! The cluster at a glance, its masters, its events, and why a job waits.

use std::collections::BTreeMap;

use berth_api::{MasterView, StatusView, WhyView};
use berth_job::summary::state_word;
use berth_types::{Event, NodeId, PolicyMode, PolicyView};
use serde_json::{Value, json};

use super::policy::stage_words;
use super::printer::{Screen, View, facts};
use super::time::{milli, rfc3339, span};
use crate::console::printable;

/// The cluster at a glance.
pub fn status(screen: &Screen, s: &StatusView, policy: &PolicyView) -> View {
    let jobs: Vec<String> = s
        .jobs
        .iter()
        .filter(|(_, n)| **n > 0)
        .map(|(state, n)| format!("{n} {}", state_word(*state)))
        .collect();
    let mut text = facts(&[
        (
            "cluster",
            format!("{:016x} (format {})", s.cluster_id, s.cluster_version),
        ),
        ("alarm", s.alarm.clone()),
        ("disk", full_disks(&s.masters)),
        ("term", format!("{}, applied {}", s.term, s.applied)),
        ("policy", planning(s)),
        ("learned", learned(policy)),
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
                s.nodes.ready, s.nodes.quarantined, s.nodes.draining, s.nodes.lost
            ),
        ),
        (
            "gpus",
            format!("{} of {} in use", milli(s.milligpu.0), milli(s.milligpu.1)),
        ),
        ("time", rfc3339(s.time_ms)),
    ]);
    text.push('\n');
    let masters = masters(screen, &s.masters);
    text.push_str(&masters.text);
    let counts: BTreeMap<&str, u64> = s.jobs.iter().map(|(k, n)| (state_word(*k), *n)).collect();
    View {
        text,
        value: json!({
            "cluster_id": s.cluster_id.to_string(),
            "cluster_version": s.cluster_version,
            "alarm": s.alarm,
            "term": s.term,
            "applied": s.applied,
            "policy": s.policy,
            "learned": policy.stage.mode.name(),
            "rounds": s.rounds.0,
            "last_round_seconds": s.rounds.1 as f64 / 1e6,
            "jobs": counts,
            "nodes": {
                "ready": s.nodes.ready,
                "quarantined": s.nodes.quarantined,
                "draining": s.nodes.draining,
                "lost": s.nodes.lost,
            },
            "gpus": s.milligpu.1 as f64 / 1000.0,
            "gpus_used": s.milligpu.0 as f64 / 1000.0,
            "time": rfc3339(s.time_ms),
            "masters": masters.value["masters"],
        }),
        names: vec![s.cluster_id.to_string()],
    }
}

fn full_disks(masters: &[MasterView]) -> String {
    let full = masters.iter().find(|master| master.is_disk_full);
    full.map_or_else(String::new, |master| {
        let id = master.id;
        format!("full on master {id}, which writes nothing until space is freed")
    })
}

/// How much say the learned policy has; nothing if it is off.
fn learned(policy: &PolicyView) -> String {
    match policy.stage.mode {
        PolicyMode::Off => String::new(),
        _ => stage_words(&policy.stage),
    }
}

fn planning(s: &StatusView) -> String {
    let policy = match s.policy.is_empty() {
        true => String::new(),
        false => format!("{}, ", s.policy),
    };
    let last_ms = s.rounds.1 as f64 / 1000.0;
    format!(
        "{policy}{} rounds, the last took {last_ms:.1} ms",
        s.rounds.0
    )
}

/// All masters.
pub fn masters(screen: &Screen, masters: &[MasterView]) -> View {
    let rows = masters.iter().map(|m| {
        vec![
            m.id.to_string(),
            m.info.address.clone(),
            role(m).into(),
            if m.reachable { "yes" } else { "no" }.into(),
            m.matched.to_string(),
            clock(m),
        ]
    });
    let values: Vec<Value> = masters
        .iter()
        .map(|m| {
            json!({
                "id": m.id.to_string(),
                "address": m.info.address,
                "role": role(m),
                "leader": m.leader,
                "voter": m.voter,
                "reachable": m.reachable,
                "matched": m.matched,
                "clock_ahead_ms": m.clock_ahead_ms,
                "disk_full": m.is_disk_full,
            })
        })
        .collect();
    View {
        text: screen.table(
            &["MASTER", "ADDRESS", "ROLE", "REACHABLE", "MATCHED", "CLOCK"],
            rows,
            &["MASTER", "MATCHED"],
        ),
        value: json!({ "masters": values }),
        names: masters.iter().map(|m| m.id.to_string()).collect(),
    }
}

/// Masters need clocks that differ by less.
const CLOCK_DIFFERENCE_MS: u64 = 10_000;

/// Whether a master's clock agrees with the others'.
fn clock(m: &MasterView) -> String {
    let Some(ahead_ms) = m.clock_ahead_ms else {
        return "?".to_owned();
    };
    match (ahead_ms.unsigned_abs(), ahead_ms < 0) {
        (0..=CLOCK_DIFFERENCE_MS, _) => "ok".to_owned(),
        (by_ms, true) => format!("{} behind", span(by_ms)),
        (by_ms, false) => format!("{} ahead", span(by_ms)),
    }
}

fn role(m: &MasterView) -> &'static str {
    match (m.leader, m.voter) {
        (true, _) => "leader",
        (false, true) => "follower",
        (false, false) => "learner",
    }
}

/// One event. `nodes` are the names that are known.
pub fn event(e: &Event, nodes: &BTreeMap<NodeId, String>) -> View {
    let node = e.node.map(|n| {
        nodes
            .get(&n)
            .cloned()
            .unwrap_or_else(|| format!("node-{n}"))
    });
    let subject = match (e.job, &node) {
        (Some(job), Some(node)) => format!("job {job} on {node}"),
        (Some(job), None) => format!("job {job}"),
        (None, Some(node)) => node.clone(),
        (None, None) => String::new(),
    };
    let line = format!(
        "{}  {:<23}  {subject:<16}  {}",
        rfc3339(e.at_ms),
        e.kind,
        printable(&e.text)
    );
    View {
        text: format!("{}\n", line.trim_end()),
        value: json!({
            "seq": e.seq.to_string(),
            "at": rfc3339(e.at_ms),
            "kind": e.kind,
            "job": e.job.map(|j| j.to_string()),
            "node": node,
            "text": e.text,
        }),
        names: vec![e.seq.to_string()],
    }
}

/// Why a job waits, or sits where it sits.
pub fn why(w: &WhyView) -> View {
    let ahead = w.ahead.map(|n| match n {
        0 => "none (first in the queue)".into(),
        n => n.to_string(),
    });
    let mut text = facts(&[
        ("job", format!("{} ({})", w.job, state_word(w.state))),
        (
            "because",
            match w.reason.as_str() {
                "" | "None" => w.text.clone(),
                reason => format!("{reason}: {}", w.text),
            },
        ),
        ("would start", would_start(w)),
        ("ahead", ahead.unwrap_or_default()),
        ("queue order", w.turn.clone()),
        (
            "predicted",
            w.expected.map(expected_text).unwrap_or_default(),
        ),
    ]);
    for line in &w.evidence {
        text.push_str(&format!("  {}\n", printable(line)));
    }
    View {
        text,
        value: json!({
            "job": w.job.to_string(),
            "state": state_word(w.state),
            "reason": w.reason,
            "text": w.text,
            "unblock": w.unblock,
            "ahead": w.ahead,
            "turn": w.turn,
            "expected_start": w.expected.map(|e| json!({
                "at": super::time::rfc3339(e.at_ms),
                "earliest": e.between_ms.map(|(ms, _)| super::time::rfc3339(ms)),
                "latest": e.between_ms.map(|(_, ms)| super::time::rfc3339(ms)),
                "measured": e.measured,
            })),
            "evidence": w.evidence,
        }),
        names: vec![w.reason.clone()],
    }
}

fn expected_text(expected: berth_types::ExpectedStart) -> String {
    let now_ms = super::time::now_ms();
    let wait = |at_ms: u64| berth_types::units::duration(at_ms.saturating_sub(now_ms).max(1_000));
    let error = match expected.between_ms {
        None => "by finished jobs, or else `expected` and time limits; no interval yet".to_owned(),
        Some((earliest_ms, latest_ms)) => format!(
            "80% interval {} to {}, from {} earlier estimates",
            wait(earliest_ms),
            wait(latest_ms),
            expected.measured
        ),
    };
    format!("to start in about {} ({error})", wait(expected.at_ms))
}

/// What would start it. Whoever comes first in the queue may take what that makes free.
fn would_start(w: &WhyView) -> String {
    match (w.unblock.as_str(), w.ahead) {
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

/// Why a running job sits where it sits: the placement of its newest attempt.
pub fn placed(job: &berth_types::JobView) -> Option<View> {
    let attempt = job.attempt.as_ref()?;
    let names: Vec<&str> = attempt
        .workers()
        .filter_map(|t| job.node_names.get(&t.placement.node))
        .map(String::as_str)
        .collect();
    let nodes = berth_types::hostlist::fold(names);
    let text = facts(&[
        ("job", format!("{} ({})", job.id, state_word(job.state))),
        ("attempt", attempt.epoch.to_string()),
        ("nodes", nodes.clone()),
        ("because", attempt.placed_because.clone()),
        ("borrowed", super::job::loan_text(job)),
    ]);
    Some(View {
        text,
        value: json!({
            "job": job.id.to_string(),
            "state": state_word(job.state),
            "attempt": attempt.epoch.0,
            "nodelist": nodes,
            "placed_because": attempt.placed_because,
            "lent_gpus": job.lent_milligpu as f64 / 1000.0,
        }),
        names: vec![nodes],
    })
}
