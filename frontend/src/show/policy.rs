//! The learned policy: its mode, its artifacts, and what it makes of a job.

use berth_types::units::counted;
use berth_types::{
    PlacementReport, PolicyArtifact, PolicyExplanation, PolicyMode, PolicyStage, PolicyTally,
    PolicyView, WeekReplay,
};
use serde_json::{Value, json};

use super::printer::{Screen, View, facts};
use super::time::rfc3339;

/// Digits of a hash that people compare.
const SHORT_HASH: usize = 12;
/// Days of prediction errors in the table. The JSON has all.
const SHOWN_DAYS: usize = 7;

/// Which policy decides, and what came of the learned one.
pub fn rollout(screen: &Screen, p: &PolicyView) -> View {
    let tally = &p.tally;
    let mut text = facts(&[
        ("policy", p.configured.clone()),
        ("learned", p.stage.mode.to_string()),
        ("artifact", p.stage.artifact.clone()),
        ("since", changed(p)),
        (
            "before",
            p.before.as_ref().map(stage_words).unwrap_or_default(),
        ),
        (
            "candidate",
            p.trial
                .as_ref()
                .map(|t| {
                    format!(
                        "{}, {} since {}",
                        t.stage.artifact,
                        t.stage.mode,
                        rfc3339(t.since_ms)
                    )
                })
                .unwrap_or_default(),
        ),
        ("state", learned_state(p)),
    ]);
    text.push_str(&tally_text(screen, p));
    text.push_str(&placement_text(screen, &p.placement));
    text.push_str(&replay_text(screen, p.replay));
    View {
        text,
        value: json!({
            "policy": p.configured,
            "mode": p.stage.mode.name(),
            "canary": canary(&p.stage.mode),
            "artifact": p.stage.artifact,
            "since": (p.since_ms > 0).then(|| rfc3339(p.since_ms)),
            "user": p.user,
            "reason": p.reason,
            "before": p.before.as_ref().map(|before| json!({
                "mode": before.mode.name(),
                "canary": canary(&before.mode),
                "artifact": before.artifact,
            })),
            "candidate": p.trial.as_ref().map(|trial| json!({
                "mode": trial.stage.mode.name(),
                "artifact": trial.stage.artifact,
                "since": rfc3339(trial.since_ms),
            })),
            "notes": p.learned,
            "decisions": tally.decisions,
            "fallbacks": tally.fallbacks,
            "jobs": tally.jobs,
            "differing": tally.differing,
            "regret": tally.regret,
            "speeds": p.placement.speeds,
            "degraded": p.placement.degraded,
            "runtime_errors": runtime_errors(&p.placement),
            "replay": p.replay.map(replay_json),
        }),
        names: vec![p.stage.mode.name().to_owned()],
    }
}

