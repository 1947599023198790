//! `salloc`: nodes for as long as a command here runs.

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;

use berth_client::follow::{Whose, to_the_end};
use berth_slurm::commands::{ASKING_VARIABLES, SALLOC};
use berth_slurm::environment::{self, Env};
use berth_slurm::options::Options;
use berth_slurm::{job, values};
use berth_types::{HeldFor, StepExit};
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};

use super::allocation::{self, Allocation};
use super::host::Host;
use super::{Done, components, refuse};

pub(super) async fn run(host: &Host, words: &[String]) -> Done {
    let (said, mut command) = components(&SALLOC, words)?;
    let inherited = SALLOC.of_variables("SALLOC_", ASKING_VARIABLES, &|name| host.variable(name));
    let all = said
        .iter()
        .map(|own| allocation::with_nodefile(inherited.clone().then(own)))
        .collect::<Done<Vec<_>>>()?;
    let options = all.iter().rev().fold(Options::default(), Options::then);
    let name = [if options.has("no-shell") {
        "no-shell"
    } else {
        "interactive"
    }
    .to_owned()];
    host.tell_options(&all);
    let asked = job::ask(job::usual(), HeldFor::Caller, &all, &name, &host.caller()?)?;
    let client = host.context.client()?;
    let submitted = allocation::submit(host, &client, asked, Vec::new()).await;
    let (id, caveats) = submitted
        .map_err(|error| allocation::refusal(error, "Job submit/allocate failed", &options))?;
    host.warn(&caveats);
    let held = allocation::granted(host, &client, id, &options).await?;
    let tell = |text: String| _ = (!options.has("quiet")).then(|| host.info(&text));
    tell(format!("Granted job allocation {id}"));
    for component in &held.components {
        tell(format!("Nodes {} are ready for job", component.host_list()));
    }
    if options.has("no-shell") {
        return Ok(0);
    }
    if command.is_empty() {
        command.push(
            host.variable("SHELL")
                .unwrap_or_else(|| "/bin/sh".to_owned()),
        );
    }
    let revoked = async {
        if to_the_end(&client, id, None::<&mut Vec<u8>>, Whose::First)
            .await
            .is_err()
        {
            std::future::pending::<()>().await;
        }
        host.info(&format!("Job allocation {id} has been revoked."));
    };
    let exit = within(host, &held, &options, &command, revoked).await;
    tell(format!("Relinquishing job allocation {id}"));
    held.finish(
        host,
        &client,
        exit.as_ref().map_or(
            StepExit {
                code: 1,
                ..StepExit::default()
            },
            |exit| *exit,
        ),
    )
    .await?;
    Ok(u8::try_from(exit?.shell_code()).unwrap_or(u8::MAX))
}

/// Runs the command with the job's variables.
async fn within(
    host: &Host,
    held: &Allocation,
    options: &Options,
    command: &[String],
    revoked: impl Future<Output = ()>,
) -> Done<StepExit> {
    let mut program = tokio::process::Command::new(&command[0]);
    let mut outer = host.env.clone();
    environment::leave_job(&mut outer);
    for name in host.env.keys().filter(|name| !outer.contains_key(*name)) {
        program.env_remove(name);
    }
    program
        .args(&command[1..])
        .envs(held.variables())
        .envs(environment::for_steps(options))
        .envs(path(host));
    program.current_dir(&held.job.spec.work_dir);
    // Keys at the terminal are for the command.
    let _quit = signal(SignalKind::quit())?;
    let (mut terminate, mut hangup) = (
        signal(SignalKind::terminate())?,
        signal(SignalKind::hangup())?,
    );
    let mut child = program.spawn().or_else(|error| {
        refuse(format!(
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
    let at_the_end = options.get("kill-command").map(|name| {
        values::signal(name)
            .and_then(|number| Signal::from_named_raw(number.into()))
            .unwrap_or(Signal::TERM)
    });
    let mut revoked = std::pin::pin!(futures_util::FutureExt::fuse(revoked));
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            () = &mut revoked => send(at_the_end),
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

/// `PATH` with this command's directory first, so that no number of a job goes to a Slurm that is still installed.
fn path(host: &Host) -> Env {
    let called = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let own = called
        .parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .and_then(|dir| std::path::absolute(dir).ok());
    let path = own.map(|dir| {
        (
            "PATH".to_owned(),
            format!(
                "{}:{}",
                dir.display(),
                host.variable("PATH").unwrap_or_default()
            ),
        )
    });
    path.into_iter().collect()
}
