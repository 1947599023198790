//! Golden tests. Each `scripts/*.txt` holds blocks of commands, `----`, and the expected output. `UPDATE_GOLDEN=1`
//! rewrites the files; review the diff before committing.

use std::fs;
use std::path::PathBuf;

use crate::script::PlannerScript;

/// Runs every block and returns the script with the actual output filled in. A line `== title` starts a new cluster.
fn run_script(text: &str) -> String {
    let mut script = PlannerScript::new();
    let mut out = String::new();
    for block in text.trim_end().split("\n\n") {
        let input = block.split("----").next().unwrap_or_default();
        let mut printed = String::new();
        let mut has_commands = false;
        for line in input.lines() {
            out += line;
            out.push('\n');
            if line.starts_with("==") {
                script = PlannerScript::new();
            } else if !line.is_empty() && !line.starts_with('#') {
                has_commands = true;
                printed += &script.run_line(line);
            }
        }
        if has_commands {
            out += "----\n";
            out += &printed;
        }
        out.push('\n');
    }
    out.trim_end().to_owned() + "\n"
}

#[test]
fn scripts_match_golden_output() {
    // The policy crate's tests include this file too, with scripts of their own.
    let relative = concat!("tests/", env!("CARGO_CRATE_NAME"), "/scripts");
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(relative);
    let update = std::env::var_os("UPDATE_GOLDEN").is_some();
    let mut files: Vec<PathBuf> = fs::read_dir(&directory)
        .expect("the script directory exists")
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    files.sort();
    assert!(!files.is_empty(), "scripts are missing");

    for file in files {
        let text = fs::read_to_string(&file).expect("the script is readable");
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let actual = run_script(&text);
        if update {
            fs::write(&file, actual).expect("the script is writable");
            continue;
        }
        for (line_number, (actual, expected)) in (1..).zip(actual.lines().zip(text.lines())) {
            assert!(
                actual == expected,
                "{name}:{line_number}: expected\n  {expected}\nbut got\n  {actual}\n(UPDATE_GOLDEN=1 rewrites)"
            );
        }
        assert_eq!(
            actual.lines().count(),
            text.lines().count(),
            "{name}: the line counts differ"
        );
    }
}
