//! Berth's Python package for tasks that have not installed it, so that a training reports its progress without a line of code.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use berth_agent_protocol::LaunchTask;
use berth_proto::env_vars::PROGRESS;
use berth_types::{GpuBinding, Watch, shell_words};

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../../sdk/python/", $name)))),*]
    };
}

const FILES: &[(&str, &str)] = files![
    "berth/__init__.py",
    "berth/after.py",
    "berth/agreement.py",
    "berth/auto_requeue.py",
    "berth/journal.py",
    "berth/ownership.py",
    "berth/resume_filter.py",
    "berth/single_worker.py",
    "berth/write_hooks.py",
    "berth/channel.py",
    "berth/checkpoint.py",
    "berth/client.py",
    "berth/compression.py",
    "berth/elastic.py",
    "berth/formats.py",
    "berth/group.py",
    "berth/imports.py",
    "berth/membership.py",
    "berth/sampling.py",
    "berth/vote.py",
    "berth/replicas.py",
    "berth/launching.py",
    "berth/pace.py",
    "berth/pattern.py",
    "berth/position.py",
    "berth/preamble.py",
    "berth/position_accelerate.py",
    "berth/position_lightning.py",
    "berth/registrar.py",
    "berth/relay.py",
    "berth/calling.py",
    "berth/command.py",
    "berth/executor.py",
    "berth/figures.py",
    "berth/job.py",
    "berth/packing.py",
    "berth/results.py",
    "berth/reporter.py",
    "berth/resume.py",
    "berth/snapshot.py",
    "berth/supervisor.py",
    "berth/task.py",
    "berth/trainers.py",
    "berth/watch.py",
    "watch/berth_become.py",
    "watch/berth_hooks.py",
    "watch/berth_preload.py",
    "watch/berth_program.py",
    "watch/berth_proxy.py",
    "watch/berth_standby.py",
    "watch/berth_supervisor.py",
    "watch/sitecustomize.py",
];
/// Python runs the `sitecustomize` that it finds here.
const WATCH: &str = "watch";
/// Tells it where the job's standby listens.
pub(super) const STANDBY: &str = "BERTH_STANDBY";
/// The directory that has to stay first on `PYTHONPATH`.
const HOOKS: &str = "BERTH_PYTHON_HOOKS";
/// With the value `1`, frameworks start their own processes as on a workstation. A job opts out with `0`.
const SINGLE_WORKER: &str = "BERTH_SINGLE_WORKER";
const SETS_PATH: &str = "PYTHONPATH=";
/// Words after which `NAME=VALUE` still sets a variable.
const BEFORE_ASSIGNMENTS: [&str; 12] = [
    "export",
    "env",
    "/usr/bin/env",
    "exec",
    "time",
    "if",
    "then",
    "else",
    "while",
    "until",
    "do",
    "{",
];

/// Writes the files that are not there yet, or are of another version.
pub(crate) fn unpack(directory: &Path) -> io::Result<()> {
    for (name, text) in FILES {
        let file = directory.join(name);
        if std::fs::read_to_string(&file).is_ok_and(|there| there == *text) {
            continue;
        }
        if let Some(parent) = file.parent() {
            std::fs::create_dir_all(parent)?;
        }
        // Tasks may be reading it.
        let new = file.with_extension("new");
        std::fs::write(&new, text)?;
        std::fs::rename(&new, &file)?;
    }
    Ok(())
}

/// Tells the hooks what kind of task this is. In a batch script, frameworks behave as under Slurm.
pub(super) fn describe(launch: &LaunchTask, env: &mut BTreeMap<String, String>) {
    if launch.batch.is_some() {
        return;
    }
    env.insert(
        "BERTH_SUBMIT_TIME_MS".into(),
        launch.submitted_ms.to_string(),
    );
    let is_single = match launch.group.independent {
        true => launch.rules.gpu_binding != GpuBinding::Node,
        false => launch.world_size == 1,
    };
    // uv takes `PYTHONPATH` from a file only if the variable is unset.
    let reads_env_file = !env.contains_key("PYTHONPATH")
        && (env.contains_key("UV_ENV_FILE")
            || launch
                .command
                .iter()
                .any(|text| text.contains("--env-file")));
    // The hooks test the size of each step of an allocation.
    if (is_single || launch.rules.allocation) && !reads_env_file {
        env.entry(SINGLE_WORKER.into()).or_insert("1".into());
    }
}

/// Lets Python find them if the task wants that.
pub(crate) fn offer(directory: &Path, env: &mut BTreeMap<String, String>) {
    let has_hooks = [STANDBY, "BERTH_GRADIENT_COMPRESSION"]
        .iter()
        .any(|name| env.contains_key(*name))
        || env.get(SINGLE_WORKER).is_some_and(|value| value == "1");
    if !has_hooks && env.get(PROGRESS).is_none_or(|value| value != "auto") {
        return;
    }
    let watch = directory.join(WATCH).display().to_string();
    env.insert(HOOKS.into(), watch.clone());
    let path = match env.get("PYTHONPATH").filter(|path| !path.is_empty()) {
        Some(path) => format!("{watch}:{path}"),
        None => watch,
    };
    env.insert("PYTHONPATH".into(), path);
}

