//! The command that builds an environment, and the variables by which tasks use it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};
use std::path::Path;
use std::sync::Arc;

use berth_agent_core::{PrepareError, is_build};
use berth_agent_protocol::LaunchTask;
use berth_types::builds::{BuildRecipe, PackageManager, normalise_path};

use super::build_settings::{self, BuildHost};
use super::prepare::TaskPreparer;
use crate::cache::UNPACKED_DIR;
use crate::impersonate::{as_account, open_regular};
use crate::task::manifest::TaskManifest;

const BUILD_SCRIPT: &str = include_str!("build.sh");
/// The build script's exit code if the node lacks a tool.
pub(crate) const EXIT_MISSING_TOOL: i32 = 69;
const MAX_PRODUCT_LIST_BYTES: u64 = 1 << 20;
const MAX_CONDA_STATE_BYTES: u64 = 64 << 10;

pub(crate) fn recipe_of(launch: &LaunchTask) -> Option<&BuildRecipe> {
    launch.setup.as_ref()?.build.as_ref()
}

/// Completes the launch of a build whose archive is unpacked in `inputs`.
pub(crate) fn build_launch(
    launch: &LaunchTask,
    recipe: &BuildRecipe,
    inputs: &Path,
    host: &BuildHost,
) -> LaunchTask {
    let copy_of = |path: &str| inputs.join(recipe.in_archive(path)).display().to_string();
    let manager = match recipe.package_manager() {
        Some(PackageManager::Uv) => "uv",
        Some(PackageManager::Pip) => "pip",
        Some(PackageManager::Conda) => "conda",
        None => "",
    };
    let has_image = launch.setup.iter().any(|setup| setup.image.is_some());
    let in_image = if has_image { "1" } else { "" };
    let file = copy_of(&recipe.file);
    let script = build_settings::shell_text(recipe, inputs, host) + BUILD_SCRIPT;
    let command = [
        "/bin/sh",
        "-c",
        &script,
        "setup",
        manager,
        &file,
        &recipe.script,
        in_image,
    ];
    LaunchTask {
        command: command.map(String::from).into(),
        work_dir: copy_of(&recipe.directory),
        ..launch.clone()
    }
}

/// The `variables` of a Conda file, from `conda-meta/state`. The user can write that file, so it may set none of Berth's own.
fn parse_conda_variables(state: &str) -> Option<BTreeMap<String, String>> {
    let state: serde_json::Value = serde_json::from_str(state).ok()?;
    let mut variables = BTreeMap::new();
    for (name, value) in state.get("env_vars")?.as_object()? {
        let value = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        let is_name =
            !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        if is_name && !name.starts_with("BERTH_") && !value.contains('\0') {
            variables.insert(name.clone(), value);
        }
    }
    Some(variables)
}

impl TaskPreparer {
    fn conda_variables(&self, launch: &LaunchTask, dir: &Path) -> Option<BTreeMap<String, String>> {
        let sent_account = launch.setup.as_ref()?.account.as_ref();
        let account = self.accounts.resolve(&launch.user, sent_account).ok()?;
        let read = || -> io::Result<String> {
            let file = open_regular(&dir.join("env/conda-meta/state"))?;
            io::read_to_string(file.take(MAX_CONDA_STATE_BYTES))
        };
        parse_conda_variables(&as_account(account.as_ref(), read).flatten().ok()?)
    }

