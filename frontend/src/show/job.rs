//! Jobs: a line per job as `squeue` has it, and one job in full.

use std::collections::BTreeSet;

use berth_job::json::{full, summary};
use berth_job::summary::{
    current_nodes, end_text, label, milligpu, node_name, outcome_text, places_of, run_time_ms,
    state_code, state_word, workers,
};
use berth_template::shell_text;
use berth_types::{
    ArrayView, Attempt, AttemptPhase, CheckpointRecord, GroupSpec, JobView, NodeId, PastAttempt,
    Progress, TaskPhase, hostlist,
};
use serde_json::{Value, json};

use super::printer::{Screen, View, facts};
use super::time::{bytes, milli, rfc3339, seconds, span};
use super::usage;

/// A page of jobs.
pub fn list(screen: &Screen, jobs: &[JobView], next: Option<u64>, now_ms: u64) -> View {
    let mut headings = vec![
        "JOBID", "NAME", "USER", "QUEUE", "ST", "TIME", "NODES", "GPUS",
    ];
    if screen.wide() {
        headings.extend(["PRIORITY", "WORKERS", "RESTARTS", "STEP", "SUBMITTED"]);
        headings.extend(usage::HEADINGS);
    }
    headings.push("NODELIST(REASON)");
    let has_values = jobs.iter().any(|job| !job.parameters.is_empty());
    headings.extend(has_values.then_some("PARAMETERS"));
    let figures = super::metrics::columns(screen, jobs);
    headings.extend(&figures);
    let rows = jobs.iter().map(|job| {
        let mut row = row(job, screen.wide(), now_ms);
        row.extend(has_values.then(|| parameters_text(job)));
        let values = figures.iter().map(|name| job.figures.get(*name));
        row.extend(
            values.map(|own| own.map_or("-".into(), |own| super::metrics::number(own.value()))),
        );
        row
    });
    let right = [
        "JOBID", "TIME", "NODES", "GPUS", "PRIORITY", "WORKERS", "RESTARTS", "STEP",
    ];
    let items: Vec<Value> = jobs.iter().map(summary).collect();
    View {
        text: screen.table(&headings, rows, &right),
        value: json!({ "jobs": items, "next_page_token": next.map(|t| t.to_string()) }),
        names: jobs.iter().map(|j| j.id.to_string()).collect(),
    }
}

/// How far the elements of an array are, such as `3 running, 90 waiting, 7 completed`.
fn elements_text(array: &ArrayView) -> String {
    let counts = [
        (array.running, "running"),
        (array.pending, "waiting"),
        (array.completed, "completed"),
        (array.failed, "failed"),
        (array.cancelled, "cancelled"),
        (array.timed_out, "timed out"),
    ];
    let told = counts.iter().filter(|(count, _)| *count > 0);
    let told: Vec<String> = told
        .map(|(count, name)| format!("{count} {name}"))
        .collect();
    told.join(", ")
}

fn row(job: &JobView, wide: bool, now_ms: u64) -> Vec<String> {
    let nodes = current_nodes(job);
    let mut row = vec![
        label(job),
        job.spec.name.clone(),
        job.spec.user.clone(),
        queues(job),
        state_code(job.state).into(),
        span(run_time_ms(job, now_ms)),
        nodes.len().to_string(),
        milli(milligpu(job)),
    ];
    if wide {
        row.extend([
            job.spec.priority.to_string(),
            workers(job).to_string(),
            job.restarts.to_string(),
            job.progress.map_or("-".into(), |p| p.step.to_string()),
            rfc3339(job.submitted_ms),
        ]);
        row.extend(usage::cells(job, berth_job::usage::total(job)));
    }
    row.push(where_or_why(job));
    row
}

fn node_list(job: &JobView, nodes: impl IntoIterator<Item = NodeId>) -> String {
    let names: Vec<String> = nodes.into_iter().map(|n| node_name(job, n)).collect();
    hostlist::fold(names.iter().map(String::as_str))
}

/// The node list of a job that holds nodes; otherwise the reason why it does not.
fn where_or_why(job: &JobView) -> String {
    let nodes = current_nodes(job);
    if job.reason == "IdleGpus" {
        return format!("{} ({})", node_list(job, nodes), job.reason);
    } else if !nodes.is_empty() {
        return node_list(job, nodes);
    }
    match &job.outcome {
        None if let Some(array) = job.array.as_ref().filter(|array| array.pending > 0) => {
            format!("({}: {})", job.reason, elements_text(array))
        }
        _ if let Some(array) = &job.array => format!("({})", elements_text(array)),
        Some(outcome) => format!("({})", outcome_text(outcome)),
        None if job.reason.is_empty() => String::new(),
        None => format!("({})", job.reason),
    }
}

