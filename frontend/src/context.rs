//! What every command is given: its flags, its cluster, its user, and where its answer goes.

use std::cell::OnceCell;
use std::path::{Path, PathBuf};

use berth_agent_protocol::step::LEADER_FILE;
use berth_client::Client;
use berth_client::address::{Address, Sources};
use berth_proto::env_vars::JOB_TLS;
use berth_tls::Dialler;
use clap::Args;

use crate::failure::Failure;
use crate::show::{Format, Screen};
use crate::values::duration;

/// Flags of every command.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Master addresses, as comma-separated HOST:PORT [env: BERTH_ADDR] [default: from ~/.config/berth/config.toml, then
    /// /etc/berth/client.toml, then 127.0.0.1:7600]
    #[arg(long, global = true, value_name = "ADDRESSES")]
    pub addr: Option<String>,
    /// Directory of a local cluster, created by `berth up` [env: BERTH_DIR]
    #[arg(long, global = true, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Directory of your TLS certificate, from `berth join` [env: BERTH_TLS_DIR]
    #[arg(long, global = true, value_name = "DIR")]
    pub tls_dir: Option<PathBuf>,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t)]
    pub output: Format,
    /// Print tables without their headings
    #[arg(long, global = true, visible_alias = "noheader")]
    pub no_heading: bool,
    /// Give up if no master has answered after this time
    #[arg(long, global = true, value_name = "DURATION", value_parser = duration, default_value = "30s")]
    pub timeout: std::time::Duration,
}

impl Global {
    /// For Slurm's commands, which have no such flags.
    pub fn usual() -> Self {
        Self {
            addr: None,
            dir: None,
            tls_dir: None,
            output: Format::default(),
            no_heading: false,
            timeout: std::time::Duration::from_secs(30),
        }
    }
}

/// What every command may need.
pub struct Context {
    /// Flags of every command.
    pub global: Global,
    /// What names the masters.
    pub sources: Sources,
    /// Where answers go.
    pub screen: Screen,
    /// What masters were dialled with, if with a certificate.
    pub dialler: OnceCell<Dialler>,
}

impl Context {
    /// For a command with these flags.
    pub fn new(global: Global) -> Self {
        Self {
            sources: Sources::of_process(
                global.addr.clone(),
                global.dir.clone(),
                global.tls_dir.clone(),
            ),
            dialler: OnceCell::new(),
            screen: Screen::new(global.output, !global.no_heading),
            global,
        }
    }

    /// Where the masters are.
    pub fn address(&self) -> Result<Address, Failure> {
        Ok(self.sources.resolve()?)
    }

    /// A client of the cluster that is meant.
    pub fn client(&self) -> Result<Client, Failure> {
        let client = self.address()?.client(self.global.timeout)?;
        Ok(match client.dialler() {
            dialler if dialler.leaf().is_some() => {
                client.with(self.dialler.get_or_init(|| dialler).clone())
            }
            _ => client,
        })
    }

    /// A client for programs in this job. Within an allocation it shows the job's own certificate: the user's need not be on the node.
    pub fn client_in(&self, job: &str) -> Result<Client, Failure> {
        let is_own = std::env::var("BERTH_JOB_ID").is_ok_and(|own| own == job);
        let is_told = self.global.addr.is_some() || self.global.dir.is_some();
        let dir = std::env::var_os("BERTH_TASK_DIR").map(|dir| Path::new(&dir).join(JOB_TLS));
        let client = match dir.filter(|dir| is_own && !is_told && dir.is_dir()) {
            Some(dir) => Client::new(self.address()?.masters, self.global.timeout)
                .with(Dialler::from_dir(&dir)?),
            None => self.client()?,
        };
        let socket = std::env::var_os("BERTH_SOCKET").filter(|_| is_own && !is_told);
        Ok(client
            .with_leader_file(socket.map(|socket| Path::new(&socket).with_file_name(LEADER_FILE))))
    }

    /// Who submits and cancels: whom the certificate names, or else this host's user.
    pub fn user(&self) -> String {
        let dir = self.address().ok().and_then(|address| address.tls_dir);
        let leaf = dir.and_then(|dir| Dialler::from_dir(&dir).ok()?.leaf());
        leaf.map_or_else(user_name, |leaf| leaf.identity.name)
    }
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
