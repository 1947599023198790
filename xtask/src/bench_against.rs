//! The working tree against a commit: both built for release, and `berth bench` run with each in turns, so that what else the
//! machine does meets both alike.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::steps::must_succeed;
use crate::{layering, tools};

/// Crates, and the program of each.
const PROGRAMS: [(&str, &str); 3] = [
    ("berth-cli", "berth"),
    ("berth-scheduler", "berth-scheduler"),
    ("berth-agent", "berth-agent"),
];

/// A call of `berth bench`, and what is read from its JSON.
struct Benchmark {
    args: &'static [&'static str],
    figures: &'static [Figure],
}

struct Figure {
    name: &'static str,
    read: fn(&Value) -> Option<f64>,
    more_is_better: bool,
}

const BENCHMARKS: [Benchmark; 3] = [
    Benchmark {
        args: &["submit", "--clients", "256", "--seconds", "5"],
        figures: &[
            Figure {
                name: "submissions a second, 256 clients",
                read: |json| json["rate"].as_f64(),
                more_is_better: true,
            },
            Figure {
                name: "  CPU of masters for each, us",
                read: |json| Some(json["cpu_ms_per_submission"].as_f64()? * 1000.0),
                more_is_better: false,
            },
        ],
    },
    Benchmark {
        args: &["run", "--jobs", "3000", "--latency-runs", "1"],
        figures: &[
            Figure {
                name: "trivial jobs a second",
                read: |json| json["rate"].as_f64(),
                more_is_better: true,
            },
            Figure {
                name: "  CPU of all processes for each, us",
                read: |json| Some(json["cpu_ms_per_job"].as_f64()? * 1000.0),
                more_is_better: false,
            },
        ],
    },
    Benchmark {
        args: &["submit", "--report-memory"],
        figures: &[Figure {
            name: "bytes for each of 100,000 waiting jobs",
            read: bytes_per_job,
            more_is_better: false,
        }],
    },
];

/// The mean over the masters.
fn bytes_per_job(json: &Value) -> Option<f64> {
    let masters = json["masters"].as_array().filter(|all| !all.is_empty())?;
    let each = masters
        .iter()
        .map(|m| m["bytes_per_job_at_100000"].as_f64());
    Some(each.sum::<Option<f64>>()? / masters.len() as f64)
}

/// Builds both, measures each so many times, and prints medians and their ratios.
pub(crate) fn run(commit: &str, rounds: u32) -> anyhow::Result<()> {
    let target = tools::target_dir()?;
    let hash = resolve(commit)?;
    let theirs = build_commit(&hash, &target)?;
    let ours = target.join("against/working-tree");
    build(&layering::root(), &target, &[], &ours)?;
    let mut rows = Vec::new();
    for benchmark in &BENCHMARKS {
        let mut answers = [Vec::new(), Vec::new()];
        for round in 0..rounds {
            eprintln!(
                "berth bench {}: round {} of {rounds}",
                benchmark.args.join(" "),
                round + 1
            );
            // Who goes first changes, since the second finds the disk busy with what the first has left.
            for side in [round as usize % 2, 1 - round as usize % 2] {
                answers[side].push(measure([&theirs, &ours][side], benchmark.args)?);
            }
        }
        for figure in benchmark.figures {
            rows.push(row(figure, &answers[0], &answers[1])?);
        }
    }
    let title = format!("median (range) of {rounds}");
    println!(
        "{title:<40} {:>24} {:>24}  ratio",
        &hash[..7],
        "working tree"
    );
    rows.iter().for_each(|row| println!("{row}"));
    Ok(())
}

