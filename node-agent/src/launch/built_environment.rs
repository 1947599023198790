//! The command that builds an environment, and the variables by which tasks use it.

use std::borrow::Cow;
use std::path::Path;
use std::sync::Arc;

use berth_agent_core::{PrepareError, is_build};
use berth_agent_protocol::LaunchTask;
use berth_types::builds::{BuildRecipe, PackageManager};

use super::prepare::TaskPreparer;
use crate::task::manifest::TaskManifest;

const BUILD_SCRIPT: &str = include_str!("build.sh");
/// The build script's exit code if the node lacks a tool.
pub(crate) const EXIT_MISSING_TOOL: i32 = 69;

pub(crate) fn recipe_of(launch: &LaunchTask) -> Option<&BuildRecipe> {
    launch.setup.as_ref()?.build.as_ref()
}

/// Completes the launch of a build whose archive is unpacked in `inputs`.
pub(crate) fn build_launch(launch: &LaunchTask, recipe: &BuildRecipe, inputs: &Path) -> LaunchTask {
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
    let command = [
        "/bin/sh",
        "-c",
        BUILD_SCRIPT,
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

impl TaskPreparer {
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
        let mut launch = launch.clone();
        let env = Arc::make_mut(&mut launch.env);
        if recipe.package_manager() == Some(PackageManager::Conda) {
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
        Cow::Owned(launch)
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
        self.cache.lend_environment(id, &launch.user, task_mount)
    }
}