fn phase_text(job: &JobView, phase: &AttemptPhase) -> String {
    match phase {
        AttemptPhase::Starting => "starting".into(),
        AttemptPhase::Running => "running".into(),
        AttemptPhase::Stopping(end) => format!("stopping: {}", end_text(job, end)),
    }
}

/// One job in full.
pub fn detail(screen: &Screen, job: &JobView, now_ms: u64) -> View {
    let spec = &job.spec;
    let queue = format!("{} (priority {})", queues(job), spec.priority);
    let mut text = facts(&[
        ("job", label(job)),
        (
            "elements",
            job.array.as_ref().map(elements_text).unwrap_or_default(),
        ),
        ("name", spec.name.clone()),
        ("user", spec.user.clone()),
        ("team", spec.booked(|booking| &booking.account).into()),
        ("QOS", spec.booked(|booking| &booking.qos).into()),
        ("queue", queue),
        ("state", state_word(job.state).into()),
        ("reason", reason_text(job)),
        (
            "outcome",
            job.outcome.as_ref().map(outcome_text).unwrap_or_default(),
        ),
        ("submitted", rfc3339(job.submitted_ms)),
        ("started", job.started_ms.map(rfc3339).unwrap_or_default()),
        ("ended", job.ended_ms.map(rfc3339).unwrap_or_default()),
        ("time", time_text(job, now_ms)),
        (
            "limit",
            (Some(spec.time_limit_ms).filter(|ms| *ms > 0).map(span)).unwrap_or_default(),
        ),
        ("restarts", restarts_text(job)),
        (
            "progress",
            job.progress.as_ref().map(progress_text).unwrap_or_default(),
        ),
    ]);
    for group in &spec.groups {
        text.push_str(&facts(&[("group", group_text(group))]));
    }
    text.push_str(&facts(&[("parameters", parameters_text(job))]));
    if let Some(pods) = &spec.pods {
        let names = Vec::from_iter(pods.members.iter().map(|pod| &*pod.name));
        text.push_str(&facts(&[(
            "pods",
            format!("{} in {}", names.join(", "), pods.namespace),
        )]));
    }
    text.push_str(&super::environment::start_text(spec));
    text.push_str(&super::environment::text(spec));
    text.push_str(&usage::text(job));
    text.push_str(&super::service::text(screen, job));
    if let Some(attempt) = &job.attempt {
        text.push_str(&attempt_text(screen, job, attempt));
    }
    text.push_str(&steps_text(screen, job, now_ms));
    text.push_str(&past_text(screen, job));
    if !job.checkpoints.is_empty() {
        text.push_str("\ncheckpoints\n");
        let rows = job.checkpoints.iter().map(|c| checkpoint_row(job, c));
        let mut headings = vec!["ATTEMPT", "STEP", "SIZE", "SAVED IN", "PATH"];
        if !job.places.is_empty() {
            headings.extend(["ON NODE", "COPIED TO"]);
        }
        text.push_str(&screen.table(&headings, rows, &["ATTEMPT", "STEP", "SIZE", "SAVED IN"]));
    }
    View {
        text,
        value: full(job),
        names: vec![job.id.to_string()],
    }
}

/// Replicas are started again without a limit.
fn restarts_text(job: &JobView) -> String {
    match (&job.spec.service, job.replica_of) {
        (None, _) => format!("{} of {}", job.restarts, job.spec.restart.max_restarts),
        (Some(_), Some(_)) => job.restarts.to_string(),
        (Some(_), None) => String::new(),
    }
}

fn reason_text(job: &JobView) -> String {
    match (job.reason.is_empty(), job.reason_text.is_empty()) {
        (_, true) => job.reason.clone(),
        (true, false) => job.reason_text.clone(),
        (false, false) => format!("{}: {}", job.reason, job.reason_text),
    }
}

fn progress_text(p: &Progress) -> String {
    let mut text = format!("step {}, {} samples", p.step, p.samples);
    if let Some(loss) = p.loss_micros {
        text.push_str(&format!(", loss {:.6}", loss as f64 / 1e6));
    }
    if let Some(us) = p.step_us {
        text.push_str(&format!(", {:.3} s per step", us as f64 / 1e6));
    }
    text
}

