//! Launchers: small files that say how a framework starts on the workers of a job. `docs/reference/launchers.md` has their keys.

mod apply;
mod file;
#[cfg(test)]
#[allow(clippy::disallowed_methods, clippy::disallowed_types)] // they run what launchers make
mod tests;

use std::path::{Path, PathBuf};

use berth_config::suggest;
use berth_types::Fault;

use crate::Files;
pub use apply::adopt;
pub(crate) use apply::adopt_file;
pub(crate) use file::{LauncherFile, secret};

macro_rules! shipped {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../../launchers/", $name, ".toml")))),*]
    };
}

/// Those that come with Berth, by name.
const SHIPPED: &[(&str, &str)] = shipped![
    "accelerate",
    "dask",
    "deepspeed",
    "flink",
    "flower",
    "hadoop",
    "horovod",
    "jax",
    "lightning",
    "mpi",
    "mpich",
    "pmi",
    "pmix",
    "ray",
    "spark",
    "tensorflow",
    "torchrun",
];

/// A launcher by its name, and where it is from.
pub struct Found {
    /// As job files say it.
    pub name: String,
    /// The file; none if it came with Berth.
    pub file: Option<PathBuf>,
    /// Its text.
    pub text: String,
}

impl Found {
    /// What it does, or why it cannot be read.
    pub fn about(&self) -> String {
        match LauncherFile::read(&self.name, &self.text) {
            Ok(launcher) => launcher.about,
            Err(error) => format!(
                "cannot be used: {}",
                error.lines().next().unwrap_or_default()
            ),
        }
    }
}

/// Directories with launchers, those that count most first.
#[derive(Clone, Debug, Default)]
pub struct Launchers {
    directories: Vec<PathBuf>,
}

impl Launchers {
    /// Those in these directories, and those that come with Berth.
    pub fn new(directories: Vec<PathBuf>) -> Self {
        Self { directories }
    }

    /// All of them by name. One of a user takes the place of one that comes with Berth.
    pub fn all(&self, files: &dyn Files) -> Vec<Found> {
        let mut all: Vec<Found> = Vec::new();
        for directory in &self.directories {
            for file in files.list(directory) {
                let name = file.file_stem().and_then(|name| name.to_str());
                if let Some(name) = name.filter(|_| file.extension().is_some_and(|e| e == "toml"))
                    && !all.iter().any(|found| found.name == name)
                    && let Ok(text) = files.read(&file)
                {
                    all.push(Found {
                        name: name.to_owned(),
                        file: Some(file.clone()),
                        text,
                    });
                }
            }
        }
        for (name, text) in SHIPPED {
            if !all.iter().any(|found| found.name == *name) {
                all.push(Found {
                    name: (*name).to_owned(),
                    file: None,
                    text: (*text).to_owned(),
                });
            }
        }
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// The launcher of this name, or of this path: one with a slash or an extension.
    ///
    /// # Errors
    /// If there is none.
    pub fn text_of(&self, name: &str, directory: &Path, files: &dyn Files) -> Result<Found, Fault> {
        if name.contains('/') || name.to_ascii_lowercase().ends_with(".toml") {
            let file = directory.join(name);
            return match files.read(&file) {
                Ok(text) => Ok(Found {
                    name: file.file_stem().unwrap_or_default().display().to_string(),
                    file: Some(file),
                    text,
                }),
                Err(error) => {
                    let what = format!("{}: {error}", file.display());
                    let hint = "a relative path starts at the job file's directory";
                    Err(Fault::new("launcher", what, hint))
                }
            };
        }
        let all = self.all(files);
        let names: Vec<String> = all.iter().map(|found| found.name.clone()).collect();
        let found = all.into_iter().find(|found| found.name == name);
        found.ok_or_else(|| {
            let hint = match nearest(name, names.iter().map(String::as_str)) {
                Some(name) => format!("did you mean `{name}`? `berth launchers` lists them all"),
                None => "`berth launchers` lists them".to_owned(),
            };
            let what = format!("there is no launcher `{}`", name.escape_debug());
            Fault::new("launcher", what, hint)
        })
    }

    /// The same, read.
    pub(crate) fn find(
        &self,
        name: &str,
        directory: &Path,
        files: &dyn Files,
    ) -> Result<LauncherFile, Fault> {
        let found = self.text_of(name, directory, files)?;
        LauncherFile::read(&found.name, &found.text).map_err(|error| {
            let file = found.file.map(|file| file.display().to_string());
            file::unusable(&file.unwrap_or(found.name), &error)
        })
    }
}
