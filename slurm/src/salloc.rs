//! `salloc`: holds an allocation for as long as a local command runs.

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;

use berth_client::follow::{OutputRanks, follow_to_end};
use berth_slurm::commands::{ALLOCATION_VARIABLES, SALLOC};
use berth_slurm::environment::{self, EnvMap};
use berth_slurm::options::SlurmOptions;
use berth_slurm::{job, values};
use berth_types::{AllocationKind, StepExit};
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};

use super::allocation::{self, SlurmAllocation};
use super::host::CommandHost;
use super::{SlurmResult, fail, parse_components};

pub(super) async fn run(host: &CommandHost, words: &[String]) -> SlurmResult {
    let (explicit, mut command) = parse_components(&SALLOC, words)?;
    let inherited = SALLOC.parse_env("SALLOC_", ALLOCATION_VARIABLES, &|name| host.env_var(name));
    let merged = explicit
        .iter()
        .map(|options| allocation::with_nodefile(inherited.clone().overridden_by(options)))
        .collect::<SlurmResult<Vec<_>>>()?;
    let options = merged
        .iter()
        .rev()
        .fold(SlurmOptions::default(), SlurmOptions::overridden_by);
    let name = [if options.has("no-shell") {
        "no-shell"
    } else {
        "interactive"
    }
    .to_owned()];
    host.log_options(&merged);
    let draft = job::build_draft(
        job::default_spec(),
        AllocationKind::Caller,
        &merged,
        &name,
        &host.caller_context()?,
    )?;
    let client = host.context.client()?;
    let submitted = allocation::submit(host, &client, draft, Vec::new()).await;
    let (id, caveats) = submitted.map_err(|error| {
        allocation::submission_error(error, "Job submit/allocate failed", &options)
    })?;
    host.warn(&caveats);
    let allocation = allocation::wait_for_grant(host, &client, id, &options).await?;
    let info = |text: String| _ = (!options.has("quiet")).then(|| host.info(&text));
    info(format!("Granted job allocation {id}"));
    for component in &allocation.components {
        info(format!("Nodes {} are ready for job", component.host_list()));
    }
    if options.has("no-shell") {
        return Ok(0);
    }
    if command.is_empty() {
        command.push(
            host.env_var("SHELL")
                .unwrap_or_else(|| "/bin/sh".to_owned()),
        );
    }
    let revoked = async {
        if follow_to_end(&client, id, None::<&mut Vec<u8>>, OutputRanks::First)
            .await
            .is_err()
        {
            std::future::pending::<()>().await;
        }
        host.info(&format!("Job allocation {id} has been revoked."));
    };
    let exit = run_in_allocation(host, &allocation, &options, &command, revoked).await;
    info(format!("Relinquishing job allocation {id}"));
    let recorded = *exit.as_ref().unwrap_or(&allocation::failure_exit());
    allocation.release(host, &client, recorded).await?;
    Ok(u8::try_from(exit?.shell_code()).unwrap_or(u8::MAX))
}

/// Runs the command with the job's variables.
async fn run_in_allocation(
    host: &CommandHost,
    allocation: &SlurmAllocation,
    options: &SlurmOptions,
    command: &[String],
    revoked: impl Future<Output = ()>,
) -> SlurmResult<StepExit> {
    let mut program = tokio::process::Command::new(&command[0]);
    let mut outer = host.env.clone();
    environment::remove_parent_job_variables(&mut outer);
    for name in host.env.keys().filter(|name| !outer.contains_key(*name)) {
        program.env_remove(name);
    }
    program
        .args(&command[1..])
        .envs(allocation.variables())
        .envs(environment::step_variables(options))
        .envs(path_override(host));
    program.current_dir(&allocation.job.spec.work_dir);
    // Keyboard signals are meant for the command, so `salloc` ignores them.
    let _quit = signal(SignalKind::quit())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut child = program.spawn().or_else(|error| {
        fail(format!(
            "Unable to exec command \"{}\": {error}",
            command[0]
        ))
    })?;
    let pid = child
        .id()
        .and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
    let send = |signal: Option<Signal>| {
        _ = pid
            .zip(signal)
            .map(|(pid, signal)| kill_process(pid, signal))
    };
    let kill_signal = options.get("kill-command").map(|name| {
        values::signal(name)
            .and_then(|number| Signal::from_named_raw(number.into()))
            .unwrap_or(Signal::TERM)
    });
    let mut revoked = std::pin::pin!(futures_util::FutureExt::fuse(revoked));
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            () = &mut revoked => send(kill_signal),
            _ = terminate.recv() => send(Some(Signal::TERM)),
            _ = hangup.recv() => send(Some(Signal::HUP)),
        }
    };
    let number = |value: Option<i32>| value.map_or(0, i32::unsigned_abs);
    Ok(StepExit {
        code: number(status.code()),
        signal: number(status.signal()),
        ..StepExit::default()
    })
}

/// Returns `PATH` with this command's directory first, so that Berth's job ids never reach a Slurm that is still
/// installed.
fn path_override(host: &CommandHost) -> EnvMap {
    let argv0 = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let bin_dir = argv0
        .parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .and_then(|dir| std::path::absolute(dir).ok());
    let path = bin_dir.map(|dir| {
        (
            "PATH".to_owned(),
            format!(
                "{}:{}",
                dir.display(),
                host.env_var("PATH").unwrap_or_default()
            ),
        )
    });
    path.into_iter().collect()
}
