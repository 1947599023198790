//! The submitter's environment: the active virtual environment is passed on, and variables that the job will miss get a warning.

use std::collections::BTreeMap;
use std::path::Path;

use berth_job::jobfile::missing_env::MissingEnv;
use berth_types::JobSpec;

use crate::console::{note, printable};

type Env = BTreeMap<String, String>;

const VENV: &str = "VIRTUAL_ENV";
const CONDA: &str = "CONDA_PREFIX";
/// These may lead into an environment, and are the shell's or the node's all the same.
const NOT_ITS_OWN: [&str; 6] = ["PATH", "PWD", "OLDPWD", "HOME", "SHELL", "TMPDIR"];
/// So are those that begin like this.
const OF_OTHERS: [&str; 5] = ["_", "CONDA_", "MAMBA_", "BERTH_", "SLURM_"];

/// The variables of this process that are text.
pub(super) fn own() -> Env {
    let all = std::env::vars_os();
    all.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Warns on standard error, whatever the output format: scripts that submit sweeps need it most.
pub(super) fn warn_of_missing<'a>(specs: impl IntoIterator<Item = &'a JobSpec>) {
    let (submitter, mut missing) = (own(), MissingEnv::default());
    for spec in specs {
        let upload = super::upload::of(spec).map_or("", |upload| &upload.directory);
        let directory = Path::new(upload).join(&spec.work_dir);
        missing.add(spec, &submitter, &mut |name| {
            let path = Some(directory.join(name)).filter(|path| path.is_file())?;
            berth_host::read_small_text(&path).ok()
        });
    }
    for warning in missing.warnings() {
        note(&printable(&warning));
    }
}

/// Gives the job the environment that is active `here`, unless it has an image or names one.
pub(super) fn pass_on(spec: &mut JobSpec, here: &Env) {
    let has_image = (spec.setup.as_ref()).is_some_and(|setup| setup.image.is_some());
    if has_image || spec.env.contains_key(VENV) || spec.env.contains_key(CONDA) {
        return;
    }
    let path = here.get("PATH").map_or("", String::as_str);
    let place = |name| {
        let programs = Path::new(here.get(name)?).join("bin");
        std::env::split_paths(path).position(|dir| dir == programs)
    };
    // On the node a venv comes before Conda's, which is wrong if that was activated later.
    let is_behind =
        matches!((place(VENV), place(CONDA)), (Some(venv), Some(conda)) if conda < venv);
    let prefix = here.get(CONDA).map_or("", String::as_str);
    for (name, value) in here {
        let travels = match name.as_str() {
            VENV => !is_behind,
            CONDA => true,
            _ => is_of_conda(name, value, prefix),
        };
        if travels && !spec.env.contains_key(name) {
            spec.env.insert(name.clone(), value.clone());
        }
    }
}

/// Packages of Conda set variables such as `CUDA_HOME` and `LD_LIBRARY_PATH` at activation. They are paths, one of which leads into it.
fn is_of_conda(name: &str, value: &str, prefix: &str) -> bool {
    // The whole system may be one.
    let is_apart = Path::new(prefix).components().count() > 2 && prefix != "/usr/local";
    let mut paths = value.split(':').filter(|path| !path.is_empty());
    is_apart
        && !NOT_ITS_OWN.contains(&name)
        && !OF_OTHERS.iter().any(|start| name.starts_with(start))
        && berth_template::placeholder::is_identifier(name)
        && !value.contains(['$', '{'])
        && paths.clone().all(|path| path.starts_with('/'))
        && paths.any(|path| Path::new(path).starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The job's variables, if it has `own` and is submitted among `here`.
    fn passed(own: &str, here: &str) -> String {
        let env = |text: &str| -> Env {
            let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
            pairs.map(|(k, v)| (k.into(), v.into())).collect()
        };
        let mut spec = JobSpec {
            env: env(own),
            ..JobSpec::default()
        };
        pass_on(&mut spec, &env(here));
        let pairs: Vec<String> = spec.env.iter().map(|(k, v)| format!("{k}={v}")).collect();
        pairs.join(" ")
    }

    #[test]
    fn the_environment_that_was_activated_last_comes_first() {
        let both = "CONDA_PREFIX=/e/c VIRTUAL_ENV=/e/v";
        assert_eq!(passed("", &format!("{both} PATH=/e/v/bin:/e/c/bin")), both);
        let behind = format!("{both} PATH=/e/c/bin:/e/v/bin");
        assert_eq!(passed("", &behind), "CONDA_PREFIX=/e/c");
        assert_eq!(passed("VIRTUAL_ENV=/own", both), "VIRTUAL_ENV=/own");
    }

    #[test]
    fn paths_that_conda_has_set_travel_and_nothing_else() {
        let here = "CONDA_PREFIX=/e/c CUDA_HOME=/e/c LD_LIBRARY_PATH=/e/c/lib:/opt/lib: JAVA_HOME=/e/c/jvm \
            PWD=/e/c/src _=/e/c/bin/berth CONDA_EXE=/e/c/bin/conda TOKEN=secret OTHER=/e/c2 DATABASE=me:secret:/e/c/db";
        assert_eq!(
            passed("JAVA_HOME=/own", here),
            "CONDA_PREFIX=/e/c CUDA_HOME=/e/c JAVA_HOME=/own LD_LIBRARY_PATH=/e/c/lib:/opt/lib:"
        );
        assert_eq!(
            passed("", "CONDA_PREFIX=/usr A=/usr/a"),
            "CONDA_PREFIX=/usr"
        );
    }
}
