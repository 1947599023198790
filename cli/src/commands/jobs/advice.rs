//! Notes on a sound job that may not do what its author expects.

use std::path::Path;

use berth_template::{placeholder, shell_text};
use berth_tls::now_ms;
use berth_types::{JobSpec, Workflow};

use super::upload;
use crate::console::note;
use crate::show::time::rfc3339;

/// Variables that name the virtual environment which is active here.
pub(super) const VIRTUAL_ENVIRONMENTS: [&str; 2] = ["VIRTUAL_ENV", "CONDA_PREFIX"];

/// The first note of each kind on the jobs of a file in `directory` that was submitted `here`.
pub(super) fn give(workflow: &Workflow, here: &Path, directory: &Path) {
    if let [job] = workflow.jobs.as_slice()
        && job.spec.starts.begin_ms > now_ms()
    {
        note(&format!(
            "it begins after {}",
            rfc3339(job.spec.starts.begin_ms)
        ));
    }
    first(workflow, |spec| of_directory(spec, here, directory));
    first(workflow, of_environment);
    on_values(workflow);
}

/// Those that do not depend on where the file is submitted.
pub(super) fn on_values(workflow: &Workflow) {
    first(workflow, of_parameters);
    first(workflow, of_variables);
    first(workflow, of_begin);
}

fn of_begin(spec: &JobSpec) -> Option<String> {
    let begin_ms = spec.starts.begin_ms;
    (begin_ms > 0 && begin_ms + 60_000 < now_ms()).then(|| {
        let begin = rfc3339(begin_ms);
        format!("note: `begin` is {begin}, which is past, so the job may start at once")
    })
}

fn first(workflow: &Workflow, advice: impl Fn(&JobSpec) -> Option<String>) {
    if let Some(text) = workflow.jobs.iter().find_map(|job| advice(&job.spec)) {
        note(&text);
    }
}

fn of_parameters(spec: &JobSpec) -> Option<String> {
    let (name, value) = berth_template::unsplit(spec)?;
    Some(format!(
        "note: the parameter {name} is one argument, also where it is {value:?}; write ${{{name}:-}} to have the shell split it"
    ))
}

/// Only paths are expanded in `env`.
fn of_variables(spec: &JobSpec) -> Option<String> {
    let axes = spec.array.iter().flat_map(|array| &array.axes);
    let parameters: Vec<&String> = axes.flat_map(|axis| &axis.names).collect();
    spec.env.iter().find_map(|(name, value)| {
        let is_path = placeholder::is_path(value);
        let stays = |found: &placeholder::Placeholder<'_>| {
            let is_filled = placeholder::is_word(value) && berth_template::JOB_VARIABLES.contains(&found.name);
            found.has_dollar()
                && (is_path || found.written == value)
                && !is_filled
                && !parameters.iter().any(|name| *name == found.name)
        };
        let found = placeholder::all(value).into_iter().find(stays)?.written;
        Some(format!(
            "note: `{found}` in env.{name} reaches the program as that text; set the variable in the command, or pass one of \
             yours with `env_from_submitter`"
        ))
    })
}

pub(super) fn has_image(spec: &JobSpec) -> bool {
    spec.setup
        .as_ref()
        .is_some_and(|setup| setup.image.is_some())
}

/// A job file is the same whoever submits it, so it has to name a virtual environment itself. Says so if the job would run
/// another program than the one that is found here.
fn of_environment(spec: &JobSpec) -> Option<String> {
    let names = ["PATH", VIRTUAL_ENVIRONMENTS[0], VIRTUAL_ENVIRONMENTS[1]];
    // Conda's base is active for everybody who has Conda.
    let is_base = std::env::var("CONDA_DEFAULT_ENV").is_ok_and(|name| name == "base");
    if has_image(spec) || names.iter().any(|name| spec.env.contains_key(*name)) {
        return None;
    }
    for name in VIRTUAL_ENVIRONMENTS {
        let Ok(dir) = std::env::var(name) else {
            continue;
        };
        let has = |program: &str| {
            !program.contains('/') && Path::new(&dir).join("bin").join(program).is_file()
        };
        // A launcher is mostly named after its program.
        let launcher = spec.launcher.iter().map(|launcher| launcher.name.as_str());
        let mut programs = launcher.chain(spec.groups.iter().filter_map(|g| program(&g.command)));
        if let Some(program) = programs.find(|program| has(program))
            && !(is_base && name == "CONDA_PREFIX")
        {
            return Some(format!(
                "note: `{program}` is the node's own, not that of {dir}, which is active here: for that one add --set \
                 env.{name}={dir}, or put {name} into `env` of the job file"
            ));
        }
    }
    None
}

/// The program that a command runs first, also if it is a line for a shell.
fn program(command: &[String]) -> Option<&str> {
    match shell_text(command) {
        Some(line) => line.split_whitespace().next(),
        None => command.first().map(String::as_str),
    }
}

/// A job starts where it was submitted, and its files may lie beside its job file.
fn of_directory(spec: &JobSpec, here: &Path, directory: &Path) -> Option<String> {
    let has_own = !spec.work_dir.is_empty() || upload::of(spec).is_some();
    if has_own || here == directory || missed_file(spec, here).is_some() {
        return None;
    }
    Some(format!(
        "note: it starts in {}, and `{}` lies beside the job file: add --set work_dir={}, or `work_dir = \".\"` to the job file",
        here.display(),
        missed_file(spec, directory)?,
        directory.display()
    ))
}

/// A file that a command names, and that lies in this directory.
fn missed_file<'a>(spec: &'a JobSpec, directory: &Path) -> Option<&'a str> {
    let commands = spec.groups.iter().flat_map(|group| &group.command);
    let mut words = commands.flat_map(|argument| argument.split_whitespace());
    words.find(|word| !word.starts_with('/') && directory.join(word).is_file())
}

#[cfg(test)]
mod tests {
    use super::super::read::{directory_of, read_file};
    use super::*;

    #[test]
    fn a_script_beside_the_job_file_is_missed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("job.toml");
        std::fs::write(dir.path().join("train.py"), "").unwrap();
        for (command, missed) in [
            ("[\"python3\", \"train.py\"]", Some("train.py")),
            ("\"cd x && python3 ./train.py --fast\"", Some("./train.py")),
            ("[\"python3\", \"other.py\", \".\"]", None),
        ] {
            std::fs::write(&path, format!("command = {command}")).unwrap();
            let spec = read_file(&path, &[]).unwrap();
            let directory = directory_of(&path).unwrap();
            assert_eq!(missed_file(&spec, &directory), missed, "{command}");
        }
    }
}
