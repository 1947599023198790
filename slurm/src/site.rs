//! `berth slurm`: a site installs Slurm's commands, and brings its configuration.

use std::path::Path;

use berth_types::slurm_job::SLURM_COMMANDS;
use serde_json::json;

use crate::args::SlurmAction;
use crate::context::Context;
use crate::failure::{Failure, Outcome};

pub(crate) async fn run(context: &Context, action: SlurmAction) -> Outcome {
    match action {
        SlurmAction::Install { directory, force } => install(context, &directory, force),
        SlurmAction::Import(args) => crate::import::run(context, args).await,
    }
}

fn install(context: &Context, directory: &Path, force: bool) -> Outcome {
    let program = std::env::current_exe()?;
    let files = SLURM_COMMANDS.map(|name| directory.join(name));
    let is_ours = |file: &Path| {
        file.read_link()
            .is_ok_and(|target| target.file_name() == program.file_name())
    };
    if let Some(file) = files
        .iter()
        .find(|file| !force && file.symlink_metadata().is_ok() && !is_ours(file))
    {
        let hint = "name another directory and put it first in PATH, or add --force";
        return Err(Failure::usage(
            format!("{} is another program", file.display()),
            hint,
        ));
    }
    std::fs::create_dir_all(directory).map_err(|error| Failure::file(directory, error))?;
    for file in &files {
        let new = file.with_extension(format!("{}", std::process::id()));
        let linked =
            std::os::unix::fs::symlink(&program, &new).and_then(|()| std::fs::rename(&new, file));
        linked.map_err(|error| Failure::file(file, error))?;
    }
    let name = directory.display().to_string();
    let text = format!(
        "{name} has {}; put it first in PATH",
        SLURM_COMMANDS.join(", ")
    );
    context.screen.say(
        &text,
        json!({ "directory": name, "commands": SLURM_COMMANDS }),
        &name,
    )?;
    Ok(0)
}
