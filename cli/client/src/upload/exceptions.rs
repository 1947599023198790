//! Files that travel although `.gitignore` would leave them out: those that git tracks, and those that `.berthignore` asks for.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use ignore::WalkBuilder;
use ignore::gitignore::Gitignore;

/// Those below `root` that are not `listed` yet, by their paths from there, and at most `most`.
pub(super) fn of(root: &Path, listed: &BTreeSet<&Path>, most: usize) -> BTreeSet<PathBuf> {
    let mut rules = Rules {
        root,
        by_directory: BTreeMap::new(),
    };
    let mut found = tracked(root);
    found.retain(|name| !listed.contains(name.as_path()) && rules.wants(name) != Some(false));
    for start in asked_for(root) {
        let walk = WalkBuilder::new(root.join(start))
            .standard_filters(false)
            .build();
        let files = walk
            .flatten()
            .filter(|entry| entry.file_type().is_some_and(|kind| !kind.is_dir()));
        let names =
            files.filter_map(|entry| Some(entry.path().strip_prefix(root).ok()?.to_owned()));
        // In a directory that was walked, the usual rules have had their say.
        let is_hidden = |name: &PathBuf| {
            name.parent()
                .is_some_and(|dir| dir != Path::new("") && !listed.contains(dir))
        };
        found.extend(
            names
                .filter(|name| is_hidden(name) && rules.wants(name) == Some(true))
                .take(most),
        );
    }
    found
}

/// Nothing outside a repository, or without git.
fn tracked(root: &Path) -> BTreeSet<PathBuf> {
    let mut git = Command::new("git");
    git.current_dir(root)
        .args(["ls-files", "-z", "--cached", "--recurse-submodules"]);
    let listed = git.output().map(|output| output.stdout).unwrap_or_default();
    let names = listed
        .split(|byte| *byte == 0)
        .map(|name| PathBuf::from(OsStr::from_bytes(name)));
    names
        .filter(|name| {
            root.join(name)
                .symlink_metadata()
                .is_ok_and(|found| !found.is_dir())
        })
        .collect()
}

/// Where the rules with `!` of the uppermost `.berthignore` lead, up to their first wildcard.
fn asked_for(root: &Path) -> BTreeSet<PathBuf> {
    let text = std::fs::read_to_string(root.join(".berthignore")).unwrap_or_default();
    let rules = text
        .trim_start_matches('\u{feff}')
        .lines()
        .filter_map(|line| line.trim_end().strip_prefix('!'));
    let is_fixed = |part: &&str| !part.contains(['*', '?', '[', '\\']) && *part != "..";
    let starts = rules.map(|rule| {
        PathBuf::from_iter(rule.trim_start_matches('/').split('/').take_while(is_fixed))
    });
    starts.filter(|start| start != Path::new("")).collect()
}

/// The `.berthignore` files, each read once.
struct Rules<'a> {
    root: &'a Path,
    by_directory: BTreeMap<PathBuf, Gitignore>,
}

impl Rules<'_> {
    /// What the nearest one says of a file, if any does.
    fn wants(&mut self, name: &Path) -> Option<bool> {
        let path = self.root.join(name);
        let top = super::repository_of(self.root).unwrap_or(self.root);
        let mut above = path
            .ancestors()
            .skip(1)
            .take_while(|dir| dir.starts_with(top));
        above.find_map(|dir| {
            let read = || Gitignore::new(dir.join(".berthignore")).0;
            let rules = self.by_directory.entry(dir.to_owned()).or_insert_with(read);
            let said = rules.matched_path_or_any_parents(&path, false);
            (!said.is_none()).then(|| said.is_whitelist())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::Listing;
    use super::*;

    #[test]
    fn an_upload_has_what_git_tracks_and_what_is_asked_for() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [
            (".gitignore", "*.json\nraw/\nlib/\n"),
            (".berthignore", "!raw/small/*.tsv\nlib/large.bin\n"),
            ("config.json", ""),
            ("result.json", ""),
            ("lib/core.py", ""),
            ("lib/large.bin", ""),
            ("raw/small/a.tsv", ""),
            ("raw/small/a.wav", ""),
            ("raw/b.tsv", ""),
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
        let listing = Listing::of(dir.path()).unwrap();
        let files: Vec<&Path> = listing.files().map(|(name, _)| name).collect();
        let expected = [
            ".berthignore",
            ".gitignore",
            "config.json",
            "lib/core.py",
            "raw/small/a.tsv",
        ];
        assert_eq!(files, expected.map(Path::new));
    }
}
