//! What each command does. Every command ends with an exit code or a [`Failure`].

mod backup;
mod certificates;
mod drain;
mod events;
mod fetch;
mod follow;
mod input;
mod jobs;
mod launchers;
mod logs;
mod masters;
mod nodes;
mod orders;
mod pmi;
mod pmix;
mod policy;
mod processes;
mod queues;
mod rsh;
mod secrets;
mod shell;
mod steps;
mod submit;
mod upload;
mod whatif;

use std::cell::OnceCell;
use std::io::{IsTerminal, Write};
use std::path::Path;

use berth_proto::run::JOB_TLS;
use berth_proto::v1::change_job_request::Change;
use berth_tls::Dialler;

use crate::address::{Address, Sources};
use crate::args::{Cli, Command, Global};
use crate::bench;
use crate::client::Client;
use crate::failure::Failure;
use crate::show::{Screen, ledger, other};

pub(crate) use jobs::note;
pub(crate) use shell::EXIT_CODES;

/// The outcome of a command: its exit code.
pub(crate) type Outcome = Result<u8, Failure>;

/// What every command may need.
pub(crate) struct Context {
    /// Flags of every command.
    pub(crate) global: Global,
    /// What names the masters.
    pub(crate) sources: Sources,
    /// Where answers go.
    pub(crate) screen: Screen,
    /// What masters were dialled with, if with a certificate.
    pub(crate) dialler: OnceCell<Dialler>,
}

impl Context {
    /// For a command with these flags.
    pub(crate) fn new(global: Global) -> Self {
        Self {
            sources: Sources::of_process(&global),
            dialler: OnceCell::new(),
            screen: Screen::new(global.output, !global.no_heading),
            global,
        }
    }

    /// Where the masters are.
    pub(crate) fn address(&self) -> Result<Address, Failure> {
        self.sources.resolve()
    }

    /// A client of the cluster that is meant.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        let address = self.address()?;
        let client = Client::new(address.masters, self.global.timeout);
        match address.tls_dir.filter(|_| !client.is_at_socket()) {
            Some(dir) => {
                let dialler = Dialler::from_dir(&dir)?;
                Ok(client.with(self.dialler.get_or_init(|| dialler).clone()))
            }
            None => match client.elsewhere() {
                None => Ok(client),
                Some(other) => Err(Failure::usage(
                    format!("{other} is on another host, and you have no certificate"),
                    "get one with `berth join --token TOKEN`, then name its directory with --tls-dir or BERTH_TLS_DIR",
                )),
            },
        }
    }

    /// A client for programs in this job. Within an allocation it shows the job's own certificate: the user's need not be on the node.
    pub(crate) fn client_in(&self, job: &str) -> Result<Client, Failure> {
        let is_own = std::env::var("BERTH_JOB_ID").is_ok_and(|own| own == job);
        let is_told = self.global.addr.is_some() || self.global.dir.is_some();
        let dir = std::env::var_os("BERTH_TASK_DIR").map(|dir| Path::new(&dir).join(JOB_TLS));
        match dir.filter(|dir| is_own && !is_told && dir.is_dir()) {
            Some(dir) => {
                let client = Client::new(self.address()?.masters, self.global.timeout);
                Ok(client.with(Dialler::from_dir(&dir)?))
            }
            None => self.client(),
        }
    }

    /// Who submits and cancels: whom the certificate names, or else this host's user.
    pub(crate) fn user(&self) -> String {
        let dir = self.address().ok().and_then(|address| address.tls_dir);
        let leaf = dir.and_then(|dir| Dialler::from_dir(&dir).ok()?.leaf());
        leaf.map_or_else(user_name, |leaf| leaf.identity.name)
    }
}

/// Runs a command.
pub(crate) async fn run(cli: Cli) -> Outcome {
    let context = Context::new(cli.global);
    let outcome = carry_out(&context, cli.command).await;
    certificates::keep_fresh(&context).await;
    outcome
}

