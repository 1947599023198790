//! The agent and its machine: GPUs, the health check, reboots and the shutdown.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_agent_core::Input;
use berth_proto::env_vars::{NODE_MASTERS, NODE_TLS_DIR};
use berth_types::Layer;
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use crate::checkpoint::copies::serve::is_serving;
use crate::config::Telemetry;
use crate::daemon::agent::Agent;
use crate::daemon::event::Event;
use crate::gpu::driver_check::Checks;
use crate::gpu::inventory::Outcome;
use crate::gpu::supervisor::{self as probes, News};
use crate::health::{disk_space, hooks};
use crate::layout::Layout;
use crate::shutdown;

/// A new process tries the driver so often, also if no task fails.
const CHECK_DRIVER_EVERY: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(500);
const SLURM_CONF: &str = "SLURM_CONF";
const USUAL_SLURM_CONF: &str = "/etc/slurm/slurm.conf";

/// What the agent keeps for this.
#[derive(Debug)]
pub(super) struct Machine {
    /// Differs from that of every other machine, boot and data directory.
    pub(super) id: u64,
    checks: Option<Checks>,
    /// The label `nvlink` is from the driver, and follows it.
    has_labelled_domain: bool,
    checked_at: Instant,
    looked_at: Instant,
    shutdown: shutdown::Watch,
}

impl Machine {
    pub(super) fn new(layout: &Layout) -> Self {
        let dir = layout.root().as_os_str().as_encoded_bytes();
        let hash = Sha256::digest([shutdown::boot_id().as_bytes(), dir].concat());
        Self {
            id: hash
                .first_chunk()
                .map_or(0, |bytes| u64::from_le_bytes(*bytes)),
            checks: None,
            has_labelled_domain: false,
            checked_at: Instant::now(),
            looked_at: Instant::now(),
            shutdown: shutdown::Watch::default(),
        }
    }
}

/// The configured masters, the node's certificate, and the site's `slurm.conf` if it has kept one.
pub(super) fn hook_access(config: &crate::config::Config) -> BTreeMap<String, String> {
    let mut env = BTreeMap::from([(NODE_MASTERS.to_owned(), config.masters.join(","))]);
    let dir = config
        .tls_dir
        .as_ref()
        .and_then(|dir| std::path::absolute(dir).ok());
    env.extend(dir.map(|dir| (NODE_TLS_DIR.to_owned(), dir.display().to_string())));
    let usual = || {
        Path::new(USUAL_SLURM_CONF)
            .is_file()
            .then(|| USUAL_SLURM_CONF.to_owned())
    };
    let file = std::env::var(SLURM_CONF).ok().or_else(usual);
    env.extend(file.map(|file| (SLURM_CONF.to_owned(), file)));
    env
}

impl Agent {
    pub(super) fn hook_env(&self, hook: &str) -> BTreeMap<String, String> {
        let mut env = self.base_env.clone();
        env.insert("BERTH_HOOK".into(), hook.into());
        env.insert("BERTH_NODE_NAME".into(), self.node.name.clone());
        env.insert("SLURMD_NODENAME".into(), self.node.name.clone());
        env.extend(self.hook_access.clone());
        let masters = &self.core.masters().addresses;
        if !masters.is_empty() {
            env.insert(NODE_MASTERS.into(), masters.join(","));
        }
        crate::launch::slurm::put_commands_first(&self.layout.slurm_commands(false), &mut env);
        env
    }

    /// Has the node checked from now on, if there is a check.
    pub(crate) fn check_health(&self) {
        hooks::check_health(&self.hooks, self.hook_env("health_check"), self.out.clone());
        disk_space::watch(&self.disk, self.layout.root(), self.out.clone());
    }

    pub(super) fn reboot(&self) {
        hooks::reboot(&self.hooks, self.hook_env("reboot"), self.out.clone());
    }

    /// Due at every tick.
    pub(super) fn watch_machine(&mut self) {
        if self.machine.looked_at.elapsed() < LOOK_EVERY {
            return;
        }
        self.machine.looked_at = Instant::now();
        let is_empty = self.core.is_vacated() && !is_serving();
        let shuts_down = self.machine.shutdown.look(&self.layout, is_empty);
        self.feed(Input::Shutdown(shuts_down));
        let has_gpus = self
            .gpus
            .as_ref()
            .is_some_and(|gpus| !gpus.offer.is_empty());
        if has_gpus && self.machine.checked_at.elapsed() >= CHECK_DRIVER_EVERY {
            self.check_driver(0);
        }
    }

    pub(super) fn check_driver(&mut self, check: u64) {
        self.machine.checked_at = Instant::now();
        if let Some(checks) = &self.machine.checks {
            checks.ask(check);
        }
    }

    /// Has the GPUs read from now on.
    pub(crate) fn watch_gpus(&mut self, telemetry: Telemetry, sysfs: PathBuf) {
        let Some(gpus) = &mut self.gpus else {
            return;
        };
        let settings = probes::Settings {
            program: self.program.clone(),
            library: telemetry.library,
            host_root: telemetry.host_root,
            sysfs,
            tasks_dir: self.layout.tasks(),
            interval: telemetry.interval,
            deadline: telemetry.deadline,
        };
        let out = self.out.clone();
        self.machine.checks = Some(Checks::start(settings.clone(), move |check, fault| {
            out.send(Event::Fact(Input::Driver { check, fault }));
        }));
        let out = self.out.clone();
        gpus.watched(probes::start(settings, move |news| {
            out.send(Event::Gpus(news))
        }));
        let count = gpus.count();
        self.feed(count);
    }

    pub(crate) fn look_at_gpus(&self, look: u64) {
        if let Some(gpus) = &self.gpus {
            gpus.look(look);
        }
    }

    pub(crate) fn on_gpu_news(&mut self, news: News) {
        // Launches that wait to be taken hold GPUs too.
        self.settle();
        let Some(gpus) = &mut self.gpus else {
            return;
        };
        for outcome in [gpus.pin(self.core.gpus_pinned()), gpus.on_news(news)] {
            self.on_gpu_outcome(outcome);
        }
    }

    /// Labels the node with the driver's NVLink domain, unless the operator has named one. True if that is a change.
    fn label_nvlink_domain(&mut self) -> bool {
        let (key, labels) = (Layer::Nvlink.name(), &mut self.node.labels);
        let may_set = self.machine.has_labelled_domain || !labels.contains_key(key);
        let domain = self.gpus.as_ref().and_then(|gpus| gpus.nvlink_domain());
        let Some(domain) = domain.filter(|_| may_set && domain != labels.get(key)) else {
            return false;
        };
        labels.insert(key.to_owned(), domain.clone());
        self.machine.has_labelled_domain = true;
        true
    }

    fn on_gpu_outcome(&mut self, outcome: Outcome) {
        self.inputs.extend(outcome.inputs);
        let has_changed = self.label_nvlink_domain() || outcome.offer_changed;
        if let Some(gpus) = self.gpus.as_ref().filter(|_| has_changed) {
            self.node.gpus.clone_from(&gpus.offer);
            tracing::info!(gpus = self.node.gpus.len(), "GPU inventory");
            // Leaders learn of it from a registration only.
            if let Some(session) = &self.session {
                let session = session.id;
                self.drop_session();
                self.feed(Input::Disconnected { session });
            }
        }
    }
}
