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
            }
            if line.is_empty() || line.starts_with('#') || line.starts_with("==") {
                continue;
            }
            has_commands = true;
            printed += &script.run_line(line);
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
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(concat!(
        "tests/",
        env!("CARGO_CRATE_NAME"),
        "/scripts"
    ));
    let update = std::env::var_os("UPDATE_GOLDEN").is_some();
    let mut files: Vec<PathBuf> = fs::read_dir(&directory)
        .expect("the directory of scripts")
        .map(|entry| entry.expect("readable").path())
        .filter(|path| path.extension().is_some_and(|e| e == "txt"))
        .collect();
    files.sort();
    assert!(!files.is_empty(), "scripts are missing");
    for file in files {
        let text = fs::read_to_string(&file).expect("readable");
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let actual = run_script(&text);
        if update {
            fs::write(&file, actual).expect("writable");
            continue;
        }
        let mut pairs = (1..).zip(actual.lines().zip(text.lines()));
        if let Some((line_number, (actual, expected))) = pairs.find(|(_, (a, b))| a != b) {
            panic!(
                "{name}:{line_number}: expected\n  {expected}\nbut got\n  {actual}\n(UPDATE_GOLDEN=1 rewrites)"
            );
        }
        assert_eq!(
            actual.lines().count(),
            text.lines().count(),
            "{name}: length"
        );
    }
}
