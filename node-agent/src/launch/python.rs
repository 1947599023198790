//! Gives a task's Python programs Berth's hooks, through `PYTHONPATH`. Also builds the commands for the checkpoint
//! supervisor and for standbys, the preloaded interpreters that make a job start faster.

use std::collections::BTreeMap;
use std::path::Path;

use berth_agent_protocol::LaunchTask;
use berth_proto::env_vars::PROGRESS;
use berth_types::{CheckpointWatch, GpuBinding, shell_words};

/// Python runs the `sitecustomize` that it finds here.
const HOOKS_DIR: &str = "hooks";
/// Gives the hooks the path of the job's standby socket.
pub(super) const STANDBY_VARIABLE: &str = "BERTH_STANDBY";
/// Names the directory that must stay first on `PYTHONPATH`.
const HOOKS_VARIABLE: &str = "BERTH_PYTHON_HOOKS";
/// With the value `1`, frameworks start their own processes as on a workstation. A job opts out with `0`.
const SINGLE_WORKER: &str = "BERTH_SINGLE_WORKER";
const PATH_ASSIGNMENT: &str = "PYTHONPATH=";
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

/// Tells the hooks what kind of task this is. Those that change what a framework does skip batch jobs, which behave as
/// under Slurm.
pub(super) fn set_task_variables(launch: &LaunchTask, env: &mut BTreeMap<String, String>) {
    // uv takes `PYTHONPATH` from a file only if the variable is unset, and enabling the hooks would set it.
    let is_env_file_option = |arg: &String| arg.contains("--env-file");
    let reads_env_file = !env.contains_key("PYTHONPATH")
        && (env.contains_key("UV_ENV_FILE") || launch.command.iter().any(is_env_file_option));
    if launch.has_default_hooks && !reads_env_file {
        env.entry(PROGRESS.into()).or_insert("auto".into());
    }
    if launch.batch.is_some() {
        return;
    }
    env.insert(
        "BERTH_SUBMIT_TIME_MS".into(),
        launch.submitted_ms.to_string(),
    );
    // An independent task works alone, unless it shares the node's GPUs and picks its own by `LOCAL_RANK`.
    let is_single = if launch.group.independent {
        launch.rules.gpu_binding != GpuBinding::Node
    } else {
        launch.world_size == 1
    };
    // In an allocation, the hooks themselves check whether each step has a single worker.
    if (is_single || launch.rules.allocation) && !reads_env_file {
        env.entry(SINGLE_WORKER.into()).or_insert("1".into());
    }
}

/// Puts the hooks first on `PYTHONPATH` if the task uses a feature that needs them.
pub(crate) fn enable_hooks(directory: &Path, env: &mut BTreeMap<String, String>) {
    let needs_hooks = env.contains_key(STANDBY_VARIABLE)
        || env.contains_key("BERTH_GRADIENT_COMPRESSION")
        || env.get(SINGLE_WORKER).is_some_and(|value| value == "1")
        || env.get(PROGRESS).is_some_and(|value| value == "auto");
    if !needs_hooks {
        return;
    }
    let hooks_dir = directory.join(HOOKS_DIR).display().to_string();
    env.insert(HOOKS_VARIABLE.into(), hooks_dir.clone());
    let path = match env.get("PYTHONPATH").filter(|path| !path.is_empty()) {
        Some(path) => format!("{hooks_dir}:{path}"),
        None => hooks_dir,
    };
    env.insert("PYTHONPATH".into(), path);
}

/// Rewrites each `PYTHONPATH=` assignment in the command so that the hooks stay first, if the task has hooks.
pub(super) fn keep_hooks(command: &[String], env: &BTreeMap<String, String>) -> Vec<String> {
    let mut command = command.to_vec();
    let Some(hooks) = env.get(HOOKS_VARIABLE) else {
        return command;
    };
    let Some((program, arguments)) = command.split_first_mut() else {
        return command;
    };
    match (program.rsplit('/').next(), arguments) {
        (Some("sh" | "bash"), [flags, text, ..])
            if flags.starts_with('-') && flags.ends_with('c') =>
        {
            let insertions = find_path_assignments(&shell_words::split(text));
            // Insert from the back, so that earlier offsets stay valid.
            for (offset, separator) in insertions.into_iter().rev() {
                text.insert_str(offset, &format!("\"${HOOKS_VARIABLE}\"{separator}"));
            }
        }
        (Some("env"), words) => {
            for word in words.iter_mut().take_while(|word| word.contains('=')) {
                if let Some(&(offset, separator)) =
                    find_path_assignments(&[(0, word.as_str())]).first()
                {
                    word.insert_str(offset, &format!("{hooks}{separator}"));
                }
            }
        }
        _ => {}
    }
    command
}

