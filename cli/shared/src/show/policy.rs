//! Renders the learned policy's rollout, artifacts and per-job explanations.

use berth_types::units::pluralise;
use berth_types::{
    PlacementReport, PolicyArtifact, PolicyExplanation, PolicyMode, PolicyStage, PolicyStats,
    PolicyView, WeekReplay,
};
use serde_json::{Value, json};

use super::printer::{CommandOutput, OutputPrinter, field_list};
use super::time::rfc3339;

const SHORT_HASH_DIGITS: usize = 12;
/// The number of days of prediction errors in the table. The JSON form has all of them.
const SHOWN_DAYS: usize = 7;

/// Renders the rollout stage and the learned policy's statistics.
pub fn rollout(printer: &OutputPrinter, policy: &PolicyView) -> CommandOutput {
    let stats = &policy.tally;
    let mut text = field_list(&[
        ("policy", policy.configured.clone()),
        ("learned", policy.stage.mode.to_string()),
        ("artifact", policy.stage.artifact.clone()),
        ("since", last_change_text(policy)),
        (
            "before",
            policy.before.as_ref().map(stage_text).unwrap_or_default(),
        ),
        (
            "candidate",
            policy
                .trial
                .as_ref()
                .map(|trial| {
                    format!(
                        "{}, {} since {}",
                        trial.stage.artifact,
                        trial.stage.mode,
                        rfc3339(trial.since_ms)
                    )
                })
                .unwrap_or_default(),
        ),
        ("state", learned_state(policy)),
    ]);
    text.push_str(&decision_stats_text(printer, policy));
    text.push_str(&placement_text(printer, &policy.placement));
    text.push_str(&replay_text(printer, policy.replay));
    CommandOutput {
        text,
        json: json!({
            "policy": policy.configured,
            "mode": policy.stage.mode.name(),
            "canary": canary_json(&policy.stage.mode),
            "artifact": policy.stage.artifact,
            "since": (policy.since_ms > 0).then(|| rfc3339(policy.since_ms)),
            "user": policy.user,
            "reason": policy.reason,
            "before": policy.before.as_ref().map(|before| json!({
                "mode": before.mode.name(),
                "canary": canary_json(&before.mode),
                "artifact": before.artifact,
            })),
            "candidate": policy.trial.as_ref().map(|trial| json!({
                "mode": trial.stage.mode.name(),
                "artifact": trial.stage.artifact,
                "since": rfc3339(trial.since_ms),
            })),
            "notes": policy.learned,
            "decisions": stats.decisions,
            "fallbacks": stats.fallbacks,
            "jobs": stats.jobs,
            "differing": stats.differing,
            "regret": stats.regret,
            "speeds": policy.placement.speeds,
            "degraded": policy.placement.degraded,
            "runtime_errors": runtime_errors(&policy.placement),
            "replay": policy.replay.map(replay_json),
        }),
        names: vec![policy.stage.mode.name().to_owned()],
    }
}

fn learned_state(policy: &PolicyView) -> String {
    let subjects = policy.learned.iter().map(|(subject, count)| {
        let entries = if *count == 1 { "entry" } else { "entries" };
        format!("{count} {entries} for {subject}")
    });
    Vec::from_iter(subjects).join(", ")
}

fn replay_json(replay: WeekReplay) -> Value {
    let seconds = |ms: u64| ms as f64 / 1000.0;
    json!({
        "at": rfc3339(replay.at_ms),
        "jobs": replay.jobs,
        "recorded_s": seconds(replay.recorded_ms),
        "simulated_s": seconds(replay.replayed_ms),
        "simulated_fifo_s": seconds(replay.fifo_ms),
        "error": replay.error(),
    })
}

/// Compares last week's mean completion time with simulated replays of that week.
fn replay_text(printer: &OutputPrinter, replay: Option<WeekReplay>) -> String {
    let Some(replay) = replay else {
        return "\n`berth policy train` compares the last week with a simulation under fifo\n"
            .to_owned();
    };
    let source = format!(
        "{} up to {}",
        pluralise(replay.jobs, "job"),
        date(replay.at_ms)
    );
    let error = format!(
        "the simulation's error is {:+}%",
        (100.0 * replay.error()).round() as i64
    );
    let rows = [
        ("what happened", replay.recorded_ms, source),
        ("simulated, this policy", replay.replayed_ms, error),
        ("simulated, fifo", replay.fifo_ms, String::new()),
    ];
    let rows = rows.map(|(label, ms, note)| {
        vec![
            label.to_owned(),
            format!("{:.1} s", ms as f64 / 1000.0),
            note,
        ]
    });
    let headings = ["LAST WEEK", "MEAN COMPLETION TIME", "NOTE"];
    format!(
        "\n{}",
        printer.table(&headings, rows.into_iter(), &headings[1..2])
    )
}

