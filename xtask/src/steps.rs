//! The steps of `cargo xtask ci`: what each runs, how long it took, and a clear list of what failed.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, bail};

use crate::{dependencies, tidy, tools};

/// A named check. It returns its faults, one line each; none means it passed.
pub(crate) struct Step {
    name: &'static str,
    check: fn() -> anyhow::Result<Vec<String>>,
}

pub(crate) const FMT: Step = Step {
    name: "fmt",
    check: fmt,
};
pub(crate) const TIDY: Step = Step {
    name: "tidy",
    check: tidy::check,
};
pub(crate) const ARROWS: Step = Step {
    name: "arrows",
    check: dependencies::check,
};
pub(crate) const DENY: Step = Step {
    name: "deny",
    check: deny,
};
pub(crate) const CLIPPY: Step = Step {
    name: "clippy",
    check: clippy,
};
pub(crate) const DOCS: Step = Step {
    name: "docs",
    check: docs,
};

/// What matters about programs that are built to be run at once.
pub(crate) enum Build {
    /// That they are fast.
    Fast,
    /// That they are ready soon.
    Soon,
}

/// The whole trainer, without the minutes of C++ that only linking needs.
const UNLINKED: &str = "berth-train/unlinked";

/// Cheap ones first, so that a slip shows within seconds.
pub(crate) const ALL: [Step; 6] = [FMT, TIDY, ARROWS, DENY, CLIPPY, DOCS];
/// Those of the edit loop.
pub(crate) const LINTS: [Step; 4] = [FMT, TIDY, ARROWS, CLIPPY];

/// Runs every step, also after a failed one, so that one run shows everything.
pub(crate) fn run(steps: &[Step]) -> anyhow::Result<()> {
    let mut failed = Vec::new();
    for step in steps {
        let started = Instant::now();
        let faults = (step.check)().unwrap_or_else(|error| vec![format!("{error:#}")]);
        let verdict = if faults.is_empty() { "ok" } else { "FAILED" };
        println!(
            "{:<8} {verdict:<7} {:>6.1} s",
            step.name,
            started.elapsed().as_secs_f64()
        );
        for fault in &faults {
            println!("  {fault}");
        }
        if !faults.is_empty() {
            failed.push(step.name);
        }
    }
    if !failed.is_empty() {
        bail!("failed: {}", failed.join(", "));
    }
    Ok(())
}

/// Builds the programs of `build`, then runs a binary of berth-tests, which finds the others beside itself.
pub(crate) fn with_daemons(build: Build, binary: &str, args: &[String]) -> anyhow::Result<()> {
    let mut command = tools::cargo();
    command.args(["build", "--locked", "--bins"]);
    let folder = match build {
        // All of them: with other features for some, `cargo build --release` would begin anew after this.
        Build::Fast => {
            command.arg("--release");
            "release"
        }
        Build::Soon => {
            let needed = ["berth-cli", "berth-scheduler", "berth-agent", "berth-tests"];
            command.args(["--profile", "quick"]);
            command.args(needed.iter().flat_map(|package| ["-p", package]));
            "quick"
        }
    };
    must_succeed(command)?;
    let mut run = Command::new(tools::target_dir()?.join(folder).join(binary));
    run.current_dir(crate::layering::root()).args(args);
    // In the place of this program: whoever ends this one means that one, which then ends its cluster.
    Err(run.exec()).with_context(|| format!("cannot start {binary}"))
}

/// Names the places only: the whole difference of a large change would hide the other steps.
fn fmt() -> anyhow::Result<Vec<String>> {
    let mut command = tools::cargo();
    command
        .args(["fmt", "--all", "--check", "--", "--color", "never"])
        .stderr(Stdio::inherit());
    let output = command.output().context("cannot start cargo fmt")?;
    let root = crate::layering::root();
    let text = String::from_utf8_lossy(&output.stdout);
    let mut faults: Vec<String> = text
        .lines()
        .filter_map(|line| line.strip_prefix("Diff in "))
        .map(|place| {
            place
                .trim_end_matches(':')
                .replace(&format!("{}/", root.display()), "")
        })
        .map(|place| format!("{place}: run `cargo fmt --all`"))
        .collect();
    if !output.status.success() && faults.is_empty() {
        faults.push("cargo fmt failed; see above".to_owned());
    }
    Ok(faults)
}

fn clippy() -> anyhow::Result<Vec<String>> {
    let mut command = tools::cargo();
    command.args([
        "clippy",
        "--quiet",
        "--all-targets",
        "--locked",
        "--features",
        UNLINKED,
        "--",
        "-D",
        "warnings",
    ]);
    faults_of(&mut command, "clippy has warnings; see above")
}

fn docs() -> anyhow::Result<Vec<String>> {
    let mut command = tools::cargo();
    let flags = std::env::var("RUSTDOCFLAGS").unwrap_or_default();
    command
        .args(["doc", "--quiet", "--no-deps", "--locked"])
        .env("RUSTDOCFLAGS", format!("{flags} -Dwarnings"));
    faults_of(&mut command, "the documentation has warnings; see above")
}

fn deny() -> anyhow::Result<Vec<String>> {
    let program = tools::DENY.ensure()?;
    let mut command = Command::new(program);
    command.current_dir(crate::layering::root());
    command.args([
        "--log-level",
        "error",
        "--locked",
        "check",
        "bans",
        "licenses",
        "sources",
    ]);
    faults_of(&mut command, "cargo deny found something; see above")
}

fn faults_of(command: &mut Command, fault: &str) -> anyhow::Result<Vec<String>> {
    let status = command
        .status()
        .with_context(|| format!("cannot start {:?}", command.get_program()))?;
    Ok(if status.success() {
        Vec::new()
    } else {
        vec![fault.to_owned()]
    })
}

pub(crate) fn must_succeed(mut command: Command) -> anyhow::Result<()> {
    let faults = faults_of(&mut command, "the command failed; see above")?;
    if faults.is_empty() {
        Ok(())
    } else {
        bail!("{}", faults.join("; "))
    }
}
