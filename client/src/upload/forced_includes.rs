//! Files that are uploaded although `.gitignore` excludes them: those that git tracks, and those that a `!` rule in
//! `.berthignore` includes.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use ignore::WalkBuilder;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

/// Returns the forced includes that are not `listed` yet, relative to `root`. Each walked directory adds at most
/// `limit`.
pub(super) fn find(
    root: &Path,
    listed: &BTreeSet<&Path>,
    limit: usize,
    warnings: &mut Vec<String>,
) -> BTreeSet<PathBuf> {
    let mut rules = BerthignoreRules {
        root,
        by_directory: BTreeMap::new(),
    };
    let mut found = tracked_by_git(root, warnings);
    found.retain(|name| !listed.contains(name.as_path()) && rules.includes(name) != Some(false));
    let files = listed.iter().filter(|name| name.ends_with(".berthignore"));
    let mut dirs: BTreeSet<&Path> = files.filter_map(|name| name.parent()).collect();
    dirs.insert(Path::new(""));
    let starts = dirs
        .iter()
        .flat_map(|dir| include_roots(root, dir, listed, warnings));
    for start in BTreeSet::from_iter(starts) {
        let walk = WalkBuilder::new(root.join(start))
            .standard_filters(false)
            .build();
        let files = walk
            .flatten()
            .filter(|entry| entry.file_type().is_some_and(|kind| !kind.is_dir()));
        let names =
            files.filter_map(|entry| Some(entry.path().strip_prefix(root).ok()?.to_owned()));
        // In a directory that was walked, the ordinary rules have already been applied.
        let is_unwalked = |name: &PathBuf| {
            name.parent()
                .is_some_and(|dir| dir != Path::new("") && !listed.contains(dir))
        };
        found.extend(
            names
                .filter(|name| is_unwalked(name) && rules.includes(name) == Some(true))
                .take(limit),
        );
    }
    found
}

/// Returns the files that git tracks. Empty outside a repository.
fn tracked_by_git(root: &Path, warnings: &mut Vec<String>) -> BTreeSet<PathBuf> {
    let mut git = Command::new("git");
    git.current_dir(root)
        .args(["ls-files", "-z", "--cached", "--recurse-submodules"]);
    let output = git.output().map_err(|error| error.to_string());
    let listed = output.and_then(|output| match output.status.success() {
        true => Ok(output.stdout),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    });
    let listed = listed.unwrap_or_else(|error| {
        let error = error.lines().next().unwrap_or_default();
        let warning = format!(
            "files that git tracks and ignores stay behind, since git does not list them: {error}"
        );
        warnings.extend(super::repository_of(root).map(|_| warning));
        Vec::new()
    });
    let names = listed
        .split(|byte| *byte == 0)
        .map(|name| PathBuf::from(OsStr::from_bytes(name)));
    names
        .filter(|name| {
            root.join(name)
                .symlink_metadata()
                .is_ok_and(|metadata| !metadata.is_dir())
        })
        .collect()
}

/// Warns about submodules that are not checked out.
pub(super) fn warn_empty_submodules(root: &Path, warnings: &mut Vec<String>) {
    let Some(top) = super::repository_of(root) else {
        return;
    };
    let text = std::fs::read_to_string(top.join(".gitmodules")).unwrap_or_default();
    let keys = text.lines().filter_map(|line| line.split_once('='));
    for (_, name) in keys.filter(|(key, _)| key.trim() == "path") {
        let (name, path) = (name.trim(), top.join(name.trim()));
        if path.starts_with(root)
            && path
                .read_dir()
                .is_ok_and(|mut files| files.next().is_none())
        {
            warnings.push(format!(
                "the submodule {name} is empty; `git submodule update --init` fills it"
            ));
        }
    }
}