fn count(thousandths: u64, unit: &str) -> String {
    let plural = if thousandths == 1_000 { "" } else { "s" };
    format!("{} {unit}{plural}", milli(thousandths))
}

/// An argument or a value, in quotes where its end would not be seen.
fn quoted(word: &str) -> String {
    match word.is_empty() || word.contains(|c: char| c.is_whitespace() || c == '\'') {
        true => shlex::try_quote(word).map_or_else(|_| word.to_owned(), Into::into),
        false => word.to_owned(),
    }
}

/// The values of an element, such as `LR=0.1 NAME='a b'`.
fn parameters_text(job: &JobView) -> String {
    let value = |(name, value): (&String, &String)| format!("{name}={}", quoted(value));
    Vec::from_iter(job.parameters.iter().map(value)).join(" ")
}

fn group_text(group: &GroupSpec) -> String {
    let r = &group.resources;
    let size = if group.min_workers == group.max_workers {
        format!("{}", group.min_workers)
    } else {
        format!("{}..{}", group.min_workers, group.max_workers)
    };
    let mut needs = vec![
        count(r.milligpu.into(), "GPU"),
        match r.cpus_by_gpus {
            true => "proportional CPUs".to_owned(),
            false => count(r.millicpu.into(), "CPU"),
        },
    ];
    if r.mem_bytes > 0 {
        needs.push(bytes(r.mem_bytes));
    }
    if !r.gpu_types.is_empty() {
        needs.push(r.gpu_types.join("|"));
    }
    let traits = [
        group.gang.then(|| ", gang".to_owned()),
        group.has_own_world().then(|| ", own world".to_owned()),
        group
            .launcher()
            .map(|launcher| format!(", launcher {}", launcher.name)),
        group.ready().map(|check| format!(", ready ({check})")),
        (!group.after().is_empty()).then(|| format!(", after {}", group.after().join(" and "))),
    ];
    let traits: String = traits.into_iter().flatten().collect();
    let command = match (shell_text(&group.command), group.command.as_slice()) {
        (Some(text), _) => text.trim().to_owned(),
        (None, words) => Vec::from_iter(words.iter().map(|word| quoted(word))).join(" "),
    };
    format!(
        "{}: {size} x ({}){traits}: {command}",
        group.name,
        needs.join(", ")
    )
}

fn attempt_text(screen: &Screen, job: &JobView, attempt: &Attempt) -> String {
    let mut text = format!("\nattempt {}\n", attempt.epoch);
    text.push_str(&facts(&[
        ("phase", phase_text(job, &attempt.phase)),
        ("started", rfc3339(attempt.started_ms)),
        ("nodes", node_list(job, current_nodes(job))),
        (
            "from step",
            attempt
                .resumed_step
                .map(|s| s.to_string())
                .unwrap_or_default(),
        ),
        ("placed", attempt.placed_because.clone()),
        (
            "shared",
            attempt
                .beside
                .map(|other| format!("its GPUs, last with job {other}"))
                .unwrap_or_default(),
        ),
        ("borrowed", loan_text(job)),
        (
            "gang",
            attempt
                .generation
                .as_deref()
                .map(generation_text)
                .unwrap_or_default(),
        ),
    ]));
    let rows = attempt.tasks.iter().map(|t| {
        let p = &t.placement;
        let gpus: Vec<String> = p
            .gpus
            .iter()
            .map(|g| match g.milligpu {
                1000 => g.gpu.to_string(),
                part => format!("{}*{}", milli(part.into()), g.gpu),
            })
            .collect();
        let state = match t.phase {
            TaskPhase::Assigned => "assigned".into(),
            TaskPhase::Running { since_ms } => format!("running since {}", rfc3339(since_ms)),
            TaskPhase::Ended { code, .. } if attempt.member(p.rank).is_none() => {
                format!("left the gang with exit code {code}")
            }
            TaskPhase::Ended { code, .. } => format!("exited with code {code}"),
        };
        vec![
            p.rank.to_string(),
            node_name(job, p.node),
            gpus.join(","),
            state,
        ]
    });
    text.push_str(&screen.table(&["RANK", "NODE", "GPUS", "STATE"], rows, &["RANK"]));
    text
}

/// Empty without a loan.
pub(crate) fn loan_text(job: &JobView) -> String {
    match job.lent_milligpu {
        0 => String::new(),
        lent => format!("{} of its GPUs, until other jobs need them", milli(lent)),
    }
}

