//! The local environment of a Slurm command: variables, cluster clients, time zone and diagnostic output.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::Path;

use berth_client::Client;
use berth_proto::env_vars::{NODE_MASTERS, NODE_TLS_DIR};
use berth_slurm::environment::EnvMap;
use berth_slurm::job::CallerContext;
use berth_slurm::options::SlurmOptions;
use berth_slurm::show::{DisplayContext, UnixIds};
use berth_types::{JobId, JobView};
use jiff::tz::TimeZone;
use nix::unistd::{Group, User};

use super::SlurmResult;
use crate::console::{note, printable};
use crate::context::CommandContext;
use crate::context::GlobalArgs;
use crate::show::time::now_ms;

pub(super) struct CommandHost {
    /// The name under which the binary was invoked.
    pub(super) command: &'static str,
    pub(super) context: CommandContext,
    /// The environment, without variables that are not UTF-8.
    pub(super) env: EnvMap,
}

/// Inside a node hook, falls back to the node's masters and certificate.
fn use_node_credentials(context: &mut CommandContext, env: &EnvMap) {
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

impl CommandHost {
    pub(super) fn new(command: &'static str, global: GlobalArgs) -> Self {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let env = EnvMap::from_iter(variables);
        let mut context = CommandContext::new(global);
        use_node_credentials(&mut context, &env);
        Self {
            command,
            context,
            env,
        }
    }

    pub(super) fn env_var(&self, name: &str) -> Option<String> {
        self.env.get(name).cloned()
    }

    /// Returns a client for calls about `job`. A job uses its own certificate to query itself.
    pub(super) fn client_for_job(&self, job: JobId) -> SlurmResult<Client> {
        Ok(self.outage_tolerant(self.context.client_for_job(&job.to_string())?))
    }

    /// Returns a client with the user's certificate.
    pub(super) fn client(&self) -> SlurmResult<Client> {
        Ok(self.outage_tolerant(self.context.client()?))
    }

    /// Inside a task, makes calls wait for the masters, so that an outage does not fail a script.
    pub(super) fn outage_tolerant(&self, client: Client) -> Client {
        if self.env_var("BERTH_TASK_DIR").is_some() {
            crate::step::outage::wait_through_outages(&client);
        }
        client
    }

    /// Returns a client for calls that any job's certificate permits.
    pub(super) fn any_client(&self) -> SlurmResult<Client> {
        Ok(self
            .context
            .client_for_job(&self.env_var("BERTH_JOB_ID").unwrap_or_default())?)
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

    /// Prints warnings that Slurm would not give, unless `--parsable` output shares a pipe with stderr.
    pub(super) fn warn_caveats(&self, options: &SlurmOptions, caveats: &[String]) {
        let is_one_pipe = || {
            let out = rustix::fs::fstat(std::io::stdout()).ok()?;
            let errors = rustix::fs::fstat(std::io::stderr()).ok()?;
            Some(
                out.st_ino == errors.st_ino
                    && rustix::fs::FileType::from_raw_mode(out.st_mode).is_fifo(),
            )
        };
        if !(options.has("parsable") && is_one_pipe() == Some(true)) {
            self.warn(caveats);
        }
    }

    /// Prints the `--verbose` output that precedes a submission or a step.
    pub(super) fn log_options(&self, components: &[SlurmOptions]) {
        let level = components
            .iter()
            .map(SlurmOptions::verbosity)
            .max()
            .unwrap_or(0);
        for options in components.iter().filter(|_| level > 0) {
            self.info(&berth_slurm::verbose::defined_options(options));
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

    /// Returns the address at which `nodes` can reach this host: the source address of the route to a master or, if
    /// that is loopback, to one of the nodes.
    pub(super) fn address_towards(&self, nodes: &[String]) -> Option<IpAddr> {
        let masters = self.context.address().ok()?.masters;
        let masters = masters.iter().map(|master| {
            master
                .rsplit("://")
                .next()
                .unwrap_or(master)
                .to_socket_addrs()
        });
        let nodes = [nodes.last(), nodes.first()].into_iter().flatten();
        let peers = masters.chain(nodes.map(|name| (name.as_str(), 1).to_socket_addrs()));
        // Connecting a UDP socket sends nothing.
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
        for local in peers.flatten().flatten().filter_map(source) {
            if !local.ip().is_loopback() {
                return Some(local.ip());
            }
            loopback = loopback.or(Some(local.ip()));
        }
        loopback
    }

    /// Returns the current local time.
    pub(super) fn now(&self) -> jiff::civil::DateTime {
        self.zone().to_datetime(jiff::Timestamp::now())
    }

    /// Loads the time zone file directly. jiff would first list every zone, which takes a third of a short command's
    /// run time.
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

    pub(super) fn caller_context(&self) -> SlurmResult<CallerContext> {
        // The umask cannot be read without setting it.
        let umask = rustix::process::umask(rustix::fs::Mode::RWXO);
        rustix::process::umask(umask);
        Ok(CallerContext {
            user: self.context.user(),
            host: rustix::system::uname()
                .nodename()
                .to_string_lossy()
                .into_owned(),
            directory: std::env::current_dir()?.display().to_string(),
            umask: umask.bits(),
            command_line: std::env::args_os()
                .map(|word| word.display().to_string())
                .collect(),
            now_ms: now_ms(),
            zone: self.zone(),
        })
    }

    /// Builds a display context with the Unix accounts of these jobs' users.
    pub(super) fn display_context(
        &self,
        options: &SlurmOptions,
        jobs: &[JobView],
    ) -> DisplayContext {
        let user = self.context.user();
        let mut names = std::collections::BTreeSet::new();
        let users = jobs
            .iter()
            .flat_map(|job| [&job.spec.user, &job.cancelled_by]);
        names.extend(users.chain([&user]).filter(|name| !name.is_empty()));
        let ids = |name: &String| {
            let account = User::from_name(name).ok()??;
            let group = Group::from_gid(account.gid).ok().flatten();
            let uid = account.uid.as_raw();
            let gid = account.gid.as_raw();
            Some((
                name.clone(),
                UnixIds {
                    uid,
                    gid,
                    group: group.map_or_else(|| gid.to_string(), |group| group.name),
                },
            ))
        };
        DisplayContext {
            now_ms: now_ms(),
            zone: self.zone(),
            time_format: self.env_var("SLURM_TIME_FORMAT").unwrap_or_default(),
            accounts: names.into_iter().filter_map(ids).collect(),
            keeps_units: options.has("noconvert"),
            user,
        }
    }
}