fn learned_state(p: &PolicyView) -> String {
    let subjects = p.learned.iter().map(|(subject, count)| {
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

/// The last week beside its simulations.
fn replay_text(screen: &Screen, replay: Option<WeekReplay>) -> String {
    let Some(replay) = replay else {
        return "\n`berth policy train` compares the last week with a simulation under fifo\n"
            .to_owned();
    };
    let source = format!(
        "{} up to {}",
        counted(replay.jobs, "job"),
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
    let rows = rows.map(|(what, ms, note)| {
        vec![
            what.to_owned(),
            format!("{:.1} s", ms as f64 / 1000.0),
            note,
        ]
    });
    let headings = ["LAST WEEK", "MEAN COMPLETION TIME", "NOTE"];
    format!(
        "\n{}",
        screen.table(&headings, rows.into_iter(), &headings[1..2])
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

/// What has been measured for placement, as up to three tables.
fn placement_text(screen: &Screen, report: &PlacementReport) -> String {
    let mut text = String::new();
    let mut table = |headings: &[&str], rows: Vec<Vec<String>>, numbers: &[&str]| {
        if !rows.is_empty() {
            text.push('\n');
            text.push_str(&screen.table(headings, rows, numbers));
        }
    };
    let speeds = report.speeds.iter().map(|row| {
        let source = match row.runs {
            0 => "estimate".to_owned(),
            runs => counted(runs, "run"),
        };
        let (speed, error) = (
            format!("{:.2}", row.speed),
            format!("±{:.0}%", 100.0 * row.log_sd),
        );
        vec![
            row.family.clone(),
            row.gpu_model.clone(),
            speed,
            error,
            source,
        ]
    });
    table(
        &["FAMILY", "GPU MODEL", "SPEED", "ERROR", "SOURCE"],
        speeds.collect(),
        &["SPEED", "ERROR"],
    );
    let degraded = report.degraded.iter().map(|row| {
        let gpu = row
            .gpu
            .map_or_else(|| "all".to_owned(), |gpu| gpu.to_string());
        let (speed, faults) = (
            format!("{:.2}", row.speed),
            format!("{:.2}", row.faults_per_month),
        );
        vec![row.node.clone(), gpu, speed, faults, row.evidence.clone()]
    });
    table(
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
    table(
        &["DAY", "JOBS", "RUNTIME PREDICTION ERROR"],
        days.collect(),
        &["JOBS"],
    );
    text
}

/// When the rollout was changed last, by whom and why; empty if it never was.
fn changed(p: &PolicyView) -> String {
    let by = [&*p.user, &*p.reason];
    let by: Vec<&str> = by.into_iter().filter(|s| !s.is_empty()).collect();
    match (p.since_ms, by.is_empty()) {
        (0, _) => String::new(),
        (since_ms, true) => rfc3339(since_ms),
        (since_ms, false) => format!("{} ({})", rfc3339(since_ms), by.join(": ")),
    }
}

/// What came of the learned policy's decisions.
fn tally_text(screen: &Screen, p: &PolicyView) -> String {
    let PolicyTally {
        decisions,
        fallbacks,
        jobs,
        differing,
        regret,
    } = &p.tally;
    if *decisions == 0 {
        return String::new();
    }
    let fallen: u64 = fallbacks.values().sum();
    let mut text = facts(&[
        (
            "decisions",
            format!("{decisions} since the last change, {fallen} fell back"),
        ),
        (
            "jobs",
            format!(
                "{jobs} to start, stop or change, {differing} of them decided differently by the baseline"
            ),
        ),
        ("regret", format!("{:.1}% of total utility", regret * 100.0)),
    ]);
    if fallen > 0 {
        let rows = fallbacks.iter();
        let rows = rows.map(|(reason, count)| vec![reason.clone(), count.to_string()]);
        text.push('\n');
        text.push_str(&screen.table(&["FALLBACK REASON", "DECISIONS"], rows, &["DECISIONS"]));
    }
    text
}

/// A rollout stage in words.
pub fn stage_words(stage: &PolicyStage) -> String {
    format!("{} with artifact {}", stage.mode, stage.artifact)
}

fn canary(mode: &PolicyMode) -> Value {
    use berth_types::Canary;
    match mode {
        PolicyMode::Canary(Canary::Queue(queue)) => json!({ "queue": queue }),
        PolicyMode::Canary(Canary::Percent(percent)) => json!({ "percent": percent }),
        _ => Value::Null,
    }
}

/// All artifacts.
pub fn artifacts(screen: &Screen, p: &PolicyView) -> View {
    let headings = ["ARTIFACT", "SCHEMA", "SHA256", "ACTIVE", "RESULTS"];
    let decides = |a: &PolicyArtifact| a.version == p.stage.artifact;
    let rows = p.artifacts.iter().map(|a| {
        vec![
            a.version.clone(),
            a.schema.to_string(),
            a.sha256.chars().take(SHORT_HASH).collect(),
            if decides(a) { "yes" } else { "" }.to_owned(),
            a.results.lines().next().unwrap_or_default().to_owned(),
        ]
    });
    let value = |a: &PolicyArtifact| {
        let mut value = card(a);
        value["decides"] = decides(a).into();
        value
    };
    View {
        text: screen.table(&headings, rows, &["SCHEMA"]),
        value: json!({ "artifacts": p.artifacts.iter().map(value).collect::<Vec<_>>() }),
        names: p.artifacts.iter().map(|a| a.version.clone()).collect(),
    }
}

/// One artifact, with its whole card.
pub fn artifact(a: &PolicyArtifact) -> View {
    let mut text = facts(&[
        ("artifact", a.version.clone()),
        ("schema", a.schema.to_string()),
        ("sha256", a.sha256.clone()),
        ("recipe", a.recipe.clone()),
    ]);
    let results = a.results.lines().map(crate::console::printable);
    results.for_each(|line| text.push_str(&format!("\n{line}")));
    text.push('\n');
    View {
        text,
        value: card(a),
        names: vec![a.version.clone()],
    }
}

fn card(a: &PolicyArtifact) -> Value {
    json!({
        "version": a.version,
        "schema": a.schema,
        "sha256": a.sha256,
        "recipe": a.recipe,
        "results": a.results,
    })
}

/// Why the learned policy wants what it wants for a job.
pub fn explanation(screen: &Screen, e: &PolicyExplanation) -> View {
    let counted = match e.counted {
        true => "learned policy",
        false => "configured policy",
    };
    // The network scores sizes and GPU models, and some jobs have no choice of them.
    let score = match e.configuration.as_str() {
        "" => String::new(),
        own => format!(
            "{:+.3}: the utility of {own} is {:.2} times the `flow` baseline's estimate",
            e.score,
            e.score.exp()
        ),
    };
    let mut text = facts(&[
        ("job", e.job.to_string()),
        ("decided", rfc3339(e.at_ms)),
        ("learned", e.learned.clone()),
        ("configured", e.configured.clone()),
        ("decided by", counted.to_owned()),
        ("artifact", e.artifact.clone()),
        ("score", score),
    ]);
    if !e.features.is_empty() {
        let headings = ["FEATURE", "VALUE", "CONTRIBUTION"];
        let row = |name: &str, value: String, moved: f64| {
            vec![name.to_owned(), value, format!("{moved:+.3}")]
        };
        let rows = e.features.iter();
        let rows = rows.map(|f| row(&f.name, format!("{:.3}", f.value), f.moved));
        // What all features add where each is as usual: then the column adds up to the score.
        let usual = e.score - e.features.iter().map(|f| f.moved).sum::<f64>();
        let rows = rows.chain([row("(base value)", String::new(), usual)]);
        text.push('\n');
        text.push_str(&screen.table(&headings, rows, &headings[1..]));
    }
    let features = e.features.iter();
    let features = features.map(|f| json!({ "name": f.name, "value": f.value, "moved": f.moved }));
    View {
        text,
        value: json!({
            "job": e.job.to_string(),
            "decided": rfc3339(e.at_ms),
            "learned": e.learned,
            "configured": e.configured,
            "learned_counted": e.counted,
            "artifact": e.artifact,
            "configuration": e.configuration,
            "score": e.score,
            "features": features.collect::<Vec<_>>(),
        }),
        names: vec![e.job.to_string()],
    }
}
