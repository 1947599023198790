//! A job with its attempts, checkpoints and progress.

use berth_types::{
    Attempt, AttemptEnd, AttemptPhase, CheckpointRecord, JobView, NodeId, Outcome, PastAttempt,
    Progress, TaskPhase, TaskRecord,
};
use serde_json::{Value, json};

use super::spec::{labels_value, spec_value};
use super::units::{gpus, seconds};
use super::usage::usage_value;
use crate::summary::{
    current_nodes, end_text, milligpu, node_name, places_of, state_word, workers,
};
use crate::timestamp::rfc3339;
use crate::usage;

fn outcome_value(outcome: &Outcome) -> Value {
    let (kind, code) = match outcome {
        Outcome::Completed => ("completed", Some(0)),
        Outcome::Failed { code } => ("failed", Some(*code)),
        Outcome::Cancelled => ("cancelled", None),
        Outcome::TimedOut => ("timed_out", None),
        Outcome::NodeLost => ("node_lost", None),
        Outcome::Rejected => ("rejected", None),
    };
    json!({ "kind": kind, "exit_code": code })
}

/// What a list has of each job.
pub fn summary(job: &JobView) -> Value {
    let mut value = plain_summary(job);
    if let Some(element) = job.element {
        value["array"] = json!(element.array.to_string());
        value["index"] = json!(element.index);
        value["parameters"] = json!(job.parameters);
    }
    if let Some(service) = &job.service {
        value["service"] = super::service::view_value(service);
    }
    if let Some(service) = job.replica_of {
        value["replica_of"] = json!(service.to_string());
    }
    if let Some(array) = &job.array {
        value["elements"] = json!({
            "pending": array.pending,
            "running": array.running,
            "completed": array.completed,
            "failed": array.failed,
            "cancelled": array.cancelled,
            "timed_out": array.timed_out,
            "limit": array.limit,
        });
    }
    value
}

fn plain_summary(job: &JobView) -> Value {
    json!({
        "id": job.id.to_string(),
        "name": job.spec.name,
        "user": job.spec.user,
        "queue": job.spec.queue,
        "priority": job.spec.priority,
        "state": state_word(job.state),
        "reason": job.reason,
        "reason_text": job.reason_text,
        "submitted_at": rfc3339(job.submitted_ms),
        "started_at": job.started_ms.map(rfc3339),
        "ended_at": job.ended_ms.map(rfc3339),
        "outcome": job.outcome.as_ref().map(outcome_value),
        "attempt": job.attempt.as_ref().map(|a| a.epoch.0),
        "restarts": job.restarts,
        "workers": workers(job),
        "gpus": gpus(milligpu(job)),
        "nodes": current_nodes(job).into_iter().map(|n| node_name(job, n)).collect::<Vec<_>>(),
        "step": job.progress.map(|p| p.step),
        "usage": usage_value(usage::total(job).as_ref()),
        "figures": Value::from_iter(job.figures.iter().map(|(name, figure)| (name.clone(), figure.value()))),
        "workflow": job.spec.starts.workflow,
        "expected_start_at": job.expected.map(|expected| rfc3339(expected.at_ms)),
    })
}

/// One job with everything.
pub fn full(job: &JobView) -> Value {
    let mut value = summary(job);
    value["labels"] = labels_value(&job.spec);
    value["spec"] = spec_value(&job.spec);
    value["current_attempt"] = job
        .attempt
        .as_ref()
        .map_or(Value::Null, |a| attempt_value(job, a));
    value["past_attempts"] = job.past.iter().map(|p| past_value(job, p)).collect();
    value["checkpoints"] = job
        .checkpoints
        .iter()
        .map(|c| checkpoint_value(job, c))
        .collect();
    value["progress"] = job.progress.as_ref().map_or(Value::Null, progress_value);
    value["at_stake_ms"] = json!(job.at_stake_ms);
    let advice = usage::advice(job).into_iter();
    value["better_request"] = advice
        .map(|a| json!({ "key": a.key, "value": a.value, "because": a.because }))
        .collect();
    value["saves_first"] = json!(job.saves_first);
    value["steps"] = job.steps.iter().map(step_value).collect();
    value
}

fn step_value(step: &berth_types::StepRecord) -> Value {
    let usage = step.exit.and_then(|exit| exit.usage);
    json!({
        "number": (step.number != berth_types::slurm_job::SCRIPT_STEP).then_some(step.number),
        "attempt": step.epoch.0,
        "name": step.name,
        "workers": step.workers,
        "tasks": step.tasks,
        "cpus": step.cpus,
        "gpus": step.gpus,
        "started_at": rfc3339(step.started_ms),
        "ended_at": step.ended_ms.map(rfc3339),
        "exit_code": step.exit.map(berth_types::StepExit::shell_code),
        "timed_out": step.exit.is_some_and(|exit| exit.timed_out),
        "cpu_seconds": usage.map(|own| seconds(own.cpu_ms)),
        "memory_peak_bytes": usage.map(|own| own.mem_peak_bytes),
    })
}