fn runtime_errors(report: &PlacementReport) -> Vec<Value> {
    let days = report.runtime_errors.iter();
    days.map(|day| json!({ "day": date(day.day_ms), "jobs": day.jobs, "factor": day.factor }))
        .collect()
}

fn date(ms: u64) -> String {
    rfc3339(ms).split('T').next().unwrap_or_default().to_owned()
}

/// Renders up to three tables: speeds by GPU model, degraded nodes, and runtime prediction errors.
fn placement_text(printer: &OutputPrinter, report: &PlacementReport) -> String {
    let mut text = String::new();
    let mut add_table = |headings: &[&str], rows: Vec<Vec<String>>, right_aligned: &[&str]| {
        if !rows.is_empty() {
            text.push('\n');
            text.push_str(&printer.table(headings, rows, right_aligned));
        }
    };
    let speeds = report.speeds.iter().map(|row| {
        let source = match row.runs {
            0 => "estimate".to_owned(),
            runs => pluralise(runs, "run"),
        };
        let speed = format!("{:.2}", row.speed);
        let error = format!("±{:.0}%", 100.0 * row.log_sd);
        vec![
            row.family.clone(),
            row.gpu_model.clone(),
            speed,
            error,
            source,
        ]
    });
    add_table(
        &["FAMILY", "GPU MODEL", "SPEED", "ERROR", "SOURCE"],
        speeds.collect(),
        &["SPEED", "ERROR"],
    );
    let degraded = report.degraded.iter().map(|row| {
        let gpu = row
            .gpu
            .map_or_else(|| "all".to_owned(), |gpu| gpu.to_string());
        let speed = format!("{:.2}", row.speed);
        let faults = format!("{:.2}", row.faults_per_month);
        vec![row.node.clone(), gpu, speed, faults, row.evidence.clone()]
    });
    add_table(
        &["AVOIDED NODE", "GPU", "SPEED", "FAULTS/MONTH", "EVIDENCE"],
        degraded.collect(),
        &["SPEED", "FAULTS/MONTH"],
    );
    let days = &report.runtime_errors[report.runtime_errors.len().saturating_sub(SHOWN_DAYS)..];
    let days = days.iter().map(|day| {
        vec![
            date(day.day_ms),
            day.jobs.to_string(),
            format!("factor {:.1}", day.factor),
        ]
    });
    add_table(
        &["DAY", "JOBS", "RUNTIME PREDICTION ERROR"],
        days.collect(),
        &["JOBS"],
    );
    text
}

/// Describes when the rollout was last changed, by whom and why. Empty if it never was.
fn last_change_text(policy: &PolicyView) -> String {
    let details = [&*policy.user, &*policy.reason];
    let details: Vec<&str> = details.into_iter().filter(|s| !s.is_empty()).collect();
    match (policy.since_ms, details.is_empty()) {
        (0, _) => String::new(),
        (since_ms, true) => rfc3339(since_ms),
        (since_ms, false) => format!("{} ({})", rfc3339(since_ms), details.join(": ")),
    }
}

/// Summarises the learned policy's decisions and fallbacks since the last change.
fn decision_stats_text(printer: &OutputPrinter, policy: &PolicyView) -> String {
    let PolicyStats {
        decisions,
        fallbacks,
        jobs,
        differing,
        regret,
    } = &policy.tally;
    if *decisions == 0 {
        return String::new();
    }
    let fallback_count: u64 = fallbacks.values().sum();
    let mut text = field_list(&[
        (
            "decisions",
            format!("{decisions} since the last change, {fallback_count} fell back"),
        ),
        (
            "jobs",
            format!(
                "{jobs} to start, stop or change, {differing} of them decided differently by the baseline"
            ),
        ),
        ("regret", format!("{:.1}% of total utility", regret * 100.0)),
    ]);
    if fallback_count > 0 {
        let rows = fallbacks.iter();
        let rows = rows.map(|(reason, count)| vec![reason.clone(), count.to_string()]);
        text.push('\n');
        text.push_str(&printer.table(&["FALLBACK REASON", "DECISIONS"], rows, &["DECISIONS"]));
    }
    text
}

pub fn stage_text(stage: &PolicyStage) -> String {
    format!("{} with artifact {}", stage.mode, stage.artifact)
}

