//! What a task has of Slurm besides variables: its commands, and for a batch job the script and the submitter's environment.

use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use berth_agent_protocol::LaunchTask;
use berth_proto::v1::Parcel;
use berth_types::TaskKey;
use berth_types::slurm_job::{LOGIN_VARIABLE, PARCEL, SCRIPT_FILE, SLURM_COMMANDS, TASKS_COMMAND};

use super::plan::{Env, NodeFacts};
use super::setup::BERTH_INSIDE;
use crate::layout::Layout;
use crate::task::directories;

/// Bash reads the file that this names before every script, and after the profiles of a login, which set `PATH` anew.
pub(crate) const BASH_ENV: &str = "BASH_ENV";
/// The one that the job has named itself: Lmod does.
pub(crate) const OWN_BASH_ENV: &str = "BERTH_BASH_ENV";
const PRELUDE: &str = r#"if [ -n "${BERTH_BASH_ENV-}" ] && [ -r "$BERTH_BASH_ENV" ]; then . "$BERTH_BASH_ENV"; fi
case ":${PATH-}:" in *":${BASH_SOURCE%/*}:"*) ;; *) PATH="${BASH_SOURCE%/*}:${PATH-}" ;; esac
"#;
const PRELUDE_FILE: &str = ".bash_env";

/// Makes the directories of Slurm's commands. Tasks that run meanwhile miss none.
pub(crate) fn link_commands(layout: &Layout, berth: &Path) -> io::Result<()> {
    let inside = Path::new(BERTH_INSIDE).join("berth");
    for (dir, target) in [
        (layout.slurm_commands(false), berth),
        (layout.slurm_commands(true), &inside),
    ] {
        std::fs::create_dir_all(&dir)?;
        for readable in dir.ancestors().take(2) {
            directories::set_mode(readable, 0o755)?;
        }
        let new = dir.join(".new");
        for name in SLURM_COMMANDS.into_iter().chain([TASKS_COMMAND]) {
            // It is there only after a crash.
            let _ = std::fs::remove_file(&new);
            symlink(target, &new)?;
            std::fs::rename(&new, dir.join(name))?;
        }
        std::fs::write(&new, PRELUDE)?;
        directories::set_mode(&new, 0o644)?;
        std::fs::rename(&new, dir.join(PRELUDE_FILE))?;
    }
    Ok(())
}

/// Puts Berth's commands before any others, so that no number of a job goes to a Slurm that is still installed.
pub(super) fn offer_commands(launch: &LaunchTask, dir: &Path, env: &mut Env) {
    if !launch.rules.without_slurm {
        put_commands_first(dir, env);
    }
}

pub(crate) fn put_commands_first(dir: &Path, env: &mut Env) {
    let own = dir.to_string_lossy();
    let others = env.get("PATH").into_iter().flat_map(|path| path.split(':'));
    let path = [&*own]
        .into_iter()
        .chain(others.filter(|other| *other != own));
    env.insert("PATH".to_owned(), Vec::from_iter(path).join(":"));
    let prelude = dir.join(PRELUDE_FILE).display().to_string();
    // Bash expands that value.
    if !prelude.contains(['$', '`', '\\'])
        && let Some(before) = env.insert(BASH_ENV.to_owned(), prelude)
        && !before.ends_with(PRELUDE_FILE)
    {
        env.insert(OWN_BASH_ENV.to_owned(), before);
    }
}

/// What `sbatch` has sent, if this task runs it.
pub(super) fn parcel(launch: &LaunchTask) -> Option<Parcel> {
    let secret = launch.secrets.iter().find(|secret| secret.name == PARCEL)?;
    Parcel::unpacked(secret.value.as_ref().ok()?)
}

pub(crate) fn script_file(layout: &Layout, key: TaskKey) -> PathBuf {
    layout.task_dir(key).join(SCRIPT_FILE)
}

/// With the rights of the task's account.
pub(super) fn write_script(launch: &LaunchTask, layout: &Layout) -> io::Result<()> {
    let Some(parcel) = parcel(launch) else {
        return Ok(());
    };
    let mut options = std::fs::File::options();
    options.create(true).write(true).truncate(true).mode(0o700);
    options
        .open(script_file(layout, launch.key))?
        .write_all(&parcel.script)
}

/// The task's command, with the file of its script for the script's name.
pub(super) fn command(launch: &LaunchTask, layout: &Layout) -> Option<Vec<String>> {
    launch.secrets.iter().find(|secret| secret.name == PARCEL)?;
    let file = script_file(layout, launch.key).display().to_string();
    Some(
        [file]
            .into_iter()
            .chain(launch.command.iter().skip(1).cloned())
            .collect(),
    )
}

/// What comes before the command of a script that needs its login environment, limits or standard input. An image has an environment
/// of its own, and lacks this binary.
pub(super) fn starter(
    launch: &LaunchTask,
    node: &NodeFacts,
    env: &Env,
    in_image: bool,
) -> Option<Vec<String>> {
    let batch = launch.batch.as_ref()?.spec.batch.as_ref()?;
    let input = berth_agent_core::env::placeholders(launch)
        .fill(&batch.input)
        .ok()
        .filter(|file| !file.is_empty());
    let needs_it =
        |name: &String| name == LOGIN_VARIABLE || name.starts_with(berth_host::limits::PREFIX);
    if input.is_none() && !env.keys().any(needs_it) {
        return None;
    }
    let sent = parcel(launch)?.env;
    if in_image {
        return Some(
            ["/bin/sh", "-c", r#"exec "$@" < "$0""#, &input?]
                .map(String::from)
                .into(),
        );
    }
    let is_default = |name: &&str| !sent.contains_key(*name) && !launch.env.contains_key(*name);
    let has_usual_tmp = env.get("TMPDIR").is_some_and(|dir| dir == "/tmp");
    let defaults = node
        .base_env
        .keys()
        .map(String::as_str)
        .chain(has_usual_tmp.then_some("TMPDIR"));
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
