//! Standard input from whoever called `berth run`.
//!
//! ```text
//! keeper --starts--> berth-agent feed --becomes--> the task's program <--pipe-- berth-agent feeder <--gRPC-- berth run
//! ```
//! The feeder is one of the task's processes, and not the agent: the agent may be restarted meanwhile, and what is in the
//! pipe would be lost with it. `berth run` learns where it listens by the same way as the task's output.

mod server;

use std::io::{self, Error};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

pub use server::serve;

/// This binary, also after an upgrade has replaced its file.
const OWN: &str = "/proc/self/exe";

/// Where a feeder listens, and as whom.
#[derive(Clone, Debug, clap::Args, serde::Serialize, serde::Deserialize)]
pub struct Door {
    /// How `berth run` reaches this node.
    #[arg(long)]
    pub host: String,
    /// Where the node's certificate lies, if it has one; without, only this machine is let in.
    #[arg(long)]
    pub tls_dir: Option<PathBuf>,
}

impl Door {
    /// As arguments of this binary.
    fn args(&self) -> Vec<String> {
        let mut args = vec!["--host".to_owned(), self.host.clone()];
        if let Some(dir) = &self.tls_dir {
            args.extend(["--tls-dir".to_owned(), dir.display().to_string()]);
        }
        args
    }

    /// Arguments that start a program with a feeder: `command` are the program's own, from its name on.
    pub fn feed(&self, program: &Path, command: &[String]) -> Vec<String> {
        let mut args = vec!["berth-agent".to_owned(), "feed".to_owned()];
        args.extend(self.args());
        args.extend(["--program".to_owned(), program.display().to_string()]);
        args.push("--".to_owned());
        args.extend_from_slice(command);
        args
    }
}

/// Becomes the program, with a feeder at its standard input. Returns only if that fails.
pub fn start(door: &Door, program: &Path, command: &[String]) -> Error {
    let input = match feeder(door) {
        Ok(input) => input,
        Err(error) => return Error::new(error.kind(), format!("no standard input: {error}")),
    };
    let mut own = Command::new(program);
    if let Some((name, args)) = command.split_first() {
        own.arg0(name).args(args);
    }
    let error = own.stdin(input).exec();
    Error::new(
        error.kind(),
        format!("cannot run {}: {error}", program.display()),
    )
}

/// Starts a feeder, and returns what it feeds.
pub(crate) fn feeder(door: &Door) -> io::Result<Stdio> {
    let (input, pipe) = io::pipe()?;
    let mut launcher = Command::new(OWN);
    launcher.arg("feeder").args(door.args()).arg("--detach");
    let status = launcher.stdin(Stdio::null()).stdout(pipe).status()?;
    match status.success() {
        true => Ok(input.into()),
        false => Err(Error::other(format!("its feeder ended with {status}"))),
    }
}

/// Starts the feeder proper and ends: the task's program must not find a child that it did not start.
///
/// # Errors
/// If it cannot be started.
pub fn detach(door: &Door) -> io::Result<ExitCode> {
    Command::new(OWN).arg("feeder").args(door.args()).spawn()?;
    Ok(ExitCode::SUCCESS)
}