/// Returns the paths of the `!` rules in a directory's `.berthignore`, up to their first wildcard.
fn include_roots(
    root: &Path,
    dir: &Path,
    listed: &BTreeSet<&Path>,
    warnings: &mut Vec<String>,
) -> BTreeSet<PathBuf> {
    let text = std::fs::read_to_string(root.join(dir).join(".berthignore")).unwrap_or_default();
    let rules = text
        .trim_start_matches('\u{feff}')
        .lines()
        .filter_map(|line| line.trim_end().strip_prefix('!'));
    let is_fixed = |part: &&str| !part.contains(['*', '?', '[', '\\']) && *part != "..";
    let starts = rules.map(|rule| {
        let start = PathBuf::from_iter(rule.trim_start_matches('/').split('/').take_while(is_fixed));
        let leads_nowhere = start == Path::new("") || !root.join(dir).join(&start).exists();
        if leads_nowhere && !matches_any(dir, rule, listed) {
            warnings.push(format!("`!{rule}` in .berthignore takes nothing along; for files in an ignored directory, begin the rule with its name"));
        }
        start
    });
    starts
        .filter(|start| start != Path::new(""))
        .map(|start| dir.join(start))
        .collect()
}

fn matches_any(dir: &Path, rule: &str, names: &BTreeSet<&Path>) -> bool {
    let mut names = names.iter().filter_map(|name| name.strip_prefix(dir).ok());
    let mut matcher = GitignoreBuilder::new("");
    let matcher = matcher
        .add_line(None, rule)
        .and_then(|matcher| matcher.build());
    matcher.is_ok_and(|matcher| names.any(|name| matcher.matched(name, true).is_ignore()))
}

/// The `.berthignore` files, each read once.
struct BerthignoreRules<'a> {
    root: &'a Path,
    by_directory: BTreeMap<PathBuf, Gitignore>,
}

impl BerthignoreRules<'_> {
    /// Whether the nearest matching `.berthignore` includes or excludes a file. `None` if none matches.
    fn includes(&mut self, name: &Path) -> Option<bool> {
        let path = self.root.join(name);
        let top = super::repository_of(self.root).unwrap_or(self.root);
        let mut ancestors = path
            .ancestors()
            .skip(1)
            .take_while(|dir| dir.starts_with(top));
        ancestors.find_map(|dir| {
            let read = || Gitignore::new(dir.join(".berthignore")).0;
            let rules = self.by_directory.entry(dir.to_owned()).or_insert_with(read);
            let verdict = rules.matched_path_or_any_parents(&path, false);
            (!verdict.is_none()).then(|| verdict.is_whitelist())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::UploadListing;
    use super::*;

    #[test]
    fn upload_includes_tracked_files_and_negated_rules() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [
            (".gitignore", "*.json\nraw/\nlib/\n"),
            (".berthignore", "!raw/small/*.tsv\nlib/large.bin\n!*.csv\n"),
            ("config.json", ""),
            ("result.json", ""),
            ("lib/core.py", ""),
            ("lib/large.bin", ""),
            ("raw/small/a.tsv", ""),
            ("raw/small/a.wav", ""),
            ("raw/b.tsv", ""),
            ("src/.berthignore", "!raw/c.tsv\n"),
            ("src/raw/c.tsv", ""),
        ] {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        for args in [&["init", "-q"][..], &["add", "-f", "config.json", "lib"]] {
            let git = Command::new("git")
                .current_dir(dir.path())
                .args(args)
                .status();
            assert!(git.unwrap().success());
        }
        let root = dir.path().canonicalize().unwrap();
        std::fs::write(
            root.join(".gitmodules"),
            "[submodule \"a\"]\n\tpath = apex\n",
        )
        .unwrap();
        std::fs::create_dir(root.join("apex")).unwrap();
        std::os::unix::fs::symlink("raw/b.tsv", root.join("ignored")).unwrap();
        std::os::unix::fs::symlink(root.join("config.json"), root.join("absolute")).unwrap();
        let inside = super::super::link_target(&root, Path::new("absolute"));
        assert_eq!(inside.unwrap(), Path::new("./config.json"));
        let listing = UploadListing::scan(dir.path()).unwrap();
        let subjects = listing
            .warnings
            .iter()
            .map(|warning| warning.split(' ').next().unwrap());
        assert_eq!(Vec::from_iter(subjects), ["`!*.csv`", "ignored", "the"]);
        let files: Vec<&Path> = listing.files().map(|(name, _)| name).collect();
        let expected = [
            ".berthignore",
            ".gitignore",
            ".gitmodules",
            "config.json",
            "lib/core.py",
            "raw/small/a.tsv",
            "src/.berthignore",
            "src/raw/c.tsv",
        ];
        assert_eq!(files, expected.map(Path::new));
    }
}
