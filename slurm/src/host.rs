//! What a command of Slurm's knows of where it was called.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::Path;

use berth_client::Client;
use berth_proto::env_vars::{NODE_MASTERS, NODE_TLS_DIR};
use berth_slurm::environment::Env;
use berth_slurm::job::Caller;
use berth_slurm::options::Options;
use berth_slurm::show::{Ids, Site};
use berth_types::{JobId, JobView};
use jiff::tz::TimeZone;
use nix::unistd::{Group, User};

use super::Done;
use crate::console::{note, printable};
use crate::context::Context;
use crate::context::Global;
use crate::show::time::now_ms;

pub(super) struct Host {
    /// The name that it was called by.
    pub(super) command: &'static str,
    pub(super) context: Context,
    /// Without the variables that are no text.
    pub(super) env: Env,
}

/// In a node's hook, the node's masters and certificate stand in for those that the hook does not have.
fn reach_as_node(context: &mut Context, env: &Env) {
    let Some(masters) = env.get(NODE_MASTERS) else {
        return;
    };
    let sources = &mut context.sources;
    if sources.env_dir.is_none() {
        sources.env_addr.get_or_insert_with(|| masters.clone());
    }
    if sources
        .resolve()
        .is_ok_and(|address| address.tls_dir.is_none())
    {
        sources.tls_dir = env.get(NODE_TLS_DIR).map(Into::into);
    }
}

impl Host {
    pub(super) fn new(command: &'static str, global: Global) -> Self {
        let texts = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let (env, mut context) = (Env::from_iter(texts), Context::new(global));
        reach_as_node(&mut context, &env);
        Self {
            command,
            context,
            env,
        }
    }

    pub(super) fn variable(&self, name: &str) -> Option<String> {
        self.env.get(name).cloned()
    }

    /// For calls about this job. A job asks about itself with its own certificate.
    pub(super) fn client_in(&self, job: JobId) -> Done<Client> {
        Ok(self.patient(self.context.client_in(&job.to_string())?))
    }

    /// With the user's own certificate.
    pub(super) fn client(&self) -> Done<Client> {
        Ok(self.patient(self.context.client()?))
    }

    /// Within a task, calls wait for masters: a script must not fail because they are away.
    pub(super) fn patient(&self, client: Client) -> Client {
        if self.variable("BERTH_TASK_DIR").is_some() {
            crate::step::outage::outlast(&client);
        }
        client
    }

    /// For calls that a job's certificate is good for, whichever job it is.
    pub(super) fn any_client(&self) -> Done<Client> {
        Ok(self
            .context
            .client_in(&self.variable("BERTH_JOB_ID").unwrap_or_default())?)
    }

    pub(super) fn info(&self, text: &str) {
        for line in text.lines() {
            note(&format!("{}: {}", self.command, printable(line)));
        }
    }

    pub(super) fn error(&self, text: &str) {
        text.lines()
            .for_each(|line| self.info(&format!("error: {line}")));
    }

    pub(super) fn warn(&self, warnings: &[String]) {
        warnings
            .iter()
            .for_each(|text| self.info(&format!("warning: {text}")));
    }

    /// Warnings that Slurm would not give. A client that reads `--parsable` output from both streams together gets none.
    pub(super) fn caveats(&self, options: &Options, caveats: &[String]) {
        let is_one_pipe = || {
            let (out, errors) = (
                rustix::fs::fstat(std::io::stdout()).ok()?,
                rustix::fs::fstat(std::io::stderr()).ok()?,
            );
            Some(
                out.st_ino == errors.st_ino
                    && rustix::fs::FileType::from_raw_mode(out.st_mode).is_fifo(),
            )
        };
        if !(options.has("parsable") && is_one_pipe() == Some(true)) {
            self.warn(caveats);
        }
    }

