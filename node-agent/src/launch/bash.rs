//! Texts for a shell are written for bash. `/bin/sh` is dash on Debian and Ubuntu, which passes over much of them and goes on.

use std::path::PathBuf;

/// First words that bash has alone or takes differently.
const OF_THE_SHELL: [&str; 14] = [
    ".", "source", "time", "ulimit", "printf", "test", "read", "let", "declare", "shopt", "pushd",
    "exec", "command", "eval",
];

/// Only the image knows whether it has bash. The arguments are the text, and then those of bash.
const IN_IMAGE: &str = r#"_text=$1; shift; command -v bash > /dev/null && exec bash "$@" -c "$_text" bash; exec /bin/sh -c "$_text""#;

/// What a task has of bash.
#[derive(Clone, Debug, Default)]
pub(super) enum Bash {
    #[default]
    None,
    At(PathBuf),
    OfImage,
}

/// The text of a command that is one for bash.
pub(super) fn text_of(command: &[String]) -> Option<&str> {
    match command {
        [shell, flag, text] if shell == "/bin/sh" && flag == "-c" && !is_plain(text) => Some(text),
        _ => None,
    }
}

/// The command, by bash if it is a text for that.
pub(super) fn command(command: &[String], bash: &Bash) -> Vec<String> {
    let Some(text) = text_of(command) else {
        return command.to_vec();
    };
    // Without `--norc` it takes a socket at its input for a login.
    let mut options = vec!["--norc"];
    options.extend(options_of(text));
    let words = match bash {
        Bash::None => return command.to_vec(),
        Bash::At(file) => {
            let file = file.to_str().unwrap_or("bash");
            [&[file], &options[..], &["-c", text, "bash"]].concat()
        }
        Bash::OfImage => [&["/bin/sh", "-c", IN_IMAGE, "sh", text], &options[..]].concat(),
    };
    words.into_iter().map(String::from).collect()
}

/// A program and its arguments, which every shell starts alike, and dash sooner.
fn is_plain(text: &str) -> bool {
    let is_letter = |c: char| c.is_alphanumeric() || " -_=./:,@%".contains(c);
    let program = text
        .split(' ')
        .find(|word| !word.is_empty() && !word.contains('='));
    // A script without `#!` is read by the shell that starts it.
    let is_shells = |program: &str| OF_THE_SHELL.contains(&program) || program.contains('/');
    text.trim_end().chars().all(is_letter)
        && !program.is_some_and(is_shells)
        && !text.starts_with("echo -")
}

/// Those of a first line such as `#!/bin/bash -euo pipefail`. Unless that names bash, `echo` reads backslashes as that of dash does.
fn options_of(text: &str) -> Vec<&str> {
    let first = text.strip_prefix("#!").and_then(|rest| rest.lines().next());
    let words = first.unwrap_or_default().split_whitespace();
    let mut words = words.skip_while(|word| !word.ends_with("sh"));
    let mut options = match words.next() {
        Some(shell) if shell.ends_with("bash") => Vec::new(),
        _ => vec!["-O", "xpg_echo"],
    };
    while let Some(word) = words.next() {
        let letters = word.strip_prefix('-').unwrap_or_default();
        if !letters.is_empty() && letters.chars().all(|c| "aefluvxEo".contains(c)) {
            options.push(word);
            options.extend(
                letters
                    .contains('o')
                    .then(|| words.next().unwrap_or_default()),
            );
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn shell(text: &str) -> [String; 3] {
        ["/bin/sh", "-c", text].map(String::from)
    }

    fn printed(text: &str, bash: &Bash, path: &str) -> String {
        let words = command(&shell(text), bash);
        let mut program = Command::new(&words[0]);
        let output = program.args(&words[1..]).env("PATH", path).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    }

    #[test]
    fn what_dash_would_get_wrong_is_run_by_bash() {
        for bash in [Bash::At("/bin/bash".into()), Bash::OfImage] {
            for (text, expected) in [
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
                assert_eq!(printed(text, &bash, "/usr/bin:/bin"), expected, "{text}");
            }
        }
    }

    #[test]
    fn without_bash_the_text_goes_to_sh() {
        for bash in [Bash::None, Bash::OfImage] {
            assert_eq!(printed("echo $((1 + 2))", &bash, "/absent"), "3\n");
        }
    }

    #[test]
    fn a_program_and_its_arguments_need_no_bash() {
        assert!(text_of(&shell("LR=0.1 python train.py --source=a/b\n")).is_none());
        assert!(text_of(&shell("./train.sh")).is_some());
    }
}
