//! Rules for test programs: a crate links one, and no test lies where its manifest says that there is none.

use std::path::{Path, PathBuf};

use anyhow::Context;
use toml::{Table, Value};

/// A source file by its path in the crate, with its text.
type Source<'a> = (&'a Path, String);

pub(super) fn check(root: &Path, files: &[PathBuf]) -> anyhow::Result<Vec<String>> {
    let read = |file: &Path| {
        std::fs::read_to_string(root.join(file)).with_context(|| format!("{}", file.display()))
    };
    let mut all = Vec::new();
    for manifest in files.iter().filter(|file| file.ends_with("Cargo.toml")) {
        let table: Table = read(manifest)?.parse()?;
        let Some(home) = manifest.parent().filter(|_| table.contains_key("package")) else {
            continue;
        };
        let mut sources = Vec::new();
        for file in files {
            if let Ok(path) = file.strip_prefix(home)
                && (path.starts_with("src") || path.starts_with("tests"))
                && path.extension().is_some_and(|extension| extension == "rs")
            {
                sources.push((path, read(file)?));
            }
        }
        let found = faults(&table, &sources).into_iter();
        all.extend(found.map(|fault| format!("{}: {fault}", manifest.display())));
    }
    Ok(all)
}

fn faults(manifest: &Table, sources: &[Source<'_>]) -> Vec<String> {
    let mut faults = Vec::new();
    let paths = sources.iter().map(|(path, _)| *path);
    let programs: Vec<&Path> = paths.filter(|path| is_test_program(path)).collect();
    if programs.len() > 1 {
        faults.push(format!(
            "each of {programs:?} is linked by itself; make them modules of one tests/NAME/main.rs"
        ));
    }
    let is_off = |target: &Value, key| target.get(key) == Some(&Value::Boolean(false));
    let library_is_off = |key| manifest.get("lib").is_some_and(|lib| is_off(lib, key));
    let bins = manifest.get("bin").and_then(Value::as_array);
    let bins_are_off = bins.is_some_and(|bins| bins.iter().all(|bin| is_off(bin, "test")));
    for (path, text) in sources.iter().filter(|(path, _)| path.starts_with("src")) {
        let is_bin = *path == Path::new("src/main.rs") || path.starts_with("src/bin");
        let is_untested = if is_bin {
            bins_are_off
        } else {
            library_is_off("test")
        };
        let shown = path.display();
        if is_untested && has_test(text) {
            faults.push(format!("`test = false` hides the tests of {shown}"));
        }
        if library_is_off("doctest") && has_doc_test(text) {
            faults.push(format!("`doctest = false` hides the example in {shown}"));
        }
    }
    faults
}

/// As cargo finds them: `tests/NAME.rs` and `tests/NAME/main.rs`.
fn is_test_program(path: &Path) -> bool {
    let depth = path.iter().count();
    path.starts_with("tests") && (depth == 2 || depth == 3 && path.ends_with("main.rs"))
}

fn has_test(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim_start);
    lines.any(|line| line == "#[test]" || line.starts_with("#[tokio::test"))
}

fn has_doc_test(text: &str) -> bool {
    let fences = text.lines().filter_map(|line| {
        let line = line.trim_start();
        let doc = line.strip_prefix("///").or(line.strip_prefix("//!"))?;
        doc.trim().strip_prefix("```")
    });
    // Every other fence closes a block.
    fences.step_by(2).any(|kind| matches!(kind, "" | "rust"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(manifest: &str, sources: &[(&'static str, &str)]) -> usize {
        let source = |(path, text): &(&'static str, &str)| (Path::new(*path), (*text).to_owned());
        let sources: Vec<Source<'_>> = sources.iter().map(source).collect();
        faults(&manifest.parse().unwrap(), &sources).len()
    }

    #[test]
    fn a_second_test_program_is_a_fault_and_a_module_is_none() {
        let main = ("tests/all/main.rs", "");
        assert_eq!(count("", &[main, ("tests/all/more.rs", "")]), 0);
        assert_eq!(count("", &[main, ("tests/more.rs", "")]), 1);
    }

    #[test]
    fn tests_that_would_never_run_are_found() {
        let (lib, bin) = (("src/a.rs", "#[test]"), ("src/main.rs", "#[test]"));
        assert_eq!(count("", &[lib, bin]), 0);
        assert_eq!(count("lib.test = false", &[lib, bin]), 1);
        assert_eq!(count("[[bin]]\ntest = false", &[lib, bin]), 1);
        let example = ("src/a.rs", "/// ```\n/// f();\n/// ```");
        let picture = ("src/b.rs", "//! ```text\n//! a -> b\n//! ```");
        assert_eq!(count("lib.doctest = false", &[example, picture]), 1);
    }
}
