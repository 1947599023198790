//! What a shell offers when Tab is pressed: besides commands and flags, the jobs, nodes and queues of the cluster.
//!
//! The script of `berth completion SHELL` calls `berth` itself for that, with `BERTH_COMPLETE` set.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::time::Duration;

use berth_job::summary::state_word;
use berth_types::JobFilter;
use clap::{Command, CommandFactory};
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate};
use clap_complete::env::Shells;
use clap_complete::{CompleteEnv, Shell};

use crate::args::{Cli, Global};
use crate::console::printable;
use crate::context::Context;
use crate::failure::Failure;
use crate::show::Format;

/// Set by the shell's script.
const VARIABLE: &str = "BERTH_COMPLETE";
/// A shell that hangs is worse than one that offers nothing.
const PATIENCE: Duration = Duration::from_millis(1_500);
/// Most jobs that are offered.
const MOST: u32 = 200;

/// What an argument names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A job that is not over.
    LiveJob,
    /// Any job.
    Job,
    Node,
    Queue,
    Team,
    Qos,
}

/// What to offer for an argument of a command, by their names.
fn kind(command: &str, argument: &str) -> Option<Kind> {
    Some(match (command, argument) {
        ("cancel" | "hold" | "release" | "requeue" | "update", "ids")
        | ("scale" | "limit" | "shell" | "forward", "id") => Kind::LiveJob,
        ("job" | "logs" | "fetch" | "why" | "workflow", "id") | ("events" | "explain", "job") => {
            Kind::Job
        }
        (
            "drain" | "undrain" | "fence" | "quarantine" | "return" | "reboot" | "remove",
            "nodes",
        )
        | ("node", "name") => Kind::Node,
        ("jobs" | "canary", "queue") | ("set" | "delete", "name") => Kind::Queue,
        ("submit" | "run" | "set" | "delete", "team" | "parent") | ("update", "account") => {
            Kind::Team
        }
        (_, "qos" | "default_qos" | "limits_qos") => Kind::Qos,
        _ => return None,
    })
}

/// Answers a shell and ends, if a shell asks.
pub(crate) fn answer_shell() {
    CompleteEnv::with_factory(|| with_names(Cli::command()))
        .var(VARIABLE)
        .complete();
}

/// The script that makes a shell ask. `program` is how this one was called.
pub(crate) fn script(shell: Shell, program: &str) -> std::io::Result<Vec<u8>> {
    let name = shell.to_string();
    let shells = Shells::builtins();
    let shell = shells.completer(&name).ok_or_else(|| {
        std::io::Error::other(format!("there is no completion for {name}; bash has one"))
    })?;
    let mut script = Vec::new();
    shell.write_registration(VARIABLE, "berth", "berth", program, &mut script)?;
    Ok(script)
}

fn with_names(command: Command) -> Command {
    let name = command.get_name().to_owned();
    let command = command.mut_args(|arg| match kind(&name, arg.get_id().as_str()) {
        Some(kind) => {
            let offer = move |typed: &OsStr| offer(kind, typed);
            arg.add(ArgValueCompleter::new(offer))
        }
        None => arg,
    });
    command.mut_subcommands(with_names)
}

/// Nothing if the cluster does not answer in time.
fn offer(kind: Kind, typed: &OsStr) -> Vec<CompletionCandidate> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let (Some(typed), Ok(runtime)) = (typed.to_str(), runtime) else {
        return Vec::new();
    };
    let found = runtime.block_on(async {
        let asked = tokio::time::timeout(PATIENCE, ask(kind, typed));
        asked.await.ok().and_then(Result::ok)
    });
    runtime.shutdown_background();
    candidates(found.unwrap_or_default(), typed)
}

/// Names, and what to say of each.
type Found = Vec<(String, String)>;

/// Names come from other people, and the shell runs the line that they end up in: those that it would read as more than a
/// word are left out.
fn candidates(found: Found, typed: &str) -> Vec<CompletionCandidate> {
    let is_word = |c: char| c.is_alphanumeric() || "._-+@:,%".contains(c);
    let is_offered =
        |name: &str| name.starts_with(typed) && !name.starts_with('-') && name.chars().all(is_word);
    let found = found.into_iter().filter(|(name, _)| is_offered(name));
    found
        .enumerate()
        .map(|(order, (name, help))| {
            let help = (!help.is_empty()).then(|| printable(&help).into());
            let candidate = CompletionCandidate::new(name).help(help);
            candidate.display_order(Some(order))
        })
        .collect()
}

