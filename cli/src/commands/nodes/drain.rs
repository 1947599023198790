//! `berth drain`: with `--evict` it tells first whose work that throws away, and asks.

use std::collections::BTreeSet;
use std::io::{BufRead, IsTerminal, Write};

use berth_client::Client;
use berth_frontend::values::names_in;
use berth_types::{AttemptPhase, JobId, JobView, MILLI};

use super::node;
use crate::args::Drain;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::show::Screen;

const MINUTE_MS: f64 = 60_000.0;
const HOUR_MS: f64 = 3_600_000.0;

/// Takes nodes out of service. At a terminal it asks before jobs are moved; elsewhere it only tells, so that scripts go on.
pub(crate) async fn run(context: &Context, drain: &Drain) -> Outcome {
    let client = context.client()?;
    if drain.evict && context.screen.for_people() {
        let asks = !drain.yes && std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
        match moved(&client, &drain.nodes).await {
            Ok(jobs) if jobs.is_empty() => {}
            Ok(jobs) => {
                let mut err = std::io::stderr().lock();
                err.write_all(told(&context.screen, &jobs).as_bytes())?;
                if asks && !agreed(&mut err)? {
                    writeln!(err, "nothing was changed")?;
                    return Ok(1);
                }
            }
            Err(failure) if asks => return Err(failure),
            // The drain itself says what is wrong, if anything is.
            Err(_) => {}
        }
    }
    node::drain(context, &client, &drain.nodes, &drain.reason, drain.evict).await
}

/// Jobs with tasks on these nodes that have work to lose.
async fn moved(client: &Client, lists: &[String]) -> Result<Vec<JobView>, Failure> {
    let names: BTreeSet<String> = names_in(lists)?.into_iter().collect();
    let nodes = client.nodes().await?;
    let named = nodes.iter().filter(|node| names.contains(&node.spec.name));
    let ids: BTreeSet<JobId> = named.flat_map(|node| node.jobs.iter().copied()).collect();
    let mut jobs = Vec::new();
    for id in ids {
        let job = client.job(id).await?;
        if has_work(&job) {
            jobs.push(job);
        }
    }
    Ok(jobs)
}

/// True if a job's attempt is not being stopped already. It may be waiting for another node, which is lost.
fn has_work(job: &JobView) -> bool {
    let attempt = job.attempt.as_ref();
    attempt.is_some_and(|a| matches!(a.phase, AttemptPhase::Starting | AttemptPhase::Running))
}

fn agreed(err: &mut impl Write) -> Result<bool, Failure> {
    write!(err, "evict them? [y/N] ")?;
    err.flush()?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Whose work is at stake, and how much of it.
fn told(screen: &Screen, jobs: &[JobView]) -> String {
    let rows = jobs.iter().map(|job| {
        let at_stake = match job.at_stake_ms {
            Some(ms) => format!(
                "{:.1} min, {:.1} GPU-hours",
                ms as f64 / MINUTE_MS,
                gpu_hours(job)
            ),
            None => "unknown".to_owned(),
        };
        vec![
            job.id.to_string(),
            job.spec.name.clone(),
            job.spec.user.clone(),
            format!("{}", gpus(job)),
            at_stake,
            then(job),
        ]
    });
    let table = screen.table(
        &[
            "JOB",
            "NAME",
            "USER",
            "GPUS",
            "UNSAVED WORK",
            "WHAT HAPPENS",
        ],
        rows,
        &["JOB", "GPUS"],
    );
    let sum = |saves: bool| -> f64 {
        let those = jobs.iter().filter(|job| job.saves_first == saves);
        those.map(gpu_hours).fold(0.0, |sum, hours| sum + hours)
    };
    let (lost, at_risk) = (sum(false), sum(true));
    let many = match jobs.len() {
        1 => "1 job".to_owned(),
        n => format!("{n} jobs"),
    };
    let mut text = format!(
        "{many} will be evicted, to restart once there is room elsewhere\n{table}lost work: {lost:.1} GPU-hours"
    );
    let unknown = jobs.iter().filter(|job| job.at_stake_ms.is_none()).count();
    if unknown > 0 {
        text.push_str(&format!(
            ", plus an unknown amount for {unknown} of the jobs"
        ));
    }
    if jobs.iter().any(|job| job.saves_first) {
        text.push_str(&format!(
            ", and up to {at_risk:.1} more if no checkpoint is saved in time"
        ));
    }
    text + "\n"
}

fn then(job: &JobView) -> String {
    let from = match job.checkpoints.first() {
        Some(checkpoint) => format!("resumes from step {}", checkpoint.step),
        None => "starts from the beginning".to_owned(),
    };
    match job.saves_first {
        true => format!("is asked to checkpoint first; otherwise {from}"),
        false => from,
    }
}

fn gpus(job: &JobView) -> f64 {
    let held = job.attempt.as_ref().map_or(0, |a| a.held_milligpu());
    held as f64 / f64::from(MILLI)
}

fn gpu_hours(job: &JobView) -> f64 {
    job.at_stake_ms.unwrap_or(0) as f64 / HOUR_MS * gpus(job)
}

#[cfg(test)]
mod tests {
    use berth_types::{AttemptEnd, JobState};

    use super::*;
    use crate::show::{Format, tests::running};

    #[test]
    fn a_job_that_waits_for_another_node_has_work_to_lose() {
        let mut job = JobView {
            state: JobState::Fencing,
            ..running(7)
        };
        assert!(has_work(&job));
        let attempt = job.attempt.as_mut().expect("it runs");
        attempt.phase = AttemptPhase::Stopping(AttemptEnd::Cancelled);
        assert!(!has_work(&job));
    }

    #[test]
    fn it_tells_whose_work_is_thrown_away() {
        let lost = JobView {
            at_stake_ms: Some(7_200_000),
            checkpoints: Vec::new(),
            ..running(7)
        };
        let saves = JobView {
            at_stake_ms: Some(60_000),
            saves_first: true,
            ..running(8)
        };
        let told = told(&Screen::new(Format::Table, true), &[lost, saves]);
        let expected = "\
2 jobs will be evicted, to restart once there is room elsewhere
JOB  NAME    USER  GPUS  UNSAVED WORK              WHAT HAPPENS
  7  digits  ada    1.5  120.0 min, 3.0 GPU-hours  starts from the beginning
  8  digits  ada    1.5  1.0 min, 0.0 GPU-hours    is asked to checkpoint first; otherwise resumes from step 100
lost work: 3.0 GPU-hours, and up to 0.0 more if no checkpoint is saved in time
";
        assert_eq!(told, expected);
    }
}
