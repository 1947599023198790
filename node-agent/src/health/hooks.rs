//! Running the operator's programs: bounded in time and in what is kept of their words.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use berth_agent_core::{HookRun, Input, PrepareFault};
use berth_host::subprocess::{RunError, Stdout, Subprocess};
use berth_types::Hook;
use tokio::process::Command;
use tokio::time::sleep;

use crate::config::Hooks;
use crate::daemon::event::{Event, EventSender};
use crate::exec_setup::Entry;
use crate::keeper::confinement;
use crate::launch::accounts::login_env;

/// How much of a hook's output goes into a message.
const TOLD_BYTES: usize = 300;

/// Runs a prolog or an epilog; its end comes back as a fact. `entry` also finds the user and group ids of the job's tasks.
pub(crate) fn start(
    settings: &Hooks,
    run: HookRun,
    mut env: BTreeMap<String, String>,
    entry: impl FnOnce() -> Result<(Entry, Option<(u32, u32)>), PrepareFault> + Send + 'static,
    out: EventSender,
) {
    let program = match run.hook {
        Hook::Prolog => settings.prolog.clone(),
        Hook::Epilog => settings.epilog.clone(),
        Hook::HealthCheck => settings.health_check.clone(),
    };
    let time_limit = settings.timeout;
    tokio::spawn(async move {
        let result = match (program, crate::blocking::spawn(entry).await) {
            (Some(program), Ok(Ok((entry, ids)))) => {
                if let Some((uid, gid)) = ids {
                    env.insert("SLURM_JOB_UID".into(), uid.to_string());
                    env.insert("SLURM_JOB_GID".into(), gid.to_string());
                }
                // Users cannot read the node's key.
                if entry.account.is_some() {
                    env.remove(berth_proto::env_vars::NODE_TLS_DIR);
                }
                env.extend(login_env(entry.account.as_ref()));
                run_program(&program, &[], &env, &entry, time_limit).await
            }
            (Some(_), Ok(Err(fault))) if fault.node_fault() && run.hook == Hook::Prolog => {
                let why = fault.to_string();
                return out.send(Event::Fact(Input::PrologLacksAccount { run, why }));
            }
            // The tasks of an account that is refused do not start either, and the node is not to blame.
            _ => Ok(()),
        };
        let hook = run.hook.name();
        match &result {
            Ok(()) => tracing::debug!(job = %run.job, attempt = %run.epoch, hook, "hook ended"),
            Err(why) => {
                tracing::error!(job = %run.job, attempt = %run.epoch, hook, why, "a hook failed: the node takes no new work");
            }
        }
        out.send(Event::Fact(Input::HookEnded { run, result }));
    });
}

/// Checks the node at once and then every so often.
pub(crate) fn check_health(settings: &Hooks, env: BTreeMap<String, String>, out: EventSender) {
    let Some(program) = settings.health_check.clone() else {
        return;
    };
    let (interval, time_limit) = (
        settings.health_check_interval,
        settings.health_check_timeout,
    );
    tokio::spawn(async move {
        let mut fit = true;
        loop {
            let result = run_program(&program, &[], &env, &Entry::default(), time_limit).await;
            match &result {
                Ok(()) if !fit => tracing::info!("the health check passes again"),
                Err(why) if fit => {
                    tracing::error!(why, "the health check fails: the node takes no new work");
                }
                Ok(()) | Err(_) => {}
            }
            fit = result.is_ok();
            out.send(Event::Fact(Input::Fitness(result)));
            sleep(interval).await;
        }
    });
}

/// The program that reboots this machine, with its arguments. An agent that somebody runs by hand reboots nothing by default.
pub(crate) fn rebooter(settings: &Hooks) -> Option<(PathBuf, &'static [&'static str])> {
    let is_system = confinement::is_service() && rustix::process::geteuid().is_root();
    match &settings.reboot {
        Some(program) => Some((program.clone(), &[])),
        None => is_system.then(|| (confinement::SYSTEMCTL.into(), &["reboot"][..])),
    }
}

/// Reboots the machine; only a failure comes back.
pub(crate) fn reboot(settings: &Hooks, env: BTreeMap<String, String>, out: EventSender) {
    let (rebooter, time_limit) = (rebooter(settings), settings.timeout);
    tokio::spawn(async move {
        tracing::info!("rebooting at the leader's request");
        let result = match rebooter {
            Some((program, args)) => {
                run_program(&program, args, &env, &Entry::default(), time_limit).await
            }
            None => Err("`hooks.reboot` is not set".to_owned()),
        };
        if let Err(why) = result {
            tracing::error!(why, "cannot reboot");
            out.send(Event::Fact(Input::RebootFailed(why)));
        }
    });
}

