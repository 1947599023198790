//! The operator's submit hook: a program that gets each job as JSON, and accepts, amends or refuses it.
//!
//! `docs/operate/submit-hook.md` has the protocol.

mod verdict;

use std::sync::Arc;
use std::time::Duration;

use berth_host::subprocess::{StdoutMode, Subprocess, SubprocessError};
use berth_types::{ApiError, ErrorKind, GroupSpec, JobId, JobSpec, WorkflowSpec};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::config::SubmitHookConfig;
pub(crate) use verdict::HookVerdict;

/// Bounds on the number of hooks that run at once, which is otherwise two per core.
const MIN_PERMITS: usize = 4;
const MAX_PERMITS: usize = 16;
/// Short, because the wait and the hook's run must together end before the client times out. Otherwise every hook in a
/// burst would be started only to be killed.
const MAX_PERMIT_WAIT: Duration = Duration::from_millis(500);
const MAX_OUTPUT_BYTES: usize = 64 << 10;
/// Errors travel in headers, twice and escaped, and clients limit headers to 8 KiB.
const MAX_MESSAGE_BYTES: usize = 1_000;

pub(crate) struct SubmitHookRunner {
    settings: SubmitHookConfig,
    permits: Semaphore,
}

impl SubmitHookRunner {
    pub(crate) fn new(settings: SubmitHookConfig) -> Arc<Self> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let permits = Semaphore::new((2 * cores).clamp(MIN_PERMITS, MAX_PERMITS));
        Arc::new(Self { settings, permits })
    }

    async fn acquire_permit(&self) -> Result<SemaphorePermit<'_>, ApiError> {
        if let Ok(Ok(permit)) = timeout(MAX_PERMIT_WAIT, self.permits.acquire()).await {
            return Ok(permit);
        }
        let message = "too many jobs are waiting for the submit hook";
        let error = ApiError::new(ErrorKind::Unavailable, "HOOK_BUSY", message, "try again");
        Err(error)
    }

    /// Amends a new job, or refuses it.
    pub(crate) async fn on_submit(
        &self,
        spec: &mut JobSpec,
        is_admin: bool,
    ) -> Result<(), ApiError> {
        let _permit = self.acquire_permit().await?;
        self.amend(spec, is_admin).await
    }

    /// Runs the hook for one job, and applies its verdict. The caller must hold a permit.
    async fn amend(&self, spec: &mut JobSpec, is_admin: bool) -> Result<(), ApiError> {
        // The leader ignores this field if a caller sets it, so the hook must not see it either.
        spec.requested = None;
        let input = json!({ "action": "submit", "user": spec.user, "admin": is_admin, "job": redacted_json(spec) });
        self.run(&input).await?.apply(spec);
        Ok(())
    }

    /// Amends each job of a workflow, or refuses all.
    pub(crate) async fn on_submit_workflow(
        &self,
        workflow: &mut WorkflowSpec,
        is_admin: bool,
    ) -> Result<(), ApiError> {
        let count = workflow.jobs.len();
        let mut permits = vec![self.acquire_permit().await?];
        // To run hooks in parallel, also take up to half of the free permits.
        let extra = (self.permits.available_permits() / 2).min(count.saturating_sub(1));
        permits.extend((0..extra).filter_map(|_| self.permits.try_acquire().ok()));

        let jobs = stream::iter(workflow.jobs.clone()).map(|mut job| async move {
            let mut outcome = self.amend(Arc::make_mut(&mut job.spec), is_admin).await;
            if count > 1
                && let Err(error) = &mut outcome
            {
                error.message = format!("jobs.{}: {}", job.key, error.message);
            }
            outcome.map(|()| job)
        });
        let limit = SubmitHookConfig::MAX_TIMEOUT;
        let amended = timeout(limit, jobs.buffered(permits.len()).try_collect()).await;
        workflow.jobs = amended.map_err(|_| {
            let reason =
                format!("it took longer than {limit:?} for the {count} jobs of this workflow");
            failed(&reason, &[])
        })??;
        Ok(())
    }

    /// Runs the hook for a change requested by the job's owner.
    pub(crate) async fn on_update(
        &self,
        id: JobId,
        before: &JobSpec,
        after: &JobSpec,
    ) -> Result<HookVerdict, ApiError> {
        let input = json!({
            "action": "update",
            "user": after.user,
            "admin": false,
            "id": id.to_string(),
            "job": redacted_json(after),
            "previous": redacted_json(before),
        });
        let _permit = self.acquire_permit().await?;
        self.run(&input).await
    }

    async fn run(&self, input: &Value) -> Result<HookVerdict, ApiError> {
        let limit = self.settings.timeout;
        let program = &self.settings.command;
        let input = format!("{input}\n");
        let subprocess = Subprocess {
            timeout: limit,
            input: input.as_bytes(),
            stdout: StdoutMode::AtMost(MAX_OUTPUT_BYTES),
            kill_group: true,
        };
        let finished = subprocess.run(Command::new(program)).await;
        let verdict = match finished.status {
            Ok(status) if status.success() => HookVerdict::parse(&finished.stdout),
            Ok(status) => Err(format!("it ended with {status}")),
            Err(SubprocessError::Io(error)) => Err(format!("{program} cannot be started: {error}")),
            Err(SubprocessError::TimedOut) => Err(format!("it took longer than {limit:?}")),
            Err(SubprocessError::TooMuchOutput) => {
                Err(format!("it printed more than {MAX_OUTPUT_BYTES} bytes"))
            }
        };
        let verdict = verdict.map_err(|reason| failed(&reason, &finished.stderr))?;
        match &verdict.refuse {
            Some(reason) => Err(refused(reason)),
            None => Ok(verdict),
        }
    }
}

