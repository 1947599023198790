//! Runs the golden scripts in `tests/scripts/*.txt`. Each block has commands, a `----` line and the expected output.
//! `UPDATE_GOLDEN=1` rewrites the files; review the diff before committing it.

use std::fs;
use std::path::PathBuf;

use crate::script::LifecycleScript;

/// Runs every block of a script and returns the file's text with the actual output filled in.
fn run_script(text: &str) -> String {
    let mut script = LifecycleScript::new();
    let mut rewritten = String::new();
    for block in text.trim_end().split("\n\n") {
        let input = block.split("----").next().unwrap_or_default();
        let mut output = String::new();
        let mut has_commands = false;
        for line in input.lines() {
            rewritten += line;
            rewritten.push('\n');
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            has_commands = true;
            output += &script.run_line(line);
        }
        if has_commands {
            rewritten += "----\n";
            rewritten += &output;
        }
        rewritten.push('\n');
    }
    rewritten.trim_end().to_owned() + "\n"
}

#[test]
fn scripts_match_golden_output() {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let update = std::env::var_os("UPDATE_GOLDEN").is_some();
    let mut files: Vec<PathBuf> = fs::read_dir(&directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|e| e == "txt"))
        .collect();
    files.sort();
    // Without this check, the test would pass if the scripts were moved.
    assert!(files.len() >= 9, "scripts are missing: {files:?}");

    for file in files {
        let text = fs::read_to_string(&file).unwrap();
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let actual = run_script(&text);
        if update {
            fs::write(&file, actual).unwrap();
            continue;
        }
        for (line_number, (actual, expected)) in (1..).zip(actual.lines().zip(text.lines())) {
            assert_eq!(
                actual, expected,
                "{name}:{line_number} differs (UPDATE_GOLDEN=1 rewrites it)"
            );
        }
        assert_eq!(
            actual.lines().count(),
            text.lines().count(),
            "{name}: the number of lines differs"
        );
    }
}
