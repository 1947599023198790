//! Slurm's commands, as which `berth` answers when it is called by their names. `berth-slurm` has their words and formats; here they
//! call the masters, and start programs.
//!
//! `sbatch`, `salloc` and `srun` make jobs. A step's `relay` speaks to `tasks` on each of its nodes.

mod accounting;
mod allocation;
mod args;
mod host;
mod import;
mod nodes;
mod query;
mod relay;
mod rlimits;
mod salloc;
mod sbatch;
mod scancel;
mod scontrol;
mod site;
mod srun;
mod tasks;

use std::ffi::OsString;
use std::io::Write;

use berth_frontend::{console, context, failure, pmi, pmix, show, step, submitter, upload};
use berth_slurm::options::{Options, Table};
use berth_slurm::{Refusal, VERSION, commands};
use berth_types::slurm_job::TASKS_COMMAND;
use futures_util::future::LocalBoxFuture;

use crate::console::printable_lines;
use crate::context::{Context, Global};
use crate::failure::{Failure, Outcome};
use host::Host;

pub use args::{Import, SlurmAction};
pub use sbatch::workflow as script_workflow;

/// An exit code, or why a command has stopped.
type Done<T = u8> = Result<T, Stop>;

#[derive(Debug)]
enum Stop {
    Refused(Refusal),
    Failed(Failure),
    /// It has printed its help or its version.
    Answered,
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl From<berth_client::Error> for Stop {
    fn from(error: berth_client::Error) -> Self {
        Self::Failed(error.into())
    }
}

impl From<std::io::Error> for Stop {
    fn from(error: std::io::Error) -> Self {
        Self::Failed(error.into())
    }
}

fn refuse<T>(text: impl Into<String>) -> Done<T> {
    Err(Refusal::new(text).into())
}

/// The command of Slurm's that this process was called as.
pub fn called_as() -> Option<&'static str> {
    let called = std::env::args_os().next()?;
    let name = std::path::Path::new(&called).file_name()?;
    let names = commands::ALL.map(|table| table.name);
    names
        .into_iter()
        .chain([TASKS_COMMAND])
        .find(|own| name == *own)
}

/// Runs the command of this name, and returns its exit code.
pub fn run(
    name: &'static str,
    global: Global,
    words: Vec<OsString>,
) -> LocalBoxFuture<'static, u8> {
    Box::pin(run_command(name, global, words))
}

/// `berth slurm`.
pub fn run_action(context: &Context, action: SlurmAction) -> LocalBoxFuture<'_, Outcome> {
    Box::pin(site::run(context, action))
}

async fn run_command(name: &'static str, global: Global, words: Vec<OsString>) -> u8 {
    let host = Host::new(name, global);
    let words = words.into_iter().map(OsString::into_string);
    let done = match words.collect::<Result<Vec<_>, _>>() {
        Ok(words) => carry_out(&host, &words).await,
        Err(word) => refuse(format!("{} is not UTF-8", word.display())),
    };
    match done {
        Ok(code) => code,
        Err(Stop::Answered | Stop::Failed(Failure::OutputClosed)) => 0,
        Err(Stop::Refused(refusal)) if refusal.is_bare => {
            crate::console::note(&printable_lines(&refusal.text));
            refusal.code
        }
        Err(Stop::Refused(refusal)) => {
            host.error(&refusal.text);
            refusal.code
        }
        Err(Stop::Failed(failure)) => {
            host.error(&described(&failure));
            1
        }
    }
}

/// Not inlined, so that a command touches no stack for the futures of the others: each new page is a fault.
#[inline(never)]
fn boxed<'a, F: Future<Output = Done> + 'a>(make: impl FnOnce() -> F) -> LocalBoxFuture<'a, Done> {
    Box::pin(make())
}

fn carry_out<'a>(host: &'a Host, words: &'a [String]) -> LocalBoxFuture<'a, Done> {
    match host.command {
        "sbatch" => boxed(|| sbatch::run(host, words)),
        "salloc" => boxed(|| salloc::run(host, words)),
        "srun" => boxed(|| srun::run(host, words)),
        "scancel" => boxed(|| scancel::run(host, words)),
        "scontrol" => boxed(|| scontrol::run(host, words)),
        "squeue" => boxed(|| query::squeue(host, words)),
        "sinfo" => boxed(|| query::sinfo(host, words)),
        "sacct" => boxed(|| query::sacct(host, words)),
        "sstat" => boxed(|| query::sstat(host, words)),
        "sprio" => boxed(|| query::sprio(host, words)),
        "sshare" => boxed(|| accounting::sshare(host, words)),
        "sreport" => boxed(|| accounting::sreport(host, words)),
        "sacctmgr" => boxed(|| accounting::sacctmgr(host, words)),
        _ => boxed(|| tasks::run(host)),
    }
}

fn described(failure: &Failure) -> String {
    // Each has its own hint.
    let has_fields = matches!(failure, Failure::Api(error) if !error.fields.is_empty());
    let mut lines = failure.details();
    if lines.is_empty() {
        lines.push(failure.to_string());
    }
    lines.extend(Some(failure.hint()).filter(|hint| !hint.is_empty() && !has_fields));
    lines.join("\n")
}

/// The options and the other words, unless they ask for help or the version.
fn read(table: &Table, words: &[String]) -> Done<(Options, Vec<String>)> {
    let (options, rest) = table.read(words)?;
    match options.last_of(&["help", "usage", "version"]) {
        None => return Ok((options, rest)),
        Some(("version", _)) => print(&format!("slurm {VERSION}\n"))?,
        Some(_) => print(&table.help())?,
    }
    Err(Stop::Answered)
}

/// The options of each component, which have `:` between them, and the words behind the last.
fn components(table: &Table, words: &[String]) -> Done<(Vec<Options>, Vec<String>)> {
    let (first, mut rest) = read(table, words)?;
    let mut all = vec![first];
    while rest.first().is_some_and(|word| word == ":") {
        let (next, behind) = read(table, &rest[1..])?;
        all.push(next);
        rest = behind;
    }
    Ok((all, rest))
}

fn print(text: &str) -> Done<()> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => {
            Err(Failure::OutputClosed.into())
        }
        written => Ok(written?),
    }
}