fn hook_error(reason: &str, mut message: String, hint: &str) -> ApiError {
    berth_types::host::truncate_utf8(&mut message, MAX_MESSAGE_BYTES);
    ApiError::new(ErrorKind::FailedPrecondition, reason, message, hint)
}

fn refused(reason: &str) -> ApiError {
    let hint = "this is a rule of your site: change the request, or ask an admin";
    let message = format!("refused by the submit hook: {}", reason.trim());
    hook_error("HOOK_REFUSES", message, hint)
}

/// The hook's standard error may contain the operator's secrets, so it is logged but not returned to the user.
fn failed(reason: &str, stderr: &[u8]) -> ApiError {
    tracing::warn!(why = reason, stderr = ?String::from_utf8_lossy(stderr), "the submit hook failed");
    let hint = "try again; an admin finds the hook's error output in the master's log";
    let message = format!("the submit hook failed: {reason}");
    hook_error("HOOK_FAILED", message, hint)
}

/// Returns the spec as JSON, without the parts that may hold secrets.
fn redacted_json(spec: &JobSpec) -> Value {
    let redact = |part: &mut Value| {
        if let Some(variables) = part["env"].as_object_mut() {
            for value in variables.values_mut() {
                *value = Value::Null;
            }
        }
        if let Some(launcher) = part["launcher"].as_object_mut() {
            launcher.retain(|key, _| key == "name");
        }
    };
    let mut job = berth_job::json::spec_value(spec);
    redact(&mut job);
    for group in job["groups"].as_array_mut().into_iter().flatten() {
        let role = &mut group["role"];
        if role.is_object() {
            redact(role);
        }
    }
    if let Some(batch) = job["batch"].as_object_mut() {
        batch.remove("submit_line");
    }
    // Hooks can rely on these two keys being present.
    job["booking"] = json!(spec.accounting.clone().unwrap_or_default());
    job["gpus"] = spec.groups.iter().map(max_gpus).sum::<f64>().into();
    job
}

/// The GPUs that a group requests at its largest size. A Slurm job has only a layout of nodes and tasks, which the
/// leader turns into workers later.
fn max_gpus(group: &GroupSpec) -> f64 {
    let Some(layout) = &group.layout else {
        return f64::from(group.max_workers) * f64::from(group.resources.milligpu) / 1000.0;
    };
    let (min_nodes, max_nodes) = layout.node_counts().into_inner();
    // More nodes mean more GPUs only if GPUs are requested per node. An open node count (0) is taken at its minimum.
    let grows_with_nodes = layout.nodes > 0 && (layout.gpus_per_node > 0 || layout.is_per_node());
    let nodes = if grows_with_nodes {
        max_nodes
    } else {
        min_nodes
    };
    f64::from(nodes) * f64::from(layout.node_share(nodes).gpus)
}
