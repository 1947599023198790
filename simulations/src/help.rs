//! The layout of `berth-sim --help`: commands grouped by task, each with an example.

use std::fmt::Write;

use clap::{Command, CommandFactory};

use crate::cli::SimArgs;

/// Each heading with its commands. A command is listed as its example, whose first word is the command's name.
const GROUPS: [(&str, &[&str]); 5] = [
    (
        "Simulate a cluster",
        &[
            "run --trace jobs.csv --cluster sia-hom64-t4 --policy fifo",
            "replay cluster.backup --policy learned --load 1.5",
            "what-if --snapshot cluster.backup --add-nodes a100x8=4",
        ],
    ),
    (
        "Compare policies",
        &[
            "compare --trace jobs.csv --cluster sia-hom64-t4 --policies fifo,learned --report out.md",
            "gains --trace jobs.csv --cluster sia-hom64-t4 --report gains.md",
            "scale requests.csv --replicas 8 --start 2m",
            "serve prompts.csv --replicas 1-8 --within 2s",
            "spot zone-a.json zone-b.json --work 48h --slack 12h --restart 20m",
            "pools --trace jobs.csv --cluster cloud.toml --spot 50",
        ],
    ),
    (
        "Prepare workloads",
        &[
            "generate --like philly --jobs 200 --days 7 --max-gpus 4 -o jobs.csv",
            "describe jobs.csv --cluster sia-hom64-t4",
        ],
    ),
    (
        "Test and benchmark Berth",
        &[
            "chaos --seeds 100",
            "reproduce preemption --short",
            "checkpoints --seed 1",
            "forecast score --nodes 16 --days 30",
            "stragglers --gangs 100",
        ],
    ),
    (
        "Connect other tools",
        &["policy-server --policy fifo --listen 127.0.0.1:7650"],
    ),
];

fn command_name(example: &str) -> &str {
    example.split(' ').next().unwrap_or(example)
}

/// The argument parser, with grouped help and examples.
pub fn command() -> Command {
    let mut root = SimArgs::command();
    // `{style}` switches a style on, and `{style:#}` switches it off.
    let header = *root.get_styles().get_header();
    let literal = *root.get_styles().get_literal();
    let mut template = String::from("{about}\n\n{usage-heading} {usage}\n");
    for (heading, examples) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for example in examples {
            let name = command_name(example);
            root = root.mut_subcommand(name, |command| {
                let about = command.get_about().cloned().unwrap_or_default();
                let _ = writeln!(template, "  {literal}{name:<13}{literal:#}  {about}");
                command.after_help(format!("{header}Example:{header:#}\n  berth-sim {example}"))
            });
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    root.help_template(template)
        .after_help("Run `berth-sim COMMAND --help` for a command's options and an example.")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn examples() -> impl Iterator<Item = &'static str> {
        GROUPS.into_iter().flat_map(|(_, group)| group).copied()
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let help = command().render_help().to_string();
        for subcommand in SimArgs::command().get_subcommands() {
            let name = subcommand.get_name();
            let rows = help.matches(&format!("\n  {name} ")).count();
            assert_eq!(rows, 1, "`{name}` in:\n{help}");
        }
    }

    #[test]
    fn every_example_parses_and_is_shown() {
        for example in examples() {
            let line = format!("berth-sim {example}");
            let parsed = command().try_get_matches_from(line.split(' '));
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
            let help = command()
                .try_get_matches_from(["berth-sim", command_name(example), "--help"])
                .expect_err("clap returns help as an error")
                .to_string();
            assert!(help.contains(&line), "{help}");
        }
    }
}