fn attempt_value(job: &JobView, a: &Attempt) -> Value {
    let (phase, ending) = match &a.phase {
        AttemptPhase::Starting => ("starting", None),
        AttemptPhase::Running => ("running", None),
        AttemptPhase::Stopping(end) => ("stopping", Some(end_text(job, end))),
    };
    json!({
        "attempt": a.epoch.0,
        "phase": phase,
        "ending": ending,
        "started_at": rfc3339(a.started_ms),
        "resumed_step": a.resumed_step,
        "placed_because": a.placed_because,
        "master_port": a.master_port,
        "usage": usage_value(a.usage.as_deref()),
        "beside": a.beside.map(|job| job.to_string()),
        "lent_gpus": job.lent_milligpu as f64 / 1000.0,
        "generation": a.generation.as_ref().map(|own| json!({
            "number": own.number,
            "members": own.members.iter().map(|rank| rank.0).collect::<Vec<_>>(),
            "joining": own.joining.iter().map(|rank| rank.0).collect::<Vec<_>>(),
            "trains": !own.is_forming && own.loss.is_none(),
        })),
        "tasks": a.tasks.iter().map(|t| task_value(job, t)).collect::<Vec<_>>(),
    })
}

fn task_value(job: &JobView, t: &TaskRecord) -> Value {
    let p = &t.placement;
    let (state, since, code) = match t.phase {
        TaskPhase::Assigned => ("assigned", None, None),
        TaskPhase::Running { since_ms } => ("running", Some(rfc3339(since_ms)), None),
        TaskPhase::Ended { code, at_ms } => ("ended", Some(rfc3339(at_ms)), Some(code)),
    };
    let shares: Vec<Value> = p
        .gpus
        .iter()
        .map(|g| json!({ "index": g.gpu, "share": gpus(g.milligpu.into()) }))
        .collect();
    json!({
        "rank": p.rank.0,
        "group": job.spec.groups.get(usize::from(p.group)).map(|g| &g.name),
        "node": node_name(job, p.node),
        "gpus": shares,
        "state": state,
        "since": since,
        "exit_code": code,
    })
}

fn past_value(job: &JobView, p: &PastAttempt) -> Value {
    let nodes: Vec<String> = p.nodes.iter().map(|&n| node_name(job, n)).collect();
    let outcome = match &p.end {
        AttemptEnd::NotStarted { .. } => json!({ "kind": "not_started", "exit_code": null }),
        AttemptEnd::GpuFault { node, gpu, .. } => {
            json!({ "kind": "gpu_fault", "exit_code": null, "node": node.to_string(), "gpu": gpu })
        }
        AttemptEnd::Evicted { .. } => json!({ "kind": "evicted", "exit_code": null }),
        AttemptEnd::Hung { .. } => json!({ "kind": "hung", "exit_code": null }),
        end => outcome_value(&end.outcome()),
    };
    json!({
        "attempt": p.epoch.0,
        "started_at": rfc3339(p.started_ms),
        "ended_at": rfc3339(p.ended_ms),
        "seconds": seconds(p.ended_ms.saturating_sub(p.started_ms)),
        "end": outcome,
        "end_text": end_text(job, &p.end),
        "nodes": nodes,
        "resumed_step": p.resumed_step,
        "usage": usage_value(p.usage.as_deref()),
        "beside": p.beside.map(|job| job.to_string()),
    })
}

fn checkpoint_value(job: &JobView, c: &CheckpointRecord) -> Value {
    let places = places_of(job, c);
    let name = |node: NodeId| node_name(job, node);
    json!({
        "attempt": c.epoch.0,
        "step": c.step,
        "path": c.path,
        "bytes": c.bytes,
        "manifest_sha256": c.manifest_sha256,
        "save_seconds": seconds(c.save_ms),
        "written_on": places.written_on.map(name),
        "copied_to": places.copied_to.into_iter().map(name).collect::<Vec<_>>(),
    })
}

fn progress_value(p: &Progress) -> Value {
    json!({
        "step": p.step,
        "samples": p.samples,
        "loss": p.loss_micros.map(|l| l as f64 / 1e6),
        "step_seconds": p.step_us.map(|us| us as f64 / 1e6),
        "reported_at": rfc3339(p.at_ms),
    })
}