fn generation_text(own: &berth_types::Generation) -> String {
    let list = |ranks: &[berth_types::Rank]| {
        Vec::from_iter(ranks.iter().map(ToString::to_string)).join(", ")
    };
    let does = match (own.is_forming, &own.loss) {
        (true, _) => "regroup",
        (false, Some(_)) => "wait for a replacement",
        (false, None) => "train",
    };
    let text = format!(
        "generation {}: tasks {} {does}",
        own.number,
        list(&own.members)
    );
    match own.joining.as_slice() {
        [] => text,
        joining => format!("{text}, and {} will join", list(joining)),
    }
}

/// The newest steps; the JSON view has all.
fn steps_text(screen: &Screen, job: &JobView, now_ms: u64) -> String {
    const SHOWN: usize = 20;
    let steps = Vec::from_iter(
        job.steps
            .iter()
            .filter(|step| step.number != berth_types::slurm_job::SCRIPT_STEP),
    );
    let title = match steps.len() {
        0 => return String::new(),
        1..=SHOWN => "steps".to_owned(),
        _ => format!("last {SHOWN} steps"),
    };
    let rows = steps[steps.len().saturating_sub(SHOWN)..]
        .iter()
        .map(|step| {
            let state = match (step.exit, step.ended_ms) {
                (Some(exit), _) => exit.text(),
                (None, Some(_)) => "ended with its attempt".to_owned(),
                (None, None) => "running".to_owned(),
            };
            let time = span(
                step.ended_ms
                    .unwrap_or(now_ms)
                    .saturating_sub(step.started_ms),
            );
            vec![
                step.number.to_string(),
                step.epoch.to_string(),
                step.tasks.to_string(),
                time,
                step.name.clone(),
                state,
            ]
        });
    let headings = ["STEP", "ATTEMPT", "TASKS", "TIME", "NAME", "STATE"];
    format!(
        "\n{title}\n{}",
        screen.table(&headings, rows, &headings[..4])
    )
}

fn past_text(screen: &Screen, job: &JobView) -> String {
    if job.past.is_empty() {
        return String::new();
    }
    let mut headings = vec!["ATTEMPT", "STARTED", "TIME", "FROM STEP", "NODES", "END"];
    headings.extend(usage::HEADINGS.into_iter().filter(|_| screen.wide()));
    let rows = job.past.iter().map(|past| {
        let mut row = past_row(job, past);
        let used = usage::cells(job, past.usage.as_deref().copied());
        row.extend(used.into_iter().filter(|_| screen.wide()));
        row
    });
    let table = screen.table(&headings, rows, &["ATTEMPT", "TIME", "FROM STEP"]);
    format!("\nprevious attempts\n{table}")
}

fn past_row(job: &JobView, p: &PastAttempt) -> Vec<String> {
    let nodes: BTreeSet<NodeId> = p.nodes.iter().copied().collect();
    vec![
        p.epoch.to_string(),
        rfc3339(p.started_ms),
        span(p.ended_ms.saturating_sub(p.started_ms)),
        p.resumed_step.map_or("-".into(), |s| s.to_string()),
        node_list(job, nodes),
        end_text(job, &p.end),
    ]
}

fn checkpoint_row(job: &JobView, c: &CheckpointRecord) -> Vec<String> {
    let mut row = vec![
        c.epoch.to_string(),
        c.step.to_string(),
        bytes(c.bytes),
        format!("{:.3} s", seconds(c.save_ms)),
        c.path.clone(),
    ];
    if !job.places.is_empty() {
        let places = places_of(job, c);
        row.push(node_list(job, places.written_on));
        row.push(node_list(job, places.copied_to));
    }
    row
}

/// That of the newest attempt, which its limit is for.
fn time_text(job: &JobView, now_ms: u64) -> String {
    let own_ms = run_time_ms(job, now_ms);
    let past = job
        .past
        .iter()
        .map(|past| past.ended_ms.saturating_sub(past.started_ms));
    let all_ms = past.sum::<u64>() + job.attempt.as_ref().map_or(0, |_| own_ms);
    match job.past.len() + usize::from(job.attempt.is_some()) {
        0 | 1 => span(own_ms),
        attempts => format!(
            "{}, and {} in the last {attempts} attempts",
            span(own_ms),
            span(all_ms)
        ),
    }
}

/// All that a pending job may start in.
fn queues(job: &JobView) -> String {
    match job.state {
        berth_types::JobState::Pending => Vec::from_iter(job.spec.queues()).join(","),
        _ => job.spec.queue.clone(),
    }
}