/// The command with the hooks in front of each `PYTHONPATH` that it sets, if the task has hooks.
pub(super) fn keep_hooks(command: &[String], env: &BTreeMap<String, String>) -> Vec<String> {
    let mut command = command.to_vec();
    let (Some(hooks), Some((program, arguments))) = (env.get(HOOKS), command.split_first_mut())
    else {
        return command;
    };
    match (program.rsplit('/').next(), arguments) {
        (Some("sh" | "bash"), [flags, text, ..])
            if flags.starts_with('-') && flags.ends_with('c') =>
        {
            let places = path_values(&shell_words::split(text));
            for (at, separator) in places.into_iter().rev() {
                text.insert_str(at, &format!("\"${HOOKS}\"{separator}"));
            }
        }
        (Some("env"), words) => {
            for word in words.iter_mut().take_while(|word| word.contains('=')) {
                if let Some(&(at, separator)) = path_values(&[(0, word.as_str())]).first() {
                    word.insert_str(at, &format!("{hooks}{separator}"));
                }
            }
        }
        _ => {}
    }
    command
}

/// Where values of `PYTHONPATH` begin, and what goes between the hooks and each. An empty entry would mean the working directory.
fn path_values(words: &[(usize, &str)]) -> Vec<(usize, &'static str)> {
    let (mut places, mut may_assign) = (Vec::new(), true);
    for (at, word) in words {
        if let Some(value) = word.strip_prefix(SETS_PATH).filter(|_| may_assign) {
            let is_empty = matches!(value, "" | "''" | "\"\"");
            places.push((at + SETS_PATH.len(), if is_empty { "" } else { ":" }));
        }
        may_assign &= shell_words::is_assignment(word) || BEFORE_ASSIGNMENTS.contains(word);
        may_assign |= shell_words::is_operator(word);
    }
    places
}

/// `command` under the supervisor of watched checkpoints. With `-I -S`, no module of the job takes the place of one of Python's own.
pub(super) fn supervisor(directory: &Path, watch: &Watch, command: &[String]) -> Vec<String> {
    let script = directory.join(WATCH).join("berth_supervisor.py");
    let mut words = vec!["python3".to_owned(), "-I".to_owned(), "-S".to_owned()];
    words.push(script.display().to_string());
    words.push(format!("--watch={}", watch.pattern));
    if !watch.complete.is_empty() {
        words.push(format!("--complete={}", watch.complete));
    }
    words.push("--".to_owned());
    words.extend_from_slice(command);
    words
}

/// The command of a standby, but for its socket.
pub(crate) fn standby(directory: &Path, python: &str, recipe: &Path) -> Vec<String> {
    let script = directory.join(WATCH).join("berth_standby.py");
    vec![
        python.to_owned(),
        script.display().to_string(),
        recipe.display().to_string(),
    ]
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_command_that_sets_the_module_path_keeps_the_hooks() {
        let env = BTreeMap::from([(HOOKS.to_owned(), "/our hooks".to_owned())]);
        let printed = |words: &[&str]| {
            let written = Vec::from_iter(words.iter().map(|word| (*word).to_owned()));
            assert_eq!(keep_hooks(&written, &BTreeMap::new()), written);
            let words = keep_hooks(&written, &env);
            let done = Command::new(&words[0])
                .args(&words[1..])
                .envs(&env)
                .output();
            String::from_utf8(done.unwrap().stdout)
                .unwrap()
                .trim_end()
                .to_owned()
        };
        for (text, expected) in [
            ("PYTHONPATH=. printenv PYTHONPATH", "/our hooks:."),
            ("PYTHONPATH= printenv PYTHONPATH", "/our hooks"),
            (
                "cd / && A='é b' \\\n PYTHONPATH=\"$(pwd)\" printenv PYTHONPATH",
                "/our hooks:/",
            ),
            (
                "# it's\nexport PYTHONPATH=a:b; printenv PYTHONPATH",
                "/our hooks:a:b",
            ),
            (
                "echo PYTHONPATH=. '; PYTHONPATH=.'",
                "PYTHONPATH=. ; PYTHONPATH=.",
            ),
            ("cat <<E\nPYTHONPATH=.\nE", "PYTHONPATH=."),
        ] {
            assert_eq!(printed(&["/bin/sh", "-c", text]), expected, "{text}");
        }
        assert_eq!(
            printed(&["env", "A=1", "PYTHONPATH=.", "printenv", "PYTHONPATH"]),
            "/our hooks:."
        );
    }

    #[test]
    fn every_file_of_the_package_comes_along() {
        let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("../sdk/python/berth");
        for file in std::fs::read_dir(package).unwrap().flatten() {
            let name = format!("berth/{}", file.file_name().display());
            let known = FILES.iter().any(|(known, _)| *known == name);
            assert!(known || !name.ends_with(".py"), "{name}");
        }
    }

    #[test]
    fn python_starts_with_it_and_with_what_it_hides() {
        let dir = tempfile::tempdir().unwrap();
        let (ours, own) = (dir.path().join("ours"), dir.path().join("own"));
        unpack(&ours).unwrap();
        unpack(&ours).unwrap();
        std::fs::create_dir(&own).unwrap();
        std::fs::write(own.join("sitecustomize.py"), "print('own')").unwrap();
        let mut env: BTreeMap<String, String> = [
            (PROGRESS, "auto"),
            ("PYTHONPATH", own.to_str().unwrap()),
            ("BERTH_SOCKET", "/nowhere"),
        ]
        .map(|(name, value)| (name.into(), value.into()))
        .into();
        offer(&ours, &mut env);
        let script = "import berth, sys; print(len([f for f in sys.meta_path if type(f).__name__ == 'After']))";
        let run = Command::new("python3")
            .args(["-c", script])
            .envs(&env)
            .output();
        let run = run.unwrap();
        let told = String::from_utf8_lossy(&run.stdout).into_owned();
        assert_eq!(told, "own\n6\n", "{}", String::from_utf8_lossy(&run.stderr));
    }
}
