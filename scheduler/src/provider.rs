//! Runs the programs of the operator that bring nodes of pools and take them away.
//!
//! A program is called with `up` or `down` and the node's name, and finds the same in `BERTH_POOL` and `BERTH_NODE`. Exit code 0
//! says that it is done, or was so already: the same may be asked twice. `up` need not wait for the node, which registers by
//! itself.

use std::collections::BTreeMap;

use berth_host::subprocess::{RunError, Stdout, Subprocess};
use berth_replica::Input;
use berth_replica::ProviderRequest;
use tokio::process::Command;
use tokio::runtime::Handle;
use tracing::{info, warn};

use crate::config::PoolSettings;
use crate::inbox::{Inbox, Message};

/// The pools' programs.
pub(crate) struct Provider {
    pools: BTreeMap<String, PoolSettings>,
    inbox: Inbox,
    runtime: Handle,
}

impl Provider {
    /// Must be called within a tokio runtime.
    pub(crate) fn new(pools: &[PoolSettings], inbox: Inbox) -> Self {
        let named = |pool: &PoolSettings| (pool.config.name.clone(), pool.clone());
        Self {
            pools: pools.iter().map(named).collect(),
            inbox,
            runtime: Handle::current(),
        }
    }

    /// Starts a request; its end arrives as [`Input::Provided`].
    pub(crate) fn send(&self, pool: &str, node: String, wanted: ProviderRequest) {
        let Some(settings) = self.pools.get(pool).cloned() else {
            return;
        };
        let inbox = self.inbox.clone();
        self.runtime.spawn(async move {
            let pool = &settings.config.name;
            let result = run(&settings, &node, wanted).await;
            match &result {
                Ok(()) => info!(pool, node, ?wanted, "the provider command succeeded"),
                Err(why) => warn!(pool, node, ?wanted, why, "the provider command failed"),
            }
            let ok = result.is_ok();
            let answer = Input::Provided { node, wanted, ok };
            inbox.send(Message::Input(answer)).await;
        });
    }
}

/// Runs the program. Else why it is not done.
async fn run(pool: &PoolSettings, node: &str, wanted: ProviderRequest) -> Result<(), String> {
    let (program, word) = match wanted {
        ProviderRequest::Bring => (&pool.scale_up, "up"),
        ProviderRequest::TakeAway => (&pool.scale_down, "down"),
    };
    let mut command = Command::new(program);
    command
        .args([word, node])
        .env("BERTH_POOL", &pool.config.name)
        .env("BERTH_NODE", node);
    // `up` may leave the new node's processes running.
    let subprocess = Subprocess {
        timeout: pool.timeout,
        input: &[],
        stdout: Stdout::Discard,
        kill_group: false,
    };
    let finished = subprocess.run(command).await;
    let stderr = String::from_utf8_lossy(&finished.stderr);
    let last = stderr.trim().lines().last().unwrap_or("no error output");
    match finished.status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{status}: {last}")),
        Err(RunError::Io(error)) => Err(format!("{}: {error}", program.display())),
        Err(_) => Err(format!("took longer than {:?}", pool.timeout)),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::time::Duration;

    use berth_replica::PoolConfig;

    use super::*;

    #[tokio::test]
    async fn programs_are_told_what_to_do_and_may_leave_something_running() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let program = dir.path().join("scale");
        let text = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\n\
                    echo \"$1 $2 $BERTH_POOL $BERTH_NODE\" >> said\n\
                    case $2 in\n\
                    big-0) sleep 30 & ;;\n\
                    big-1) echo no capacity >&2; exit 3 ;;\n\
                    *) sleep 30 ;;\n\
                    esac\n";
        std::fs::write(&program, text).expect("it can be written");
        let mode = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(&program, mode).expect("it is ours");
        let mut pool = PoolSettings {
            config: PoolConfig {
                name: "big".to_owned(),
                node: Default::default(),
                min_nodes: 0,
                max_nodes: 3,
                boot_ms: 1,
                price_per_hour: 1.0,
            },
            scale_up: program.clone(),
            scale_down: program,
            timeout: Duration::from_secs(20),
        };
        assert_eq!(run(&pool, "big-0", ProviderRequest::Bring).await, Ok(()));
        let refused = run(&pool, "big-1", ProviderRequest::Bring).await;
        assert_eq!(refused, Err("exit status: 3: no capacity".to_owned()));
        pool.timeout = Duration::from_millis(200);
        let late = run(&pool, "big-2", ProviderRequest::TakeAway).await;
        assert_eq!(late, Err("took longer than 200ms".to_owned()));
        let said = std::fs::read_to_string(dir.path().join("said")).expect("it ran");
        assert_eq!(
            said,
            "up big-0 big big-0\nup big-1 big big-1\ndown big-2 big big-2\n"
        );
        pool.scale_up = "/does/not/exist".into();
        let missing = run(&pool, "big-0", ProviderRequest::Bring).await;
        assert!(missing.is_err_and(|why| why.contains("/does/not/exist")));
    }
}
