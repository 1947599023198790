//! Slurm compatibility for tasks, apart from variables: the Slurm commands and, for a batch job, the script and the
//! submitter's environment.

use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use berth_agent_protocol::LaunchTask;
use berth_proto::v1::Parcel;
use berth_types::TaskKey;
use berth_types::slurm_job::{
    LOGIN_VARIABLE, PAYLOAD_SECRET, SCRIPT_FILE, SLURM_COMMANDS, TASKS_COMMAND,
};

use super::plan::{Env, LaunchContext};
use super::setup::CONTAINER_BIN_DIR;
use crate::layout::DataLayout;
use crate::task::directories;

/// Names a file that bash sources before every script, and after the login profiles, which reset `PATH`.
pub(crate) const BASH_ENV: &str = "BASH_ENV";
/// Preserves a `BASH_ENV` that the job has set itself, as Lmod does.
pub(crate) const JOB_BASH_ENV: &str = "BERTH_BASH_ENV";
const PRELUDE: &str = r#"if [ -n "${BERTH_BASH_ENV-}" ] && [ -r "$BERTH_BASH_ENV" ]; then . "$BERTH_BASH_ENV"; fi
case ":${PATH-}:" in *":${BASH_SOURCE%/*}:"*) ;; *) PATH="${BASH_SOURCE%/*}:${PATH-}" ;; esac
"#;
const PRELUDE_FILE: &str = ".bash_env";

/// Creates the directories of Slurm command symlinks. Each link is replaced atomically, so running tasks never miss
/// one.
pub(crate) fn link_commands(layout: &DataLayout, berth: &Path) -> io::Result<()> {
    let in_container = Path::new(CONTAINER_BIN_DIR).join("berth");
    for (dir, target) in [
        (layout.slurm_commands(false), berth),
        (layout.slurm_commands(true), &in_container),
    ] {
        std::fs::create_dir_all(&dir)?;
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
    let others = env.get("PATH").into_iter().flat_map(|path| path.split(':'));
    let path = [&*commands_dir]
        .into_iter()
        .chain(others.filter(|other| *other != commands_dir));
    env.insert("PATH".to_owned(), Vec::from_iter(path).join(":"));
    let prelude = dir.join(PRELUDE_FILE).display().to_string();
    // Bash expands `BASH_ENV`, so a path with these characters cannot be used.
    if !prelude.contains(['$', '`', '\\'])
        && let Some(previous) = env.insert(BASH_ENV.to_owned(), prelude)
        && !previous.ends_with(PRELUDE_FILE)
    {
        env.insert(JOB_BASH_ENV.to_owned(), previous);
    }
}

/// The script and environment that `sbatch` sent, if this task runs them.
pub(super) fn script_payload(launch: &LaunchTask) -> Option<Parcel> {
    let secret = launch
        .secrets
        .iter()
        .find(|secret| secret.name == PAYLOAD_SECRET)?;
    Parcel::unpack(secret.value.as_ref().ok()?)
}

pub(crate) fn script_file(layout: &DataLayout, key: TaskKey) -> PathBuf {
    layout.task_dir(key).join(SCRIPT_FILE)
}

/// Writes the batch script into the task's directory. Call under the task's account.
pub(super) fn write_script(launch: &LaunchTask, layout: &DataLayout) -> io::Result<()> {
    let Some(payload) = script_payload(launch) else {
        return Ok(());
    };
    let mut options = std::fs::File::options();
    options.create(true).write(true).truncate(true).mode(0o700);
    options
        .open(script_file(layout, launch.key))?
        .write_all(&payload.script)
}

/// A batch task's command, with the script's name replaced by its path on this node.
pub(super) fn batch_command(launch: &LaunchTask, layout: &DataLayout) -> Option<Vec<String>> {
    launch
        .secrets
        .iter()
        .find(|secret| secret.name == PAYLOAD_SECRET)?;
    let file = script_file(layout, launch.key).display().to_string();
    Some(
        [file]
            .into_iter()
            .chain(launch.command.iter().skip(1).cloned())
            .collect(),
    )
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
    let submitted = script_payload(launch)?.env;
    if in_image {
        return Some(
            ["/bin/sh", "-c", r#"exec "$@" < "$0""#, &input?]
                .map(String::from)
                .into(),
        );
    }
    let is_default =
        |name: &&str| !submitted.contains_key(*name) && !launch.env.contains_key(*name);
    let has_default_tmp = env.get("TMPDIR").is_some_and(|dir| dir == "/tmp");
    let defaults = node
        .base_env
        .keys()
        .map(String::as_str)
        .chain(has_default_tmp.then_some("TMPDIR"));
    let mut words = vec![node.program.display().to_string(), "script".to_owned()];
    words.extend(input.map(|file| format!("--input={file}")));
    words.extend(
        defaults
            .filter(is_default)
            .map(|name| format!("--default={name}")),
    );
    words.push("--".to_owned());
    Some(words)
}
