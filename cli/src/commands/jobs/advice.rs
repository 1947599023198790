//! Notes on a sound job that may not do what its author expects.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use berth_template::placeholder;
use berth_tls::now_ms;
use berth_types::{GroupSpec, JobSpec, Workflow};

use super::upload;
use crate::console::note;
use crate::show::time::rfc3339;

/// So much of a script is read.
const MAX_SCRIPT_BYTES: u64 = 256 << 10;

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
    first(workflow, of_scripts);
    if workflow
        .jobs
        .iter()
        .any(|job| !job.after.is_empty() && upload::of(&job.spec).is_some())
    {
        note(
            "note: each job gets its own copy of the upload, and does not see what those before it wrote there; pass results through a shared directory",
        );
    }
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
                && !(spec.service.is_some() && found.name == "BERTH_PORT")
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

/// Notes on what the commands of a job and the scripts that they name will do.
pub(super) fn on_commands(spec: &JobSpec) {
    of_scripts(spec).iter().for_each(|text| note(text));
}

fn of_scripts(spec: &JobSpec) -> Option<String> {
    let has_gpus = |group: &GroupSpec| {
        group.resources.devices() > 1 && group.launcher().is_none() && !group.is_server()
    };
    let has_several = spec.launcher.is_none() && spec.groups.iter().any(has_gpus);
    let commands = || spec.groups.iter().flat_map(|group| &group.command);
    let words = commands().flat_map(|argument| argument.split_whitespace());
    let scripts = words.filter(|word| word.ends_with(".sh") || word.ends_with(".py"));
    let scripts = scripts.filter_map(|name| {
        let mut text = String::new();
        let path = Path::new(&spec.work_dir).join(name);
        let file = File::open(Some(path).filter(|path| path.is_file())?).ok()?;
        file.take(MAX_SCRIPT_BYTES)
            .read_to_string(&mut text)
            .ok()
            .map(|_| text)
    });
    let texts: Vec<String> = commands().cloned().chain(scripts).collect();
    let has = |part: &str| texts.iter().any(|text| text.contains(part));
    let is_lightning = ["import lightning", "from lightning", "pytorch_lightning"]
        .into_iter()
        .any(has);
    let text = if is_lightning && has_several && spec.min_workers() > 1 && !has("torchrun") {
        "note: without launcher = \"lightning\", Lightning starts one process for each worker and leaves its other GPUs idle"
    } else if has_several
        && !has("torchrun")
        && texts[commands().count()..]
            .iter()
            .any(|text| replaces_module_path(text))
    {
        "note: a script replaces PYTHONPATH, which drops the hooks that let Lightning and Transformers use all of a worker's GPUs; \
         append to it instead: PYTHONPATH=$PYTHONPATH:DIRECTORY"
    } else {
        return None;
    };
    Some(text.to_owned())
}

fn replaces_module_path(script: &str) -> bool {
    let lines = script.lines().filter(|line| !line.starts_with('#'));
    let mut assignments = lines.filter_map(|line| line.split_once("PYTHONPATH="));
    assignments.any(|(_, value)| !value.contains("PYTHONPATH"))
}

/// A job starts where it was submitted, and its files may lie beside its job file.
fn of_directory(spec: &JobSpec, here: &Path, directory: &Path) -> Option<String> {
    let has_own = !spec.work_dir.is_empty() || upload::of(spec).is_some();
    if has_own || here == directory || missed_file(spec, here).is_some() {
        return None;
    }
    Some(format!(
        "note: the job starts in {}, but `{}` is next to the job file: add --set work_dir={}, or `work_dir = \".\"` to the job file",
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
    fn scripts_that_lean_on_slurm_get_a_note() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("job.toml");
        for (script, keys, said) in [
            (
                "import lightning as L",
                "gpus = 2\nworkers = 2",
                Some("other GPUs"),
            ),
            ("import lightning as L", "gpus = 2", None),
            ("export PYTHONPATH=.", "gpus = 2", Some("drops the hooks")),
            ("export PYTHONPATH=.:$PYTHONPATH", "gpus = 2", None),
            (
                "import lightning as L",
                "gpus = 2\nlauncher = 'lightning'",
                None,
            ),
            ("import torch", "gpus = 2", None),
        ] {
            std::fs::write(dir.path().join("fit.py"), script).unwrap();
            let file = format!("command = 'python fit.py'\nwork_dir = '.'\n{keys}");
            std::fs::write(&path, file).unwrap();
            let note = of_scripts(&read_file(&path, &[]).unwrap());
            assert_eq!(note.is_some(), said.is_some(), "{script} {keys}");
            assert!(note.unwrap_or_default().contains(said.unwrap_or_default()));
        }
    }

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