    /// Activates the task's built environment, if it has one.
    pub(super) fn activate_environment<'l>(&self, launch: &'l LaunchTask) -> Cow<'l, LaunchTask> {
        let (Some(recipe), Some(dir)) = (recipe_of(launch), self.cache.environment_dir(launch))
        else {
            return Cow::Borrowed(launch);
        };
        if is_build(launch.key) {
            return Cow::Borrowed(launch);
        }
        let prefix = dir.join("env").display().to_string();
        let mut activated = launch.clone();
        let env = Arc::make_mut(&mut activated.env);
        if recipe.package_manager() == Some(PackageManager::Conda) {
            for (name, value) in self.conda_variables(launch, &dir).unwrap_or_default() {
                env.entry(name).or_insert(value);
            }
            env.remove("VIRTUAL_ENV");
            env.insert("CONDA_PREFIX".into(), prefix.clone());
        } else {
            env.insert("VIRTUAL_ENV".into(), prefix.clone());
        }
        // The variables above extend only the default `PATH`.
        if let Some(path) = env.get_mut("PATH") {
            *path = format!("{prefix}/bin:{path}");
        }
        // `uv run` must not change what other jobs use.
        env.insert("UV_NO_SYNC".into(), "1".into());
        env.insert("UV_PROJECT_ENVIRONMENT".into(), prefix);
        Cow::Owned(activated)
    }

    pub(super) fn mount_environment(
        &self,
        launch: &LaunchTask,
        task_mount: &Path,
        manifest: &mut TaskManifest,
    ) -> Result<(), PrepareError> {
        let dir = self.cache.environment_dir(launch);
        let (Some(id), Some(recipe), Some(dir)) = (launch.environment, recipe_of(launch), dir)
        else {
            return Ok(());
        };
        manifest
            .env
            .insert("BERTH_SETUP_DIR".into(), dir.display().to_string());
        if is_build(launch.key) {
            return Ok(());
        }
        let work_dir = Path::new(&manifest.exec_setup.work_dir);
        let sources = recipe
            .source_dirs
            .iter()
            .map(|dir| work_dir.join(dir).display().to_string());
        let sources = Vec::from_iter(sources).join(":");
        manifest.env.insert("BERTH_SETUP_SOURCES".into(), sources);
        self.cache.lend_environment(id, &launch.user, task_mount)?;
        let upload = launch.setup.iter().find_map(|setup| setup.upload.as_ref());
        if let Some(upload) = upload.filter(|_| !recipe.compiled_dirs.is_empty()) {
            let link = || link_products(recipe, &dir, Path::new(&upload.directory), work_dir);
            let linked = as_account(manifest.account(), link).flatten();
            linked
                .map_err(|error| PrepareError::node_error(error).with_subject("its extensions"))?;
        }
        Ok(())
    }
}

/// Links what a build has compiled into the unpacked copy of `uploaded`, for packages that look beside their own files.
fn link_products(
    recipe: &BuildRecipe,
    environment: &Path,
    uploaded: &Path,
    work_dir: &Path,
) -> io::Result<()> {
    let Ok(list) = open_regular(&environment.join("products")) else {
        return Ok(());
    };
    for product in io::read_to_string(list.take(MAX_PRODUCT_LIST_BYTES))?.lines() {
        let original = normalise_path(&Path::new(&recipe.archive.directory).join(product));
        let Ok(relative) = original.strip_prefix(normalise_path(uploaded)) else {
            continue;
        };
        let link = work_dir.join(relative);
        // A library in the upload was compiled on the submitter's machine, but its Python files are the job's own.
        let is_stale = link.symlink_metadata().is_ok_and(|found| found.is_file());
        if is_stale && !product.ends_with(".py") {
            let _ = std::fs::remove_file(&link);
        }
        std::fs::create_dir_all(link.parent().unwrap_or(work_dir))?;
        match std::os::unix::fs::symlink(environment.join(UNPACKED_DIR).join(product), link) {
            // Another task has made the link.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            result => result?,
        }
    }
    Ok(())
}

/// Cuts off the advice that pip prints after the cause of a failure.
pub(crate) fn without_pip_advice(output: &str) -> &str {
    const ADVICE_STARTS: [&str; 2] = ["[end of output]", "To fix this you could try to:"];
    // Further back, it is about an error that the build has survived.
    const MAX_ADVICE_LINES: usize = 16;
    // With `--verbose`, pip has printed the build's output before this line.
    if let Some((cause, advice)) = output.rsplit_once("error: subprocess-exited-with-error")
        && !advice.contains("[end of output]")
        && !advice.contains("Successfully installed")
        && advice.contains("See above for output.")
    {
        return cause;
    }
    let mut cause = output;
    // A build dependency's failure is nested in that of its package.
    while let Some(start) = ADVICE_STARTS
        .iter()
        .filter_map(|text| cause.rfind(*text))
        .max()
    {
        let advice = &cause[start..];
        if advice.lines().count() > MAX_ADVICE_LINES || advice.contains("Successfully installed") {
            break;
        }
        cause = &cause[..start];
    }
    cause
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pip_failure_ends_with_its_cause() {
        let build = "[end of output]\n\nnote: This error originates from a subprocess\n";
        let conflict = "To fix this you could try to:\n1. loosen the range\n";
        let verbose =
            "error: subprocess-exited-with-error\nSee above for output.\nfull command: python\n";
        for advice in ["", build, conflict, verbose, build.repeat(2).as_str()] {
            assert_eq!(without_pip_advice(&format!("cause\n{advice}")), "cause\n");
        }
        let survived = format!("{build}Successfully installed a\nmake: not found");
        assert_eq!(without_pip_advice(&survived), survived);
    }

    #[test]
    fn conda_variables_are_those_that_a_job_could_set() {
        let state =
            r#"{"env_vars": {"A": "a b", "N": 4, "B=": "", "C": "\u0000", "BERTH_JOB_ID": "1"}}"#;
        let variables = parse_conda_variables(state).unwrap();
        assert_eq!(format!("{variables:?}"), r#"{"A": "a b", "N": "4"}"#);
    }
}
