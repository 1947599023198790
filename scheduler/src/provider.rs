//! Runs the operator's programs that launch and terminate pool nodes.
//!
//! A program gets `up` or `down` and the node's name as arguments, and `BERTH_POOL` and `BERTH_NODE` in its
//! environment. Exit code 0 means success. Requests may be repeated, so it must be idempotent. `up` need not wait for
//! the node, which registers by itself.

use std::collections::BTreeMap;

use berth_host::subprocess::{StdoutMode, Subprocess, SubprocessError};
use berth_replica::{Input, ProviderRequest};
use tokio::process::Command;
use tokio::runtime::Handle;
use tracing::{info, warn};

use crate::config::PoolSettings;
use crate::inbox::{InboxMessage, InboxSender};

pub(crate) struct NodeProvider {
    pools: BTreeMap<String, PoolSettings>,
    inbox: InboxSender,
    runtime: Handle,
}

impl NodeProvider {
    /// Must be called within a tokio runtime.
    pub(crate) fn new(pools: &[PoolSettings], inbox: InboxSender) -> Self {
        let by_name = |pool: &PoolSettings| (pool.config.name.clone(), pool.clone());
        Self {
            pools: pools.iter().map(by_name).collect(),
            inbox,
            runtime: Handle::current(),
        }
    }

    /// Starts a request; its result arrives as [`Input::Provided`].
    pub(crate) fn send(&self, pool: &str, node: String, request: ProviderRequest) {
        let Some(settings) = self.pools.get(pool).cloned() else {
            return;
        };
        let inbox = self.inbox.clone();
        self.runtime.spawn(async move {
            let pool = &settings.config.name;
            let result = run(&settings, &node, request).await;
            match &result {
                Ok(()) => info!(pool, node, wanted = ?request, "the provider command succeeded"),
                Err(reason) => warn!(pool, node, wanted = ?request, why = reason, "the provider command failed"),
            }
            let ok = result.is_ok();
            let input = Input::Provided { node, request, ok };
            inbox.send(InboxMessage::Input(input)).await;
        });
    }
}

async fn run(pool: &PoolSettings, node: &str, request: ProviderRequest) -> Result<(), String> {
    let (program, action) = match request {
        ProviderRequest::Bring => (&pool.scale_up, "up"),
        ProviderRequest::TakeAway => (&pool.scale_down, "down"),
    };
    let mut command = Command::new(program);
    command
        .args([action, node])
        .env("BERTH_POOL", &pool.config.name)
        .env("BERTH_NODE", node);
    // `up` may leave the new node's processes running.
    let subprocess = Subprocess {
        timeout: pool.timeout,
        input: &[],
        stdout: StdoutMode::Discard,
        kill_group: false,
    };
    let finished = subprocess.run(command).await;
    let stderr = String::from_utf8_lossy(&finished.stderr);
    let last_line = stderr.trim().lines().last().unwrap_or("no error output");
    match finished.status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{status}: {last_line}")),
        Err(SubprocessError::Io(error)) => Err(format!("{}: {error}", program.display())),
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
    async fn provider_gets_arguments_and_may_leave_background_processes() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("scale");
        let text = "#!/bin/sh\ncd \"$(dirname \"$0\")\"\n\
                    echo \"$1 $2 $BERTH_POOL $BERTH_NODE\" >> said\n\
                    case $2 in\n\
                    big-0) sleep 30 & ;;\n\
                    big-1) echo no capacity >&2; exit 3 ;;\n\
                    *) sleep 30 ;;\n\
                    esac\n";
        std::fs::write(&program, text).unwrap();
        let mode = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(&program, mode).unwrap();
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

        // A process left in the background does not delay the result.
        assert_eq!(run(&pool, "big-0", ProviderRequest::Bring).await, Ok(()));

        // A failure is reported with the last line of standard error.
        let refused = run(&pool, "big-1", ProviderRequest::Bring).await;
        assert_eq!(refused, Err("exit status: 3: no capacity".to_owned()));

        // A program that hangs times out.
        pool.timeout = Duration::from_millis(200);
        let late = run(&pool, "big-2", ProviderRequest::TakeAway).await;
        assert_eq!(late, Err("took longer than 200ms".to_owned()));
        let calls = std::fs::read_to_string(dir.path().join("said")).unwrap();
        assert_eq!(
            calls,
            "up big-0 big big-0\nup big-1 big big-1\ndown big-2 big big-2\n"
        );

        // A missing program is named in the error.
        pool.scale_up = "/does/not/exist".into();
        let missing = run(&pool, "big-0", ProviderRequest::Bring).await;
        assert!(missing.is_err_and(|reason| reason.contains("/does/not/exist")));
    }
}