    /// What `--verbose` says before a job is submitted or a step starts.
    pub(super) fn tell_options(&self, components: &[Options]) {
        let level = components.iter().map(Options::verbosity).max().unwrap_or(0);
        for options in components.iter().filter(|_| level > 0) {
            self.info(&berth_slurm::verbose::defined(options));
        }
        if level > 1
            && let Ok(address) = self.context.address()
        {
            self.info(&format!(
                "debug:  calling {} as {}",
                address.masters.join(","),
                self.context.user()
            ));
        }
    }

    /// The address by which these nodes reach this host: that of its route to a master, or to one of them if that is loopback.
    pub(super) fn address_towards(&self, nodes: &[String]) -> Option<IpAddr> {
        let masters = self.context.address().ok()?.masters;
        let masters = masters
            .iter()
            .map(|own| own.rsplit("://").next().unwrap_or(own).to_socket_addrs());
        let nodes = [nodes.last(), nodes.first()].into_iter().flatten();
        let peers = masters.chain(nodes.map(|name| (name.as_str(), 1).to_socket_addrs()));
        // Connecting such a socket sends nothing.
        let source = |peer: SocketAddr| {
            let any = if peer.is_ipv4() {
                "0.0.0.0:0"
            } else {
                "[::]:0"
            };
            let socket = UdpSocket::bind(any).ok()?;
            socket.connect(peer).and_then(|()| socket.local_addr()).ok()
        };
        let mut loopback = None;
        for own in peers.flatten().flatten().filter_map(source) {
            if !own.ip().is_loopback() {
                return Some(own.ip());
            }
            loopback = loopback.or(Some(own.ip()));
        }
        loopback
    }

    /// Now, in local time.
    pub(super) fn now(&self) -> jiff::civil::DateTime {
        self.zone().to_datetime(jiff::Timestamp::now())
    }

    /// jiff would first list every zone that there is, which takes a third of a short command's time.
    fn zone(&self) -> TimeZone {
        let file = match self.env.get("TZ") {
            Some(name) => Path::new("/usr/share/zoneinfo").join(name.trim_start_matches(':')),
            None => "/etc/localtime".into(),
        };
        let data = std::fs::read(file)
            .ok()
            .filter(|_| !self.env.contains_key("TZDIR"));
        let zone = data.and_then(|data| TimeZone::tzif("local", &data).ok());
        zone.unwrap_or_else(TimeZone::system)
    }

    pub(super) fn caller(&self) -> Done<Caller> {
        // It cannot be read without setting it.
        let umask = rustix::process::umask(rustix::fs::Mode::RWXO);
        rustix::process::umask(umask);
        Ok(Caller {
            user: self.context.user(),
            host: rustix::system::uname()
                .nodename()
                .to_string_lossy()
                .into_owned(),
            directory: std::env::current_dir()?.display().to_string(),
            umask: umask.bits(),
            line: std::env::args_os()
                .map(|word| word.display().to_string())
                .collect(),
            now_ms: now_ms(),
            zone: self.zone(),
        })
    }

    /// With the accounts of the owners of these jobs.
    pub(super) fn site(&self, options: &Options, jobs: &[JobView]) -> Site {
        let user = self.context.user();
        let mut names = std::collections::BTreeSet::new();
        let all = jobs
            .iter()
            .flat_map(|job| [&job.spec.user, &job.cancelled_by]);
        names.extend(all.chain([&user]).filter(|name| !name.is_empty()));
        let ids = |name: &String| {
            let account = User::from_name(name).ok()??;
            let group = Group::from_gid(account.gid).ok().flatten();
            let (uid, gid) = (account.uid.as_raw(), account.gid.as_raw());
            Some((
                name.clone(),
                Ids {
                    uid,
                    gid,
                    group: group.map_or_else(|| gid.to_string(), |own| own.name),
                },
            ))
        };
        Site {
            now_ms: now_ms(),
            zone: self.zone(),
            time_format: self.variable("SLURM_TIME_FORMAT").unwrap_or_default(),
            accounts: names.into_iter().filter_map(ids).collect(),
            keeps_units: options.has("noconvert"),
            user,
        }
    }
}
