//! Runs `console` blocks, which consist of commands after `$ `, each followed by its expected output.

use berth_tests::wait;

use super::shell::{BashSession, ShellOutput};

/// Matches any text within a line or, as a whole line, any number of lines.
const WILDCARD: &str = "...";
/// Subcommands that the test retries until the cluster has caught up, as a reader would.
const READ_ONLY_COMMANDS: [&str; 7] =
    ["job", "jobs", "logs", "masters", "nodes", "why", "workflow"];

struct TranscriptStep<'a> {
    command: String,
    expected: Vec<&'a str>,
}

impl TranscriptStep<'_> {
    fn is_read_only(&self) -> bool {
        let words: Vec<&str> = self.command.split(' ').collect();
        matches!(words[..], ["berth", verb, ..] if READ_ONLY_COMMANDS.contains(&verb))
    }

    fn run(&self, shell: &mut BashSession, may_fail: bool) -> Result<(), String> {
        let ShellOutput { succeeded, output } = shell.run(&self.command)?;
        let printed: Vec<&str> = output.lines().collect();
        if (succeeded || may_fail) && lines_match(&self.expected, &printed) {
            return Ok(());
        }
        let outcome = if succeeded { "succeeded" } else { "failed" };
        Err(format!(
            "`{}` {outcome}, and printed:\n{output}\nThe page shows:\n{}",
            self.command,
            self.expected.join("\n")
        ))
    }
}

/// Runs the commands. Each must print what the block shows, and succeed unless `echo $?` shows its exit code.
pub(super) fn replay(block: &str, shell: &mut BashSession) -> Result<(), String> {
    let steps = parse(block)?;
    for (index, step) in steps.iter().enumerate() {
        let may_fail = steps.get(index + 1).is_some_and(|s| s.command == "echo $?");
        if step.is_read_only() {
            let retried = wait::until_blocking(&step.command, || step.run(shell, may_fail).ok());
            if retried.is_ok() {
                continue;
            }
        }
        // If the retries timed out, this last run supplies the error.
        step.run(shell, may_fail)?;
    }
    Ok(())
}

fn parse(block: &str) -> Result<Vec<TranscriptStep<'_>>, String> {
    let mut steps: Vec<TranscriptStep> = Vec::new();
    let mut here_document_end: Option<&str> = None;
    for line in block.lines() {
        if let Some(end) = here_document_end
            && let Some(step) = steps.last_mut()
        {
            step.command += &format!("\n{line}");
            if line == end {
                here_document_end = None;
            }
        } else if let Some(command) = line.strip_prefix("$ ") {
            here_document_end = command.split_once("<<").map(|(_, end)| end);
            steps.push(TranscriptStep {
                command: command.to_owned(),
                expected: Vec::new(),
            });
        } else if let Some(step) = steps.last_mut() {
            step.expected.push(line);
        } else {
            return Err(format!("`{line}` does not begin with `$ `"));
        }
    }
    Ok(steps)
}

fn lines_match(expected: &[&str], printed: &[&str]) -> bool {
    match (expected, printed) {
        ([], printed) => printed.is_empty(),
        ([WILDCARD, rest @ ..], _) => (0..=printed.len()).any(|n| lines_match(rest, &printed[n..])),
        ([line, rest @ ..], [first, others @ ..]) => {
            text_matches(&collapse_spaces(line), &collapse_spaces(first))
                && lines_match(rest, others)
        }
        (_, []) => false,
    }
}

/// Spacing is ignored, because column widths depend on values that vary.
fn collapse_spaces(line: &str) -> String {
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn text_matches(pattern: &str, text: &str) -> bool {
    let Some((head, tail)) = pattern.split_once(WILDCARD) else {
        return pattern == text;
    };
    text.strip_prefix(head).is_some_and(|rest| {
        let mut suffixes = (0..=rest.len()).filter_map(|start| rest.get(start..));
        suffixes.any(|suffix| text_matches(tail, suffix))
    })
}

#[test]
fn only_wildcards_match_varying_output() {
    for (expected, printed, matches) in [
        ("a  ...  c", "a b b c", true),
        ("a ... c", "a b d", false),
        ("a\n...\nd", "a\nb\nc\nd", true),
        ("a\n...\nd", "a\nd", true),
        ("a\n...\nd", "a\nb", false),
        ("a ...", "a b\nc", false),
        ("", "a", false),
        ("a", "", false),
    ] {
        let lines = |text: &'static str| text.lines().collect::<Vec<_>>();
        let actual = lines_match(&lines(expected), &lines(printed));
        assert_eq!(actual, matches, "{expected:?} and {printed:?}");
    }
}

#[test]
fn wrong_output_or_hidden_failure_fails_the_page() {
    let mut shell = BashSession::start();
    let good = "$ x=1\n$ cat <<END\nis $x\nEND\nis 1\n$ false\n$ echo $?\n1\n";
    replay(good, &mut shell).unwrap();
    for bad in ["$ echo a\nb\n", "$ echo a\n", "$ false\n...\n", "echo a\n"] {
        assert!(replay(bad, &mut shell).is_err(), "{bad}");
    }
}
