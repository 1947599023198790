//! The step host: a process that supervises one step, which is either a program run beside a task or a task with a
//! terminal.
//!
//! ```text
//! keeper --starts--> berth-agent step --starts--> the program
//!                         ^ Unix socket
//!      agent --pipe--> masters --pipe--> whoever called `berth run`, `berth shell`
//! ```
//! The step host buffers output until the caller acknowledges it, so agents and masters may die in between. It is a
//! process of its task: in its process group and its cgroup. The program has a session of its own, as in a terminal.
//!
//! A task's standard [`input`] is a step that takes input and prints nothing.

mod connection;
pub mod input;
pub(crate) mod leader;
mod pipe_readers;
mod program;
mod rank_env;
mod serve;
pub mod ssh;

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// How a step is started.
#[derive(Clone, Debug, clap::Args)]
pub struct StepHostOptions {
    /// Where it listens.
    #[arg(long)]
    pub socket: PathBuf,
    /// A terminal without typing and without output for so long is closed.
    #[arg(long, default_value = "12h", value_parser = humantime::parse_duration)]
    pub idle: Duration,
    /// Rows and columns of the terminal of a task, which is started at once.
    #[arg(long, num_args = 2)]
    pub terminal: Option<Vec<u16>>,
    /// With a terminal: the program's file.
    #[arg(long)]
    pub program: Option<PathBuf>,
    /// The name that it is called by, and its arguments.
    #[arg(last = true)]
    pub command: Vec<String>,
}

/// Hosts a step until it ends. Returns the program's exit code if the step is a task.
///
/// # Errors
/// If the socket cannot be bound.
pub fn run(options: &StepHostOptions) -> io::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let code = runtime.block_on(serve::serve(options))?;
    // Do not wait for a thread that is still blocked on standard input.
    runtime.shutdown_background();
    // A negative code means that the exit status is unknown.
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}
