//! A `console` block: commands after `$ `, each followed by what it prints.

use berth_tests::wait;

use super::shell::Shell;

/// Within a line it stands for any text, and as a line for any number of lines.
const ANY: &str = "...";
/// Commands of `berth` that only look. A reader repeats them until the cluster has caught up, and so does the test.
const LOOKING: [&str; 7] = ["job", "jobs", "logs", "masters", "nodes", "why", "workflow"];

struct Step<'a> {
    command: String,
    expected: Vec<&'a str>,
}

/// Runs the commands. Each must print what the block shows, and succeed unless `echo $?` shows its exit code.
pub(super) fn replay(block: &str, shell: &mut Shell) -> Result<(), String> {
    let steps = parse(block)?;
    for (index, Step { command, expected }) in steps.iter().enumerate() {
        let may_fail = steps.get(index + 1).is_some_and(|s| s.command == "echo $?");
        let words: Vec<&str> = command.split(' ').collect();
        let only_looks = matches!(words[..], ["berth", verb, ..] if LOOKING.contains(&verb));
        let mut run = || {
            let ran = shell.run(command)?;
            let printed: Vec<&str> = ran.output.lines().collect();
            if (ran.succeeded || may_fail) && lines_match(expected, &printed) {
                return Ok(());
            }
            let end = if ran.succeeded { "succeeded" } else { "failed" };
            let (printed, shown) = (&ran.output, expected.join("\n"));
            Err(format!(
                "`{command}` {end}, and printed:\n{printed}\nThe page shows:\n{shown}"
            ))
        };
        if !only_looks || wait::blocking(command, || run().ok()).is_err() {
            run()?;
        }
    }
    Ok(())
}

fn parse(block: &str) -> Result<Vec<Step<'_>>, String> {
    let mut steps: Vec<Step> = Vec::new();
    let mut here_document_end = None;
    for line in block.lines() {
        match (here_document_end, line.strip_prefix("$ "), steps.last_mut()) {
            (Some(end), _, Some(step)) => {
                step.command += &format!("\n{line}");
                here_document_end = (line != end).then_some(end);
            }
            (_, Some(command), _) => {
                here_document_end = command.split_once("<<").map(|(_, end)| end);
                steps.push(Step {
                    command: command.to_owned(),
                    expected: Vec::new(),
                });
            }
            (_, None, Some(step)) => step.expected.push(line),
            (_, None, None) => return Err(format!("`{line}` does not begin with `$ `")),
        }
    }
    Ok(steps)
}

fn lines_match(expected: &[&str], printed: &[&str]) -> bool {
    match (expected, printed) {
        ([], printed) => printed.is_empty(),
        ([ANY, rest @ ..], _) => (0..=printed.len()).any(|n| lines_match(rest, &printed[n..])),
        ([line, rest @ ..], [first, others @ ..]) => {
            text_matches(&squeeze(line), &squeeze(first)) && lines_match(rest, others)
        }
        (_, []) => false,
    }
}

/// The width of a column depends on what varies in it.
fn squeeze(line: &str) -> String {
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn text_matches(pattern: &str, text: &str) -> bool {
    let Some((head, tail)) = pattern.split_once(ANY) else {
        return pattern == text;
    };
    text.strip_prefix(head).is_some_and(|rest| {
        let mut ends = (0..=rest.len()).filter_map(|start| rest.get(start..));
        ends.any(|end| text_matches(tail, end))
    })
}

#[test]
fn only_dots_stand_for_what_varies() {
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
        let found = lines_match(&lines(expected), &lines(printed));
        assert_eq!(found, matches, "{expected:?} and {printed:?}");
    }
}

#[test]
fn a_wrong_output_or_a_hidden_failure_fails_the_page() {
    let mut shell = Shell::start();
    let good = "$ x=1\n$ cat <<END\nis $x\nEND\nis 1\n$ false\n$ echo $?\n1\n";
    replay(good, &mut shell).unwrap();
    for bad in ["$ echo a\nb\n", "$ echo a\n", "$ false\n...\n", "echo a\n"] {
        assert!(replay(bad, &mut shell).is_err(), "{bad}");
    }
}
