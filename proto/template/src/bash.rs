//! Texts for a shell are written for bash. `/bin/sh` is dash on Debian and Ubuntu, which passes over much of them and goes on.

use crate::shell::shell_text;

/// First words that bash has alone or takes differently.
const OF_THE_SHELL: [&str; 14] = [
    ".", "source", "time", "ulimit", "printf", "test", "read", "let", "declare", "shopt", "pushd",
    "exec", "command", "eval",
];

/// The command, by bash if it is a text for a shell and the node or image has bash.
pub(crate) fn where_needed(mut command: Vec<String>) -> Vec<String> {
    if let Some(text) = shell_text(&command).filter(|text| !is_plain(text)) {
        // Its `echo` reads backslashes as that of dash does. Without `--norc` it takes a socket at its input for a login.
        let bash = format!("bash --norc -O xpg_echo{} -c \"$1\" /bin/sh", flags(text));
        let either = format!("command -v bash > /dev/null && exec {bash}; exec /bin/sh -c \"$1\"");
        command.splice(2..2, [either, "sh".to_owned()]);
    }
    command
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

/// Those of a first line such as `#!/bin/bash -eu`, with a space in front.
fn flags(text: &str) -> String {
    let first = text.strip_prefix("#!").and_then(|rest| rest.lines().next());
    let letters = first.and_then(|line| line.split_whitespace().last()?.strip_prefix('-'));
    let letters = letters
        .filter(|letters| !letters.is_empty() && letters.chars().all(|c| "euxlE".contains(c)));
    letters.map_or(String::new(), |letters| format!(" -{letters}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(text: &str) -> Vec<String> {
        where_needed(["/bin/sh", "-c", text].map(String::from).into())
    }

    #[test]
    fn what_dash_would_get_wrong_is_run_by_bash() {
        for (text, printed) in [
            ("source /dev/null && [[ a == a ]] && echo {1..3}", "1 2 3\n"),
            ("(( 3 > 2 )) && echo $((2**10))", "1024\n"),
            ("trap 'echo saved' SIGUSR1; kill -USR1 $$", "saved\n"),
            ("echo -ne a", "a"),
            ("echo 'a\\tb'", "a\tb\n"),
            ("#!/bin/bash -e\necho first; false; echo second", "first\n"),
        ] {
            let words = command(text);
            let done = std::process::Command::new(&words[0])
                .args(&words[1..])
                .output();
            assert_eq!(
                String::from_utf8(done.unwrap().stdout).unwrap(),
                printed,
                "{text}"
            );
        }
    }

    #[test]
    fn a_program_and_its_arguments_need_no_bash() {
        assert_eq!(command("LR=0.1 python train.py --source=a/b\n").len(), 3);
        assert_eq!(command("./train.sh").len(), 5);
    }
}
