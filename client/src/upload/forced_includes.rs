//! Files that travel although `.gitignore` would leave them out: those that git tracks, and those that `.berthignore` asks for.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use ignore::WalkBuilder;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

/// Those below `root` that are not `listed` yet, by their paths from there, and at most `most`.
pub(super) fn of(
    root: &Path,
    listed: &BTreeSet<&Path>,
    most: usize,
    notes: &mut Vec<String>,
) -> BTreeSet<PathBuf> {
    let mut rules = Rules {
        root,
        by_directory: BTreeMap::new(),
    };
    let mut found = tracked(root, notes);
    found.retain(|name| !listed.contains(name.as_path()) && rules.wants(name) != Some(false));
    let files = listed.iter().filter(|name| name.ends_with(".berthignore"));
    let mut dirs: BTreeSet<&Path> = files.filter_map(|name| name.parent()).collect();
    dirs.insert(Path::new(""));
    let starts = dirs
        .iter()
        .flat_map(|dir| asked_for(root, dir, listed, notes));
    for start in BTreeSet::from_iter(starts) {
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

/// Nothing outside a repository.
fn tracked(root: &Path, notes: &mut Vec<String>) -> BTreeSet<PathBuf> {
    let mut git = Command::new("git");
    git.current_dir(root)
        .args(["ls-files", "-z", "--cached", "--recurse-submodules"]);
    let output = git.output().map_err(|error| error.to_string());
    let listed = output.and_then(|output| match output.status.success() {
        true => Ok(output.stdout),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    });
    let listed = listed.unwrap_or_else(|why| {
        let why = why.lines().next().unwrap_or_default();
        let told = format!(
            "files that git tracks and ignores stay behind, since git does not list them: {why}"
        );
        notes.extend(super::repository_of(root).map(|_| told));
        Vec::new()
    });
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

/// Submodules that have no files here.
pub(super) fn note_submodules(root: &Path, notes: &mut Vec<String>) {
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
            notes.push(format!(
                "the submodule {name} is empty; `git submodule update --init` fills it"
            ));
        }
    }
}

/// Where the rules with `!` of a directory's `.berthignore` lead, up to their first wildcard.
fn asked_for(
    root: &Path,
    dir: &Path,
    listed: &BTreeSet<&Path>,
    notes: &mut Vec<String>,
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
            notes.push(format!("`!{rule}` in .berthignore takes nothing along; for files in an ignored directory, begin the rule with its name"));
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
    let mut one = GitignoreBuilder::new("");
    let one = one.add_line(None, rule).and_then(|one| one.build());
    one.is_ok_and(|one| names.any(|name| one.matched(name, true).is_ignore()))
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
        let listing = Listing::of(dir.path()).unwrap();
        let noted = listing
            .notes
            .iter()
            .map(|note| note.split(' ').next().unwrap());
        assert_eq!(Vec::from_iter(noted), ["`!*.csv`", "ignored", "the"]);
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