fn resolve(commit: &str) -> anyhow::Result<String> {
    let output = Command::new("git")
        .args(["rev-parse", "--verify", "--quiet", "--end-of-options"])
        .arg(format!("{commit}^{{commit}}"))
        .current_dir(layering::root())
        .output()
        .context("cannot start git")?;
    ensure!(
        output.status.success(),
        "`{commit}` is no commit of this repository; hint: `git log --oneline` lists them"
    );
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// The folder with a commit's programs, which are built once.
fn build_commit(hash: &str, target: &Path) -> anyhow::Result<PathBuf> {
    let home = target.join("against").join(hash);
    let (source, programs) = (home.join("source"), home.join("bin"));
    if programs.is_dir() {
        return Ok(programs);
    }
    std::fs::create_dir_all(&source)?;
    let archive = home.join("source.tar");
    let mut pack = Command::new("git");
    pack.current_dir(layering::root());
    pack.args(["archive", hash, "--output"]).arg(&archive);
    must_succeed(pack)?;
    // With the present time, or cargo would take another commit's crates for fresh.
    let mut unpack = Command::new("tar");
    unpack
        .args(["-x", "-m", "-f"])
        .arg(&archive)
        .arg("-C")
        .arg(&source);
    must_succeed(unpack)?;
    build(&source, target, &kept_apart(&source)?, &programs)?;
    std::fs::remove_file(archive)?;
    std::fs::remove_dir_all(source)?;
    Ok(programs)
}

/// Both builds share the target directory, and so third-party crates. Cargo would mistake the commit's own crates for those of the
/// working tree, unless their profile differs: these arguments spell out a default.
fn kept_apart(source: &Path) -> anyhow::Result<Vec<String>> {
    let output = tools::cargo()
        .args(["metadata", "--format-version", "1", "--no-deps"])
        .current_dir(source)
        .output()?;
    let metadata: Value =
        serde_json::from_slice(&output.stdout).context("cargo metadata failed")?;
    let packages = metadata["packages"].as_array().into_iter().flatten();
    let names = packages.filter_map(|package| package["name"].as_str());
    let setting = |name| format!("--config=profile.release.package.{name}.split-debuginfo=\"off\"");
    Ok(names.map(setting).collect())
}

/// Builds the programs of a tree into a folder, which is there whole or not at all.
fn build(tree: &Path, target: &Path, args: &[String], programs: &Path) -> anyhow::Result<()> {
    let mut build = tools::cargo();
    build.current_dir(tree).arg("build").args(args);
    build
        .args(["--release", "--locked", "--bins", "--target-dir"])
        .arg(target);
    build.args(PROGRAMS.iter().flat_map(|(krate, _)| ["-p", krate]));
    // Earlier commits keep line tables, which changes no speed and would build every dependency again.
    build.env("CARGO_PROFILE_RELEASE_DEBUG", "false");
    build.env("CARGO_PROFILE_RELEASE_STRIP", "debuginfo");
    must_succeed(build)?;
    let partial = programs.with_extension("partial");
    std::fs::create_dir_all(&partial)?;
    for (_, name) in PROGRAMS {
        std::fs::copy(target.join("release").join(name), partial.join(name))
            .with_context(|| format!("cannot copy {name}"))?;
    }
    if programs.exists() {
        std::fs::remove_dir_all(programs)?;
    }
    Ok(std::fs::rename(partial, programs)?)
}

fn measure(programs: &Path, args: &[&str]) -> anyhow::Result<Value> {
    let mut bench = Command::new(programs.join("berth"));
    bench.args(["-o", "json", "bench"]).args(args);
    // `berth bench` brings up a cluster of its own only if neither a variable nor a configuration file names one.
    let names = std::env::vars_os().map(|(name, _)| name);
    for name in names.filter(|name| name.to_string_lossy().starts_with("BERTH_")) {
        bench.env_remove(name);
    }
    bench.env("XDG_CONFIG_HOME", programs.join("no-configuration"));
    let output = bench
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(
        output.status.success(),
        "{bench:?} ended with {}",
        output.status
    );
    serde_json::from_slice(&output.stdout).with_context(|| format!("{bench:?} printed no JSON"))
}

fn row(figure: &Figure, theirs: &[Value], ours: &[Value]) -> anyhow::Result<String> {
    let summary = |answers: &[Value]| {
        let mut values: Vec<f64> = answers.iter().map(figure.read).collect::<Option<_>>()?;
        values.sort_by(f64::total_cmp);
        let (least, most) = (values.first()?, values.last()?);
        let median = f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2]);
        Some((median, format!("{median:.0} ({least:.0} to {most:.0})")))
    };
    let name = figure.name;
    let ((before, theirs), (now, ours)) = (summary(theirs).zip(summary(ours)))
        .with_context(|| format!("`berth bench` did not tell {}", name.trim()))?;
    let is_worse = now != before && (now > before) != figure.more_is_better;
    let verdict = if is_worse { "  worse" } else { "" };
    let ratio = now / before;
    Ok(format!(
        "{name:<40} {theirs:>24} {ours:>24}  {ratio:>5.2}{verdict}"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn words(row: anyhow::Result<String>) -> String {
        row.unwrap()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn a_row_has_medians_their_ratio_and_which_way_is_worse() {
        let rates = |rates: &[u32]| {
            rates
                .iter()
                .map(|rate| json!({ "rate": rate }))
                .collect::<Vec<_>>()
        };
        let rate = &BENCHMARKS[1].figures[0];
        assert_eq!(
            words(row(rate, &rates(&[900, 100, 200]), &rates(&[100, 200]))),
            "trivial jobs a second 200 (100 to 900) 150 (100 to 200) 0.75 worse"
        );
        let master = |bytes: u32| json!({ "bytes_per_job_at_100000": bytes });
        let masters = |a, b| [json!({ "masters": [master(a), master(b)] })];
        let memory = words(row(
            &BENCHMARKS[2].figures[0],
            &masters(10, 30),
            &masters(15, 15),
        ));
        assert!(
            memory.ends_with("20 (20 to 20) 15 (15 to 15) 0.75"),
            "{memory}"
        );
        assert!(row(rate, &rates(&[1]), &[json!({})]).is_err());
    }
}
