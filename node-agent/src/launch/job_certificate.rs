//! Installs the TLS certificate that lets a job's command start programs on the job's other workers.

use std::io;
use std::path::Path;

use berth_agent_protocol::LaunchTask;
use berth_proto::env_vars::JOB_TLS_DIR;
use berth_tls::{CA_FILE, IDENTITY_FILE};
use berth_types::TaskSecret;

use crate::task::directories::write_file;

/// The certificate's files are delivered among the task's secrets, under names that users cannot choose.
pub(crate) fn is_certificate_file(secret: &TaskSecret) -> bool {
    let name = secret.name.split_once('/');
    matches!(name, Some((JOB_TLS_DIR, CA_FILE | IDENTITY_FILE)))
}

/// Writes the certificate into the task's directory, if the masters sent one.
pub(crate) fn write(launch: &LaunchTask, task_dir: &Path) -> io::Result<()> {
    for secret in launch.secrets.iter() {
        if is_certificate_file(secret) {
            std::fs::create_dir_all(task_dir.join(JOB_TLS_DIR))?;
            let content = secret.value.clone().unwrap_or_default();
            write_file(&task_dir.join(&secret.name), &content.0, 0o600)?;
        }
    }
    Ok(())
}
