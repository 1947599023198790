//! Runs shell commands with bash, which is what users write them for. On Debian and Ubuntu `/bin/sh` is dash, which
//! skips much of bash's syntax and carries on.

use std::path::PathBuf;

/// Builtins that only bash has, or that behave differently in bash.
const SHELL_BUILTINS: [&str; 14] = [
    ".", "source", "time", "ulimit", "printf", "test", "read", "let", "declare", "shopt", "pushd",
    "exec", "command", "eval",
];
/// The option letters that are passed on from a script's shebang.
const SHEBANG_FLAGS: &str = "aefluvxEo";

/// Picks the shell inside the image, the only place where bash can be detected. Its arguments are the script and then
/// bash's options.
const IMAGE_WRAPPER: &str = r#"_text=$1; shift; command -v bash > /dev/null && exec bash "$@" -c "$_text" bash; exec /bin/sh -c "$_text""#;

#[derive(Clone, Debug, Default)]
pub(super) enum BashLocation {
    #[default]
    Unavailable,
    At(PathBuf),
    /// The task runs in an image, which may or may not have bash.
    InImage,
}

/// The script of a `/bin/sh -c` command, unless any shell would run it alike.
pub(super) fn script_needing_bash(command: &[String]) -> Option<&str> {
    match command {
        [shell, flag, script]
            if shell == "/bin/sh" && flag == "-c" && !is_simple_command(script) =>
        {
            Some(script)
        }
        _ => None,
    }
}

/// Rewrites a command to use bash, if it needs bash and that is available.
pub(super) fn rewrite_command(command: &[String], bash: &BashLocation) -> Vec<String> {
    let Some(script) = script_needing_bash(command) else {
        return command.to_vec();
    };
    // Without `--norc`, bash takes a socket on stdin for a remote login.
    let mut options = vec!["--norc"];
    options.extend(shebang_options(script));
    let words = match bash {
        BashLocation::Unavailable => return command.to_vec(),
        BashLocation::At(file) => {
            let file = file.to_str().unwrap_or("bash");
            // The word after the script becomes `$0`.
            [&[file], &options[..], &["-c", script, "bash"]].concat()
        }
        BashLocation::InImage => [
            &["/bin/sh", "-c", IMAGE_WRAPPER, "sh", script],
            &options[..],
        ]
        .concat(),
    };
    words.into_iter().map(String::from).collect()
}

/// Whether the script is just a program and its arguments, which every shell runs alike and dash starts faster.
fn is_simple_command(script: &str) -> bool {
    let is_literal = |c: char| c.is_alphanumeric() || " -_=./:,@%".contains(c);
    let program = script
        .split(' ')
        .find(|word| !word.is_empty() && !word.contains('='));
    // A script without `#!` is read by the shell that starts it.
    let depends_on_shell =
        |program: &str| SHELL_BUILTINS.contains(&program) || program.contains('/');
    // Dash's `echo` prints options such as `-e` instead of obeying them.
    script.trim_end().chars().all(is_literal)
        && !program.is_some_and(depends_on_shell)
        && !script.starts_with("echo -")
}

/// The options from a shebang such as `#!/bin/bash -euo pipefail`. Unless the shebang names bash, `echo` is made to
/// interpret backslashes as in dash.
fn shebang_options(script: &str) -> Vec<&str> {
    let shebang = script
        .strip_prefix("#!")
        .and_then(|rest| rest.lines().next());
    let words = shebang.unwrap_or_default().split_whitespace();
    let mut words = words.skip_while(|word| !word.ends_with("sh"));
    let mut options = match words.next() {
        Some(shell) if shell.ends_with("bash") => Vec::new(),
        _ => vec!["-O", "xpg_echo"],
    };
    while let Some(word) = words.next() {
        let letters = word.strip_prefix('-').unwrap_or_default();
        if !letters.is_empty() && letters.chars().all(|c| SHEBANG_FLAGS.contains(c)) {
            options.push(word);
            // `-o` takes the next word as its value.
            if letters.contains('o') {
                options.push(words.next().unwrap_or_default());
            }
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn shell(script: &str) -> [String; 3] {
        ["/bin/sh", "-c", script].map(String::from)
    }

    fn stdout_of(script: &str, bash: &BashLocation, path: &str) -> String {
        let words = rewrite_command(&shell(script), bash);
        let mut program = Command::new(&words[0]);
        let output = program.args(&words[1..]).env("PATH", path).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    }

    #[test]
    fn bashisms_are_run_by_bash() {
        for bash in [BashLocation::At("/bin/bash".into()), BashLocation::InImage] {
            for (script, expected) in [
                ("source /dev/null && [[ a == a ]] && echo {1..3}", "1 2 3\n"),
                ("(( 3 > 2 )) && echo $((2**10))", "1024\n"),
                ("trap 'echo saved' SIGUSR1; kill -USR1 $$", "saved\n"),
                ("echo -ne a", "a"),
                ("echo 'a\\tb' $#", "a\tb 0\n"),
                (
                    "#!/bin/bash -e -x\necho first; false; echo second",
                    "first\n",
                ),
                (
                    "#!/usr/bin/env -S bash -euo pipefail\necho 1; false | cat; echo 2",
                    "1\n",
                ),
                ("#!/bin/bash\necho '\\beta' $(dirname $0)", "\\beta .\n"),
            ] {
                let stdout = stdout_of(script, &bash, "/usr/bin:/bin");
                assert_eq!(stdout, expected, "{script}");
            }
        }
    }

    #[test]
    fn script_falls_back_to_sh_without_bash() {
        for bash in [BashLocation::Unavailable, BashLocation::InImage] {
            assert_eq!(stdout_of("echo $((1 + 2))", &bash, "/absent"), "3\n");
        }
    }

    #[test]
    fn simple_command_needs_no_bash() {
        assert!(script_needing_bash(&shell("LR=0.1 python train.py --source=a/b\n")).is_none());
        assert!(script_needing_bash(&shell("./train.sh")).is_some());
    }
}