/// Runs one program to its end.
///
/// # Errors
/// Why it counts as failed, with its last words.
async fn run_program(
    program: &Path,
    args: &[&str],
    env: &BTreeMap<String, String>,
    entry: &Entry,
    time_limit: Duration,
) -> Result<(), String> {
    let name = program.display();
    let cannot = |e: std::io::Error| match e.kind() {
        ErrorKind::NotFound => format!("{name} is not there"),
        ErrorKind::PermissionDenied => format!("{name} is not executable"),
        _ => format!("{name} cannot be run: {e}"),
    };
    let mut command = Command::new(program);
    command.args(args).env_clear().envs(env);
    entry.apply(command.as_std_mut()).map_err(cannot)?;
    let subprocess = Subprocess {
        timeout: time_limit,
        input: &[],
        stdout: Stdout::ToStderr,
        kill_group: true,
    };
    let finished = subprocess.run(command).await;
    let how = match finished.status {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => describe(status),
        Err(RunError::Io(error)) => return Err(cannot(error)),
        Err(_) => format!(
            "took longer than {}",
            humantime::format_duration(time_limit)
        ),
    };
    let words = last_words(&finished.stderr);
    Err(match words.as_str() {
        "" => format!("{name} {how}"),
        words => format!("{name} {how}: {words}"),
    })
}

fn describe(status: ExitStatus) -> String {
    match status.code() {
        Some(code) => format!("ended with {code}"),
        None => format!("ended: {status}"),
    }
}

/// One line, without what would upset a terminal.
pub(crate) fn last_words(told: &[u8]) -> String {
    let text = String::from_utf8_lossy(told);
    let lines: Vec<String> = text
        .lines()
        .map(|line| line.chars().filter(|c| !c.is_control()).collect::<String>())
        .map(|line| line.trim().to_owned())
        .filter(|line| !line.is_empty())
        .collect();
    let line = lines.join(" | ");
    let from =
        (line.len().saturating_sub(TOLD_BYTES)..=line.len()).find(|at| line.is_char_boundary(*at));
    line.get(from.unwrap_or(0)..).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    async fn script(text: &str, time_limit: Duration) -> Result<(), String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hook");
        std::fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
        let env = BTreeMap::from([
            ("PATH".to_owned(), "/usr/bin:/bin".to_owned()),
            ("BERTH_JOB_ID".to_owned(), "7".to_owned()),
        ]);
        let result = run_program(&path, &[], &env, &Entry::default(), time_limit).await;
        result.map_err(|why| why.replace(&path.display().to_string(), "HOOK"))
    }

    const LONG: Duration = Duration::from_secs(600);

    #[tokio::test]
    async fn ends_are_told_with_the_last_words() {
        assert_eq!(script("exit 0", LONG).await, Ok(()));
        let failed = script("echo job $BERTH_JOB_ID; echo no scratch >&2; exit 3", LONG).await;
        assert_eq!(failed, Err("HOOK ended with 3: job 7 | no scratch".into()));
        assert_eq!(
            script("exit 1", LONG).await,
            Err("HOOK ended with 1".into())
        );
        let killed = script("kill -9 $$", LONG).await.unwrap_err();
        assert!(killed.contains("signal: 9"), "{killed}");
    }

    #[tokio::test]
    async fn much_talk_neither_blocks_nor_is_kept() {
        let long = script("yes long | head -c 1000000; echo last; exit 1", LONG).await;
        let why = long.unwrap_err();
        assert!(why.len() < 400 && why.ends_with("long | last"), "{why}");
    }

    #[tokio::test]
    async fn what_takes_too_long_or_leaves_something_behind_is_ended() {
        let why = script("echo waiting; sleep 600 & wait", Duration::from_millis(500)).await;
        assert_eq!(why, Err("HOOK took longer than 500ms: waiting".into()));
        // Its own end counts, not that of what holds its output open.
        assert_eq!(script("sleep 600 & exit 0", LONG).await, Ok(()));
    }

    #[tokio::test]
    async fn what_cannot_run_is_told() {
        for (path, why) in [
            ("/does/not/exist", "is not there"),
            ("/etc/passwd", "is not executable"),
        ] {
            let result = run_program(
                Path::new(path),
                &[],
                &BTreeMap::new(),
                &Entry::default(),
                LONG,
            )
            .await;
            assert_eq!(result, Err(format!("{path} {why}")));
        }
    }
}
