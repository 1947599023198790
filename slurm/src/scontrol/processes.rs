//! `scontrol listpids` and `pidinfo`: the processes of jobs on this machine, as far as the caller may read their variables.

use berth_slurm::environment::EnvMap;
use berth_slurm::values::SlurmJobRef;
use berth_slurm::{SlurmError, error_messages};
use berth_types::JobId;
use berth_types::slurm_job::SCRIPT_STEP;

use crate::host::CommandHost;
use crate::{SlurmResult, fail, print};

/// Returns the job and the environment of a process, if it belongs to a task.
fn inspect(pid: u32) -> Option<(JobId, EnvMap)> {
    let bytes = std::fs::read(format!("/proc/{pid}/environ")).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let pairs = text.split('\0').filter_map(|pair| pair.split_once('='));
    let env = EnvMap::from_iter(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())));
    // Hooks also have a job id, but no task directory.
    env.get("BERTH_TASK_DIR")?;
    Some((JobId(env.get("BERTH_JOB_ID")?.parse().ok()?), env))
}

/// Runs `scontrol listpids [JOB[.STEP] [NODE]]`.
pub(super) fn list_pids(words: &[String]) -> SlurmResult {
    let id = words.first().filter(|id| *id != "*");
    let target = id
        .map(|id| {
            SlurmJobRef::parse(id.trim_end_matches(".*"))
                .ok_or_else(|| SlurmError::new(error_messages::UNKNOWN_JOB))
        })
        .transpose()?;
    let line = |pid: u32| {
        let (job, env) = inspect(pid)?;
        let step = env.get("SLURM_STEP_ID").map_or("batch", String::as_str);
        let is_selected = |target: &SlurmJobRef| {
            target.job == job
                && target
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
        (is_here && target.as_ref().is_none_or(is_selected))
            .then(|| format!("{pid:<8} {:<8} {step:<8} {local:<7} {rank}\n", job.0))
    };
    let pids = std::fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    match (String::from_iter(pids.filter_map(line)).as_str(), id) {
        ("", Some(id)) => {
            Err(SlurmError::bare(format!("StepId={id} does not exist on this node.")).into())
        }
        ("", None) => Err(SlurmError::bare("No job steps exist on this node.").into()),
        (lines, _) => print(&format!(
            "PID      JOBID    STEPID   LOCALID GLOBALID\n{lines}"
        ))
        .map(|()| 0),
    }
}

pub(super) async fn pid_info(host: &CommandHost, words: &[String]) -> SlurmResult {
    let Some((id, _)) = words.first().and_then(|pid| inspect(pid.parse().ok()?)) else {
        return fail("name a process of one of your jobs on this node");
    };
    let job = host.client_for_job(id)?.job(id).await?;
    let limit_ms = job.spec.time_limit_ms;
    let Some(attempt) = job.attempt.filter(|_| limit_ms > 0) else {
        return print(&format!("Slurm JobId={id} has no end time\n")).map(|()| 0);
    };
    let display = host.display_context(&Default::default(), &[]);
    let end_ms = attempt.started_ms.saturating_add(limit_ms);
    let remaining_s = end_ms.saturating_sub(display.now_ms) / 1_000;
    print(&format!(
        "Slurm JobId={id} ends at {}\nJob remaining time is {remaining_s} seconds\n",
        display.format_time(end_ms)
    ))
    .map(|()| 0)
}