async fn ask(kind: Kind, typed: &str) -> Result<Found, Failure> {
    let line = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    let line: Vec<String> = line.collect();
    let client = Context::new(cluster_of(&line)).client()?;
    match kind {
        Kind::LiveJob | Kind::Job => {
            let is_number = typed.chars().all(|c| c.is_ascii_digit());
            let text = (!typed.is_empty()).then(|| typed.to_owned());
            let (id_prefix, name_prefix) = if is_number {
                (text, None)
            } else {
                (None, text)
            };
            let filter = JobFilter {
                id_prefix,
                name_prefix,
                finished: kind == Kind::Job,
                limit: MOST,
                ..JobFilter::default()
            };
            let (jobs, _) = client.list(&filter).await?;
            let mut names: BTreeMap<&str, u32> = BTreeMap::new();
            for job in &jobs {
                *names.entry(&job.spec.name).or_default() += 1;
            }
            let ids = jobs.iter().map(|job| {
                let help = format!("{}, {}", job.spec.name, state_word(job.state));
                (job.id.to_string(), help)
            });
            // A name of several jobs names none of them.
            let names = names.iter().filter(|(_, count)| **count == 1);
            Ok(ids
                .chain(names.map(|(name, _)| ((*name).to_owned(), String::new())))
                .collect())
        }
        Kind::Node => {
            let nodes = client.nodes().await?.into_iter();
            Ok(nodes
                .map(|n| (n.spec.name.clone(), n.reason.clone()))
                .collect())
        }
        Kind::Team => {
            let teams = client.teams().await?.into_iter();
            Ok(teams.map(|team| (team.name, String::new())).collect())
        }
        Kind::Qos => {
            let names = client.config().await?.0.qos.into_keys();
            Ok(names.map(|name| (name, String::new())).collect())
        }
        Kind::Queue => {
            let queues = client.queues().await?.into_iter();
            Ok(queues.map(|q| (q.name, String::new())).collect())
        }
    }
}

/// Which cluster the line names so far.
fn cluster_of(line: &[String]) -> Global {
    let value = |flag: &str| {
        line.iter().enumerate().find_map(|(at, word)| {
            let rest = word.strip_prefix(flag)?;
            match rest.strip_prefix('=') {
                Some(value) => Some(value.to_owned()),
                None if rest.is_empty() => line.get(at + 1).cloned(),
                None => None,
            }
        })
    };
    Global {
        addr: value("--addr"),
        dir: value("--dir").map(Into::into),
        tls_dir: value("--tls-dir").map(Into::into),
        output: Format::default(),
        no_heading: false,
        timeout: PATIENCE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Arguments of all commands that something is offered for.
    fn offered(command: &Command, found: &mut Vec<(String, Kind)>) {
        let name = command.get_name();
        for arg in command.get_arguments() {
            if let Some(kind) = kind(name, arg.get_id().as_str()) {
                found.push((name.to_owned(), kind));
            }
        }
        command.get_subcommands().for_each(|c| offered(c, found));
    }

    #[test]
    fn jobs_nodes_and_queues_are_offered() {
        let mut found = Vec::new();
        offered(&Cli::command(), &mut found);
        let count = |kind| found.iter().filter(|(_, k)| *k == kind).count();
        let counts = [Kind::LiveJob, Kind::Job, Kind::Node, Kind::Queue].map(count);
        assert_eq!(counts, [9, 7, 8, 4], "{found:?}");
    }

    #[test]
    fn a_name_that_a_shell_would_run_is_not_offered() {
        let found = [
            "train",
            "$(reboot)",
            "a b",
            "tr;x",
            "-rf",
            "other",
            "tr\x1b[2J",
        ];
        let found = found.map(|name| (name.to_owned(), String::new()));
        let offered = candidates(found.into(), "tr");
        let names: Vec<_> = offered.iter().map(CompletionCandidate::get_value).collect();
        assert_eq!(names, ["train"]);
    }

    #[test]
    fn the_cluster_on_the_line_is_asked() {
        let line = [
            "berth",
            "--",
            "berth",
            "--dir",
            "/tmp/x",
            "--addr=a:1",
            "job",
        ];
        let global = cluster_of(&line.map(str::to_owned));
        assert_eq!(global.dir.as_deref(), Some("/tmp/x".as_ref()));
        assert_eq!(global.addr.as_deref(), Some("a:1"));
        assert_eq!(global.tls_dir, None);
    }

    #[test]
    fn shells_ask_this_program() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = String::from_utf8(script(shell, "/opt/b/berth").unwrap()).unwrap();
            assert!(script.contains("/opt/b/berth"), "{shell}: {script}");
        }
    }
}
