//! The operator's submit hook: a program that gets each job as JSON, and accepts, amends or refuses it.
//!
//! `docs/operate/submit-hook.md` has the protocol.

mod verdict;

use std::sync::Arc;
use std::time::Duration;

use berth_host::subprocess::{RunError, Stdout, Subprocess};
use berth_types::{ApiError, ErrorKind, JobId, JobSpec, Workflow};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::config::SubmitHook;
pub(crate) use verdict::Verdict;

/// This wait and a run must end before the client hangs up. Otherwise a burst would only start and kill hooks.
const MAX_WAIT: Duration = Duration::from_millis(500);
const MAX_OUTPUT_BYTES: usize = 64 << 10;
/// An error travels in headers, twice and escaped, and clients take 8 KiB of those.
const MAX_MESSAGE_BYTES: usize = 1_000;

pub(crate) struct Hook {
    settings: SubmitHook,
    running: Semaphore,
}

impl Hook {
    pub(crate) fn new(settings: SubmitHook) -> Arc<Self> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let running = Semaphore::new((2 * cores).clamp(4, 16));
        Arc::new(Self { settings, running })
    }

    async fn slot(&self) -> Result<SemaphorePermit<'_>, ApiError> {
        let slot = timeout(MAX_WAIT, self.running.acquire()).await;
        slot.ok().and_then(Result::ok).ok_or_else(|| {
            let what = "too many jobs are waiting for the submit hook";
            ApiError::new(ErrorKind::Unavailable, "HOOK_BUSY", what, "try again")
        })
    }

    /// Amends a new job, or refuses it.
    pub(crate) async fn submit(&self, spec: &mut JobSpec, is_admin: bool) -> Result<(), ApiError> {
        let _slot = self.slot().await?;
        self.amend(spec, is_admin).await
    }

    async fn amend(&self, spec: &mut JobSpec, is_admin: bool) -> Result<(), ApiError> {
        // The leader ignores what a caller sends here.
        spec.requested = None;
        let input =
            json!({ "action": "submit", "user": spec.user, "admin": is_admin, "job": view(spec) });
        self.ask(&input).await?.apply(spec);
        Ok(())
    }

    /// Amends each job of a workflow, or refuses all.
    pub(crate) async fn submit_all(
        &self,
        workflow: &mut Workflow,
        is_admin: bool,
    ) -> Result<(), ApiError> {
        let count = workflow.jobs.len();
        let mut slots = vec![self.slot().await?];
        let more = (self.running.available_permits() / 2).min(count.saturating_sub(1));
        slots.extend((0..more).flat_map(|_| self.running.try_acquire()));
        let jobs = stream::iter(workflow.jobs.clone()).map(|mut job| async move {
            let mut outcome = self.amend(Arc::make_mut(&mut job.spec), is_admin).await;
            if let (Err(error), 2..) = (&mut outcome, count) {
                error.message = format!("jobs.{}: {}", job.key, error.message);
            }
            outcome.map(|()| job)
        });
        let limit = SubmitHook::MAX_TIMEOUT;
        let all = timeout(limit, jobs.buffered(slots.len()).try_collect()).await;
        workflow.jobs = all.map_err(|_| {
            failed(
                &format!("it took longer than {limit:?} for the {count} jobs of this workflow"),
                &[],
            )
        })??;
        Ok(())
    }

    /// Asks about a change by the job's owner.
    pub(crate) async fn update(
        &self,
        id: JobId,
        before: &JobSpec,
        after: &JobSpec,
    ) -> Result<Verdict, ApiError> {
        let input = json!({
            "action": "update",
            "user": after.user,
            "admin": false,
            "id": id.to_string(),
            "job": view(after),
            "previous": view(before),
        });
        let _slot = self.slot().await?;
        self.ask(&input).await
    }

    async fn ask(&self, input: &Value) -> Result<Verdict, ApiError> {
        let limit = self.settings.timeout;
        let (program, input) = (&self.settings.command, format!("{input}\n"));
        let subprocess = Subprocess {
            timeout: limit,
            input: input.as_bytes(),
            stdout: Stdout::AtMost(MAX_OUTPUT_BYTES),
            kill_group: true,
        };
        let finished = subprocess.run(Command::new(program)).await;
        let verdict = match finished.status {
            Ok(status) if status.success() => Verdict::parse(&finished.stdout),
            Ok(status) => Err(format!("it ended with {status}")),
            Err(RunError::Io(error)) => Err(format!("{program} cannot be started: {error}")),
            Err(RunError::TimedOut) => Err(format!("it took longer than {limit:?}")),
            Err(RunError::TooMuchOutput) => {
                Err(format!("it printed more than {MAX_OUTPUT_BYTES} bytes"))
            }
        };
        let verdict = verdict.map_err(|why| failed(&why, &finished.stderr))?;
        match &verdict.refuse {
            Some(why) => Err(refused(why)),
            None => Ok(verdict),
        }
    }
}

fn error(reason: &str, mut message: String, hint: &str) -> ApiError {
    berth_types::host::shorten(&mut message, MAX_MESSAGE_BYTES);
    ApiError::new(ErrorKind::FailedPrecondition, reason, message, hint)
}

fn refused(why: &str) -> ApiError {
    let hint = "this is a rule of your site: change the request, or ask an admin";
    error(
        "HOOK_REFUSES",
        format!("refused by the submit hook: {}", why.trim()),
        hint,
    )
}

/// The program's standard error may have the operator's secrets, so only the log gets it.
fn failed(why: &str, errors: &[u8]) -> ApiError {
    tracing::warn!(why, stderr = ?String::from_utf8_lossy(errors), "the submit hook failed");
    let hint = "try again; an admin finds the hook's error output in the master's log";
    error(
        "HOOK_FAILED",
        format!("the submit hook failed: {why}"),
        hint,
    )
}

/// The JSON view, without the parts that may hold secrets.
fn view(spec: &JobSpec) -> Value {
    let redact = |part: &mut Value| {
        let variables = part["env"].as_object_mut().into_iter().flatten();
        variables.for_each(|(_, value)| *value = Value::Null);
        if let Some(launcher) = part["launcher"].as_object_mut() {
            launcher.retain(|key, _| key == "name");
        }
    };
    let mut job = berth_job::json::spec_value(spec);
    redact(&mut job);
    let groups = job["groups"].as_array_mut().into_iter().flatten();
    groups
        .map(|group| &mut group["role"])
        .filter(|role| role.is_object())
        .for_each(redact);
    if let Some(batch) = job["batch"].as_object_mut() {
        batch.remove("submit_line");
    }
    job["booking"] = json!(spec.booking.clone().unwrap_or_default());
    job["gpus"] = spec.groups.iter().map(most_gpus).sum::<f64>().into();
    job
}

/// The GPUs that a group asks for, at the top of its range. The leader has yet to turn a layout into workers.
fn most_gpus(group: &berth_types::GroupSpec) -> f64 {
    let Some(layout) = &group.layout else {
        return f64::from(group.max_workers) * f64::from(group.resources.milligpu) / 1000.0;
    };
    let (fewest, most) = layout.node_counts().into_inner();
    let grows = layout.nodes > 0 && (layout.gpus_per_node > 0 || layout.is_per_node());
    let nodes = if grows { most } else { fewest };
    f64::from(nodes) * f64::from(layout.share(nodes).gpus)
}