fn canary_json(mode: &PolicyMode) -> Value {
    use berth_types::CanaryScope;
    match mode {
        PolicyMode::Canary(CanaryScope::Queue(queue)) => json!({ "queue": queue }),
        PolicyMode::Canary(CanaryScope::Percent(percent)) => json!({ "percent": percent }),
        _ => Value::Null,
    }
}

pub fn artifacts(printer: &OutputPrinter, policy: &PolicyView) -> CommandOutput {
    let headings = ["ARTIFACT", "SCHEMA", "SHA256", "ACTIVE", "RESULTS"];
    let is_active = |artifact: &PolicyArtifact| artifact.version == policy.stage.artifact;
    let rows = policy.artifacts.iter().map(|artifact| {
        vec![
            artifact.version.clone(),
            artifact.schema.to_string(),
            artifact.sha256.chars().take(SHORT_HASH_DIGITS).collect(),
            if is_active(artifact) { "yes" } else { "" }.to_owned(),
            artifact
                .results
                .lines()
                .next()
                .unwrap_or_default()
                .to_owned(),
        ]
    });
    let value = |artifact: &PolicyArtifact| {
        let mut value = artifact_json(artifact);
        value["decides"] = is_active(artifact).into();
        value
    };
    CommandOutput {
        text: printer.table(&headings, rows, &["SCHEMA"]),
        json: json!({ "artifacts": policy.artifacts.iter().map(value).collect::<Vec<_>>() }),
        names: policy
            .artifacts
            .iter()
            .map(|artifact| artifact.version.clone())
            .collect(),
    }
}

/// Renders one artifact with its full recipe and results.
pub fn artifact(artifact: &PolicyArtifact) -> CommandOutput {
    let mut text = field_list(&[
        ("artifact", artifact.version.clone()),
        ("schema", artifact.schema.to_string()),
        ("sha256", artifact.sha256.clone()),
        ("recipe", artifact.recipe.clone()),
    ]);
    let results = artifact.results.lines().map(crate::console::printable);
    results.for_each(|line| text.push_str(&format!("\n{line}")));
    text.push('\n');
    CommandOutput {
        text,
        json: artifact_json(artifact),
        names: vec![artifact.version.clone()],
    }
}

fn artifact_json(artifact: &PolicyArtifact) -> Value {
    json!({
        "version": artifact.version,
        "schema": artifact.schema,
        "sha256": artifact.sha256,
        "recipe": artifact.recipe,
        "results": artifact.results,
    })
}

/// Explains the learned policy's decision for a job, with each feature's contribution.
pub fn explanation(printer: &OutputPrinter, explanation: &PolicyExplanation) -> CommandOutput {
    let decided_by = if explanation.counted {
        "learned policy"
    } else {
        "configured policy"
    };
    // The network scores sizes and GPU models, and some jobs have only one option.
    let score = match explanation.configuration.as_str() {
        "" => String::new(),
        configuration => format!(
            "{:+.3}: the utility of {configuration} is {:.2} times the `flow` baseline's estimate",
            explanation.score,
            explanation.score.exp()
        ),
    };
    let mut text = field_list(&[
        ("job", explanation.job.to_string()),
        ("decided", rfc3339(explanation.at_ms)),
        ("learned", explanation.learned.clone()),
        ("configured", explanation.configured.clone()),
        ("decided by", decided_by.to_owned()),
        ("artifact", explanation.artifact.clone()),
        ("score", score),
    ]);
    if !explanation.features.is_empty() {
        let headings = ["FEATURE", "VALUE", "CONTRIBUTION"];
        let row = |name: &str, value: String, contribution: f64| {
            vec![name.to_owned(), value, format!("{contribution:+.3}")]
        };
        let rows = explanation.features.iter();
        let rows = rows.map(|f| row(&f.name, format!("{:.3}", f.value), f.moved));
        // The base value is the score with every feature at its typical value. It makes the column sum to the score.
        let base_value =
            explanation.score - explanation.features.iter().map(|f| f.moved).sum::<f64>();
        let rows = rows.chain([row("(base value)", String::new(), base_value)]);
        text.push('\n');
        text.push_str(&printer.table(&headings, rows, &headings[1..]));
    }
    let features = explanation.features.iter();
    let features = features.map(|f| json!({ "name": f.name, "value": f.value, "moved": f.moved }));
    CommandOutput {
        text,
        json: json!({
            "job": explanation.job.to_string(),
            "decided": rfc3339(explanation.at_ms),
            "learned": explanation.learned,
            "configured": explanation.configured,
            "learned_counted": explanation.counted,
            "artifact": explanation.artifact,
            "configuration": explanation.configuration,
            "score": explanation.score,
            "features": features.collect::<Vec<_>>(),
        }),
        names: vec![explanation.job.to_string()],
    }
}
