//! `scontrol listpids` and `pidinfo`: the processes of jobs on this machine, as far as the caller may read their variables.

use berth_slurm::environment::Env;
use berth_slurm::values::Named;
use berth_slurm::{Refusal, error_messages};
use berth_types::JobId;
use berth_types::slurm_job::SCRIPT_STEP;

use crate::host::Host;
use crate::{Done, print, refuse};

/// The job of a process, and its variables.
fn inspect(pid: u32) -> Option<(JobId, Env)> {
    let bytes = std::fs::read(format!("/proc/{pid}/environ")).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let pairs = text.split('\0').filter_map(|pair| pair.split_once('='));
    let env = Env::from_iter(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())));
    // Hooks have a job's id, too.
    env.get("BERTH_TASK_DIR")?;
    Some((JobId(env.get("BERTH_JOB_ID")?.parse().ok()?), env))
}

/// `words` are `[JOB[.STEP] [NODE]]`.
pub(super) fn list(words: &[String]) -> Done {
    let id = words.first().filter(|id| *id != "*");
    let named = id
        .map(|id| {
            Named::of(id.trim_end_matches(".*"))
                .ok_or_else(|| Refusal::new(error_messages::UNKNOWN))
        })
        .transpose()?;
    let line = |pid: u32| {
        let (job, env) = inspect(pid)?;
        let step = env.get("SLURM_STEP_ID").map_or("batch", String::as_str);
        let is_meant = |named: &Named| {
            named.job == job
                && named
                    .step
                    .is_none_or(|number| number == step.parse().unwrap_or(SCRIPT_STEP))
        };
        let is_here = words
            .get(1)
            .is_none_or(|node| env.get("BERTH_NODE_NAME") == Some(node));
        let is_task = env.get("SLURM_TASK_PID") == Some(&pid.to_string());
        let [local, rank] = ["SLURM_LOCALID", "SLURM_PROCID"].map(|name| {
            env.get(name)
                .filter(|_| is_task)
                .map_or("-", String::as_str)
        });
        (is_here && named.as_ref().is_none_or(is_meant))
            .then(|| format!("{pid:<8} {:<8} {step:<8} {local:<7} {rank}\n", job.0))
    };
    let pids = std::fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    match (String::from_iter(pids.filter_map(line)).as_str(), id) {
        ("", Some(id)) => {
            Err(Refusal::bare(format!("StepId={id} does not exist on this node.")).into())
        }
        ("", None) => Err(Refusal::bare("No job steps exist on this node.").into()),
        (lines, _) => print(&format!(
            "PID      JOBID    STEPID   LOCALID GLOBALID\n{lines}"
        ))
        .map(|()| 0),
    }
}

pub(super) async fn job_of(host: &Host, words: &[String]) -> Done {
    let Some((id, _)) = words.first().and_then(|pid| inspect(pid.parse().ok()?)) else {
        return refuse("name a process of one of your jobs on this node");
    };
    let job = host.client_in(id)?.job(id).await?;
    let limit_ms = job.spec.time_limit_ms;
    let Some(attempt) = job.attempt.filter(|_| limit_ms > 0) else {
        return print(&format!("Slurm JobId={id} has no end time\n")).map(|()| 0);
    };
    let (site, end_ms) = (
        host.site(&Default::default(), &[]),
        attempt.started_ms.saturating_add(limit_ms),
    );
    let left_s = end_ms.saturating_sub(site.now_ms) / 1_000;
    print(&format!(
        "Slurm JobId={id} ends at {}\nJob remaining time is {left_s} seconds\n",
        site.time(end_ms)
    ))
    .map(|()| 0)
}