async fn carry_out(context: &Context, command: Command) -> Outcome {
    match command {
        Command::Submit(args) => submit::submit(context, args).await,
        Command::Run(args) => steps::run(context, args).await,
        Command::Shell(args) => steps::shell(context, args).await,
        Command::Forward(args) => steps::forward(context, &args).await,
        Command::Rsh { args } => rsh::run(context, &args).await,
        Command::Pmi => pmi::serve().await,
        Command::Pmix(args) => pmix::run(&args),
        Command::Launchers { action } => launchers::run(context, action),
        Command::Validate(args) => submit::validate(context, &args),
        Command::Jobs(args) => jobs::list(context, &args).await,
        Command::Job { id, ledger } => jobs::show(context, &id, ledger).await,
        Command::Logs(args) => logs::show(context, &args).await,
        Command::Fetch(args) => fetch::run(context, &args).await,
        Command::Secret(args) => secrets::run(context, args).await,
        Command::Cancel(args) => jobs::cancel(context, &args).await,
        Command::Scale(args) => jobs::scale(context, &args).await,
        Command::Hold(jobs) => orders::change(context, &jobs.ids, orders::hold()).await,
        Command::Release(jobs) => orders::change(context, &jobs.ids, orders::release()).await,
        Command::Requeue { jobs, hold } => {
            orders::change(context, &jobs.ids, orders::requeue(hold)).await
        }
        Command::Limit { id, limit } => orders::change(context, &[id], Change::Limit(limit)).await,
        Command::Workflow { id } => orders::together(context, &id).await,
        Command::Why { id, placed } => jobs::why(context, &id, placed).await,
        Command::Nodes => nodes::list(context).await,
        Command::Node(args) => nodes::one(context, args).await,
        Command::Drain {
            nodes,
            reason,
            evict,
            yes,
        } => {
            let order = drain::Drain {
                nodes: &nodes,
                reason: &reason,
                evict,
                yes,
            };
            drain::run(context, &order).await
        }
        Command::Undrain { nodes } => nodes::undrain(context, &nodes).await,
        Command::Queues => queues::list(context).await,
        Command::Queue { action } => queues::run(context, action).await,
        Command::Policy { action } => policy::run(context, action).await,
        Command::Events(args) => events::show(context, &args).await,
        Command::Status => status(context).await,
        Command::Report { since } => report(context, since).await,
        Command::Masters(args) => masters::run(context, args).await,
        Command::Backup { file } => backup::backup(context, &file).await,
        Command::Restore(args) => backup::restore(&args),
        Command::WhatIf(args) => whatif::ask(context, &args).await,
        Command::Init(args) => certificates::init(context, &args),
        Command::Token { action } => certificates::token(context, action).await,
        Command::Join(args) => certificates::join(context, args).await,
        Command::Cert { action } => certificates::cert(context, action).await,
        Command::Up(args) => processes::up(context, &args).await,
        Command::Down(args) => processes::down(context, &args),
        Command::Dev(args) => processes::dev(context, &args).await,
        Command::Bench(args) => bench::run(context, args).await,
        Command::Schema => shell::schema(),
        Command::Completion { shell } => shell::completion(shell),
        Command::ExitCodes => shell::exit_codes(),
    }
}

async fn status(context: &Context) -> Outcome {
    let client = context.client()?;
    let (status, policy) = (client.status().await?, client.policy().await?);
    let view = other::status(&context.screen, &status, &policy);
    context.screen.print(&view)?;
    Ok(0)
}

async fn report(context: &Context, since: std::time::Duration) -> Outcome {
    let report = context.client()?.report(since).await?;
    let view = ledger::report(&context.screen, &report);
    context.screen.print(&view)?;
    Ok(0)
}

/// Asks at the terminal. False if there is none.
fn agrees(question: &str) -> Result<bool, Failure> {
    let (stdin, mut answer) = (std::io::stdin(), String::new());
    if stdin.is_terminal() {
        write!(std::io::stderr(), "{question} [y/N] ")?;
        stdin.read_line(&mut answer)?;
    }
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// The user that submits and cancels.
pub(crate) fn user_name() -> String {
    let set = |name: &str| std::env::var(name).ok().filter(|v| !v.is_empty());
    let uid = rustix::process::getuid().as_raw();
    set("USER")
        .or_else(|| set("LOGNAME"))
        .or_else(|| name_of(uid, &std::fs::read_to_string("/etc/passwd").ok()?))
        .unwrap_or_else(|| format!("uid-{uid}"))
}

/// The name that a password file gives to a user id.
fn name_of(uid: u32, passwd: &str) -> Option<String> {
    let mut lines = passwd.lines().map(|l| l.split(':'));
    lines.find_map(|mut fields| {
        let name = fields.next()?;
        (fields.nth(1)?.parse::<u32>() == Ok(uid)).then(|| name.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_without_environment_is_found_in_the_password_file() {
        let passwd = "root:x:0:0:root:/root:/bin/sh\nada:x:1000:1000::/home/ada:/bin/sh\nodd\n";
        assert_eq!(name_of(1000, passwd).as_deref(), Some("ada"));
        assert_eq!(name_of(7, passwd), None);
    }
}