/// The offset of each value assigned to `PYTHONPATH`, and the separator to insert after the hooks. An empty value gets
/// none, since an empty entry means the working directory.
fn find_path_assignments(words: &[(usize, &str)]) -> Vec<(usize, &'static str)> {
    let mut insertions = Vec::new();
    let mut may_assign = true;
    for (offset, word) in words {
        if let Some(value) = word.strip_prefix(PATH_ASSIGNMENT)
            && may_assign
        {
            let separator = match value {
                "" | "''" | "\"\"" => "",
                _ => ":",
            };
            insertions.push((offset + PATH_ASSIGNMENT.len(), separator));
        }
        // Assignments are valid from the start of a command up to its program's name.
        if shell_words::is_operator(word) {
            may_assign = true;
        } else if !shell_words::is_assignment(word) && !BEFORE_ASSIGNMENTS.contains(word) {
            may_assign = false;
        }
    }
    insertions
}

/// Wraps `command` in the supervisor for watched checkpoints. `-I -S` keeps the job's modules from shadowing the
/// standard library.
pub(super) fn supervisor_command(
    directory: &Path,
    watch: &CheckpointWatch,
    command: &[String],
) -> Vec<String> {
    let script = directory.join(HOOKS_DIR).join("berth_supervisor.py");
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

/// The command that starts a standby. The caller appends the socket path.
pub(crate) fn standby_command(directory: &Path, python: &str, recipe: &Path) -> Vec<String> {
    let script = directory.join(HOOKS_DIR).join("berth_standby.py");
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
    use crate::launch::python_files::unpack;

    #[test]
    fn command_that_sets_pythonpath_keeps_hooks() {
        let env = BTreeMap::from([(HOOKS_VARIABLE.to_owned(), "/our hooks".to_owned())]);
        let stdout_of = |words: &[&str]| {
            let written: Vec<_> = words.iter().map(|word| (*word).to_owned()).collect();
            assert_eq!(keep_hooks(&written, &BTreeMap::new()), written);
            let words = keep_hooks(&written, &env);
            let output = Command::new(&words[0])
                .args(&words[1..])
                .envs(&env)
                .output();
            let stdout = String::from_utf8(output.unwrap().stdout).unwrap();
            stdout.trim_end().to_owned()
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
            assert_eq!(stdout_of(&["/bin/sh", "-c", text]), expected, "{text}");
        }
        assert_eq!(
            stdout_of(&["env", "A=1", "PYTHONPATH=.", "printenv", "PYTHONPATH"]),
            "/our hooks:."
        );
    }

    #[test]
    fn hooks_load_and_chain_to_user_sitecustomize() {
        let dir = tempfile::tempdir().unwrap();
        let bundled = dir.path().join("ours");
        let user_dir = dir.path().join("own");
        unpack(&bundled).unwrap();
        // Unpacking again, as a restarted agent does, is harmless.
        unpack(&bundled).unwrap();
        std::fs::create_dir(&user_dir).unwrap();
        std::fs::write(user_dir.join("sitecustomize.py"), "print('own')").unwrap();
        let mut env: BTreeMap<String, String> = [
            (PROGRESS, "auto"),
            ("PYTHONPATH", user_dir.to_str().unwrap()),
            ("BERTH_SOCKET", "/nowhere"),
        ]
        .map(|(name, value)| (name.into(), value.into()))
        .into();
        enable_hooks(&bundled, &mut env);
        let script = "import berth, berth_hooks.hook as h; print(berth.__name__, len(h.HOOKS) > 9)";
        let run = Command::new("python3")
            .args(["-c", script])
            .envs(&env)
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&run.stderr);
        let stdout = String::from_utf8_lossy(&run.stdout);
        assert_eq!((&*stdout, &*stderr), ("own\nberth True\n", ""));
    }
}
