//! Slurm compatibility for tasks, apart from variables: the Slurm commands and, for a batch job, the script and the
//! submitter's environment.

use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use berth_agent_protocol::LaunchTask;
use berth_proto::v1::Parcel;
use berth_types::slurm_job::{
    LOGIN_VARIABLE, PAYLOAD_SECRET, SCRIPT_FILE, SLURM_COMMANDS, TASKS_COMMAND,
};
use berth_types::{TaskKey, TaskSecret};

use super::plan::{Env, LaunchContext};
use super::setup::CONTAINER_BIN_DIR;
use crate::layout::DataLayout;
use crate::task::directories;

/// Names a file that bash sources before every script, and after the login profiles, which reset `PATH`.
pub(crate) const BASH_ENV: &str = "BASH_ENV";
/// Preserves a `BASH_ENV` that the job has set itself, as Lmod does.
pub(crate) const JOB_BASH_ENV: &str = "BERTH_BASH_ENV";
/// The content of the `BASH_ENV` file: sources the job's own, then puts the Slurm commands back on `PATH`, and in a
/// login shell under `berth ssh` the job's whole `PATH`.
const PRELUDE: &str = r#"if [ -n "${BERTH_BASH_ENV-}" ] && [ -r "$BERTH_BASH_ENV" ]; then . "$BERTH_BASH_ENV"; fi
case "${PATH-}" in *"${BERTH_SSH_PATH-}"*) ;; *) if shopt -q login_shell; then PATH="$BERTH_SSH_PATH:${PATH-}"; fi ;; esac
case ":${PATH-}:" in *":${BASH_SOURCE%/*}:"*) ;; *) PATH="${BASH_SOURCE%/*}:${PATH-}" ;; esac
"#;
const PRELUDE_FILE: &str = ".bash_env";

/// Creates symlinks to `berth` with the names of Slurm's commands. Each link is replaced atomically, so running tasks
/// never miss one.
pub(crate) fn link_commands(layout: &DataLayout, berth: &Path) -> io::Result<()> {
    let in_container = Path::new(CONTAINER_BIN_DIR).join("berth");
    for in_image in [false, true] {
        let dir = layout.slurm_commands(in_image);
        let target = if in_image {
            in_container.as_path()
        } else {
            berth
        };
        std::fs::create_dir_all(&dir)?;
        // Every account must be able to read the directory and its parent.
        for readable in dir.ancestors().take(2) {
            directories::set_mode(readable, 0o755)?;
        }
        let temp = dir.join(".new");
        for name in SLURM_COMMANDS.into_iter().chain([TASKS_COMMAND]) {
            // The temporary link exists only after a crash.
            let _ = std::fs::remove_file(&temp);
            symlink(target, &temp)?;
            std::fs::rename(&temp, dir.join(name))?;
        }
        std::fs::write(&temp, PRELUDE)?;
        directories::set_mode(&temp, 0o644)?;
        std::fs::rename(&temp, dir.join(PRELUDE_FILE))?;
    }
    Ok(())
}

/// Puts Berth's Slurm commands first in `PATH`, so that no job ID is sent to a real Slurm that is still installed.
pub(super) fn expose_commands(launch: &LaunchTask, dir: &Path, env: &mut Env) {
    if !launch.rules.without_slurm {
        put_commands_first(dir, env);
    }
}

pub(crate) fn put_commands_first(dir: &Path, env: &mut Env) {
    let commands_dir = dir.to_string_lossy();
    let mut dirs = vec![&*commands_dir];
    if let Some(path) = env.get("PATH") {
        dirs.extend(path.split(':').filter(|other| *other != commands_dir));
    }
    let path = dirs.join(":");
    env.insert("PATH".to_owned(), path);

    let prelude = dir.join(PRELUDE_FILE).display().to_string();
    // Bash expands `BASH_ENV`, so a path with these characters cannot be used.
    if prelude.contains(['$', '`', '\\']) {
        return;
    }
    let previous = env.insert(BASH_ENV.to_owned(), prelude);
    // A value inherited from another task is the prelude itself, which would then source itself for ever.
    if let Some(previous) = previous
        && !previous.ends_with(PRELUDE_FILE)
    {
        env.insert(JOB_BASH_ENV.to_owned(), previous);
    }
}

fn payload_secret(launch: &LaunchTask) -> Option<&TaskSecret> {
    launch
        .secrets
        .iter()
        .find(|secret| secret.name == PAYLOAD_SECRET)
}

/// The script and environment that `sbatch` sent, if this task runs them.
pub(super) fn script_payload(launch: &LaunchTask) -> Option<Parcel> {
    Parcel::unpack(payload_secret(launch)?.value.as_ref().ok()?)
}

pub(crate) fn script_file(layout: &DataLayout, key: TaskKey) -> PathBuf {
    layout.task_dir(key).join(SCRIPT_FILE)
}

/// Writes the batch script into the task's directory. Call under the task's account.
pub(super) fn write_script(launch: &LaunchTask, layout: &DataLayout) -> io::Result<()> {
    let Some(payload) = script_payload(launch) else {
        return Ok(());
    };
    directories::write_file(&script_file(layout, launch.key), &payload.script, 0o700)
}

/// A batch task's command, with the script's name replaced by its path on this node.
pub(super) fn batch_command(launch: &LaunchTask, layout: &DataLayout) -> Option<Vec<String>> {
    payload_secret(launch)?;
    let mut command = vec![script_file(layout, launch.key).display().to_string()];
    command.extend(launch.command.iter().skip(1).cloned());
    Some(command)
}

/// The command prefix for a script that needs a login environment, limits or stdin. An image has its own environment
/// and lacks the agent binary, so there only stdin is redirected.
pub(super) fn script_wrapper(
    launch: &LaunchTask,
    node: &LaunchContext,
    env: &Env,
    in_image: bool,
) -> Option<Vec<String>> {
    let batch = launch.batch.as_ref()?.spec.batch.as_ref()?;
    let input = berth_agent_core::env::placeholders(launch)
        .fill(&batch.input)
        .ok()
        .filter(|file| !file.is_empty());
    let needs_wrapper = |name: &String| {
        name == LOGIN_VARIABLE || name.starts_with(berth_host::limits::VARIABLE_PREFIX)
    };
    if input.is_none() && !env.keys().any(needs_wrapper) {
        return None;
    }
    let submitted_env = script_payload(launch)?.env;
    if in_image {
        let redirect = r#"exec "$@" < "$0""#;
        return Some(vec!["/bin/sh".into(), "-c".into(), redirect.into(), input?]);
    }

    let mut words = vec![node.program.display().to_string(), "script".to_owned()];
    if let Some(file) = input {
        words.push(format!("--input={file}"));
    }
    // Name the variables whose values come from the node, rather than from the submitter or the job.
    let mut defaults: Vec<&str> = node.base_env.keys().map(String::as_str).collect();
    // `/tmp` is the default that the agent sets for batch jobs.
    if env.get("TMPDIR").is_some_and(|dir| dir == "/tmp") {
        defaults.push("TMPDIR");
    }
    defaults.retain(|name| !submitted_env.contains_key(*name) && !launch.env.contains_key(*name));
    words.extend(defaults.iter().map(|name| format!("--default={name}")));
    words.push("--".to_owned());
    Some(words)
}
