//! The manual does what it says: its first pages run as they are written, its job files are valid, and its links arrive.
//!
//! CONTRIBUTING.md says how the blocks of a page are written.

mod page;
mod reference;
mod shell;
mod transcript;

use std::fs::File;
use std::path::Path;
use std::process::Command;

use berth_tests::binaries::Programs;

use page::{Block, Page};
use shell::Shell;

/// The pages that are run, with a test for each.
macro_rules! pages_that_run {
    ($($test:ident: $path:literal,)*) => {
        const RUN: &[&str] = &["README.md", $($path),*];
        $(#[test]
        fn $test() {
            follow(&Page::read($path));
        })*
    };
}

pages_that_run! {
    the_page_on_installing_runs: "docs/start/install.md",
    the_first_jobs_run: "docs/start/first-jobs.md",
    the_first_cluster_runs: "docs/start/first-cluster.md",
}

/// Does what a reader does, in one shell and an empty home.
fn follow(page: &Page) {
    // A page names its ports, so two checkouts take turns.
    let _turn = page.text.contains("127.0.0.1:").then(|| {
        let lock = File::open(std::env::temp_dir()).unwrap();
        lock.lock().unwrap();
        lock
    });
    let mut shell = Shell::start();
    for block in &page.blocks {
        let place = format!("{}:{}", page.path.display(), block.line);
        if let Some(claim) = block.comment.strip_prefix("tested by `") {
            assert!(is_tested(claim), "{place}: there is no `{claim}");
        } else if block.language == "console" {
            transcript::replay(&block.text, &mut shell)
                .unwrap_or_else(|fault| panic!("{place}: {fault}"));
        } else if let Some(name) = block.file_name() {
            shell.save(name, &block.text);
        } else {
            panic!(
                "{place}: nothing checks this block. Make it a `console` block, begin it with `# FILE`, or put \
                 <!-- tested by `TEXT` in PATH --> before it"
            );
        }
    }
}

/// Whether the file or directory of a claim "TEXT` in PATH" has that text.
fn is_tested(claim: &str) -> bool {
    let (text, path) = claim.split_once("` in ").expect("`TEXT` in PATH");
    let files = page::files_below(Path::new(path));
    let mut sources = files.iter().flat_map(std::fs::read_to_string);
    sources.any(|source| source.contains(text))
}

#[test]
fn every_start_page_with_a_block_is_run() {
    for page in page::all() {
        let is_run = RUN.iter().any(|path| page.path == Path::new(path));
        let must_run = page.path.starts_with("docs/start") && !page.blocks.is_empty();
        assert!(is_run || !must_run, "no test runs {}", page.path.display());
    }
}

fn is_job_file(block: &Block) -> bool {
    let is_configuration = matches!(block.file_name(), Some("agent.toml" | "scheduler.toml"));
    match block.language.as_str() {
        "toml" | "yaml" => !is_configuration && block.comment != "not a job file",
        "json" => block.text.contains("\"command\""),
        _ => false,
    }
}

#[test]
fn every_job_file_is_valid() {
    let berth = Programs::find().unwrap().berth;
    let mut checked = 0;
    for page in page::all() {
        let home = tempfile::tempdir().unwrap();
        for block in &page.blocks {
            let unnamed = format!("job.{}", block.language);
            let name = block.file_name().unwrap_or(&unnamed);
            // Later blocks may name this one, as a job names its launcher.
            std::fs::write(home.path().join(name), &block.text).unwrap();
            if !is_job_file(block) {
                continue;
            }
            let mut validate = Command::new(&berth);
            let command: &[&str] = if name == "site.toml" {
                &["config", "check"]
            } else {
                &["validate"]
            };
            validate.args(command).arg(name).current_dir(&home);
            validate.env("HOME", home.path());
            assert_accepts(validate.env_remove("XDG_CONFIG_HOME"), &page, block);
            checked += 1;
        }
    }
    assert!(checked >= 10, "only {checked} job files were found");
}

#[test]
fn every_piece_of_configuration_is_valid() {
    const AGENT: &str = "masters = ['127.0.0.1:7600']\ndata_dir = '/var/lib/berth-agent'\n";
    const MASTER: &str = "id = 1\nlisten = '127.0.0.1:7600'\ndata_dir = '/var/lib/berth-scheduler'\n\
                          masters = [{ id = 1, address = '127.0.0.1:7600' }]\n";
    let programs = Programs::find().unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut checked = 0;
    for page in page::all() {
        for block in &page.blocks {
            let (program, required) = match block.file_name() {
                Some("agent.toml") => (&programs.agent, AGENT),
                Some("scheduler.toml") => (&programs.scheduler, MASTER),
                _ => continue,
            };
            std::fs::write(&file, format!("{required}{}", block.text)).unwrap();
            let mut check = Command::new(program);
            check.args(["--check", "--config"]).arg(file.path());
            assert_accepts(&mut check, &page, block);
            checked += 1;
        }
    }
    assert!(checked > 0, "no configuration was found");
}

fn assert_accepts(check: &mut Command, page: &Page, block: &Block) {
    let output = check.output().unwrap();
    let (path, said) = (page.path.display(), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{path}:{}: {said}", block.line);
}

mod smoke {
    use super::*;

    #[test]
    fn the_readme_runs() {
        follow(&Page::read("README.md"));
    }

    #[test]
    fn every_link_to_a_heading_arrives() {
        let mut dead = Vec::new();
        for page in page::all() {
            for link in page.links.iter().filter(|link| !link.contains("://")) {
                let Some((file, heading)) = link.split_once('#') else {
                    continue;
                };
                let target = match file {
                    "" => page.path.clone(),
                    file => page.path.with_file_name(file),
                };
                if !Page::read(target).anchors.iter().any(|a| a == heading) {
                    dead.push(format!("{}: {link}", page.path.display()));
                }
            }
        }
        assert!(dead.is_empty(), "no such headings: {dead:#?}");
    }

    #[test]
    fn the_index_names_every_page() {
        let index = Page::read("docs/README.md");
        for page in page::all().iter().filter(|page| page.path != index.path) {
            if let Ok(path) = page.path.strip_prefix("docs") {
                let is_named = index.links.iter().any(|link| Path::new(link) == path);
                assert!(is_named, "docs/README.md lacks {}", path.display());
            }
        }
    }
}
