//! Reloads the `masters` key when the configuration file changes, so that agents find a cluster that has moved or been
//! restored elsewhere without a restart.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tokio::sync::watch;
use tokio::time::sleep;

use crate::config::{DaemonConfig, HostDefaults};

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The file's modification time and size; `None` if they cannot be read.
type ConfigStamp = Option<(SystemTime, u64)>;

/// Returns a channel that starts with `masters` and follows changes to the file. Other keys need a restart.
pub(crate) fn watch_masters(
    file: Option<PathBuf>,
    masters: Vec<String>,
) -> watch::Receiver<Vec<String>> {
    let (sender, receiver) = watch::channel(masters);
    if let Some(file) = file {
        tokio::spawn(poll_file(file, sender));
    }
    receiver
}

async fn poll_file(file: PathBuf, sender: watch::Sender<Vec<String>>) {
    // Always reload once: connecting to the keeper can take long, so the initial masters may be stale.
    let mut last_stamp = None;
    while !sender.is_closed() {
        let file = file.clone();
        // The file may be on a slow or remote disk.
        let reload = crate::blocking::spawn(move || reload_if_changed(&file, last_stamp));
        let Ok((new_stamp, masters)) = reload.await else {
            return;
        };
        last_stamp = new_stamp;
        if let Some(masters) = masters {
            let has_changed = *sender.borrow() != masters;
            if has_changed {
                tracing::info!(?masters, "the configuration names other masters now");
                sender.send_replace(masters);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn stamp(file: &Path) -> ConfigStamp {
    let metadata = std::fs::metadata(file).ok()?;
    Some((metadata.modified().ok()?, metadata.len()))
}

/// Returns the file's stamp and, if the file has changed and is valid, its masters.
fn reload_if_changed(file: &Path, last_stamp: ConfigStamp) -> (ConfigStamp, Option<Vec<String>>) {
    let current = stamp(file);
    if current == last_stamp || current.is_none() {
        return (current, None);
    }
    match DaemonConfig::load(file, &HostDefaults::detect()) {
        Ok(config) => (current, Some(config.masters)),
        Err(errors) => {
            let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
            let file = file.display();
            let errors = errors.join("; ");
            tracing::warn!(%file, faults = errors, "the configuration has changed and has errors: the masters stay as they were");
            (current, None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_file_is_reloaded_unless_invalid() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("agent.toml");
        let write = |masters: &str| {
            let text = format!("data_dir = \"/d\"\nmasters = [{masters}]\n");
            std::fs::write(&file, text).unwrap();
        };
        write("\"127.0.0.1:7401\"");
        let (first, masters) = reload_if_changed(&file, None);
        assert_eq!(masters, Some(vec!["127.0.0.1:7401".into()]));
        assert_eq!(reload_if_changed(&file, first), (first, None), "unchanged");

        // An empty list of masters is invalid.
        write("");
        let (invalid, masters) = reload_if_changed(&file, first);
        assert!(invalid != first && masters.is_none());

        // The file is repaired, and then deleted.
        write("\"127.0.0.1:7402\", \"127.0.0.1:7403\"");
        let (_, masters) = reload_if_changed(&file, invalid);
        assert_eq!(masters.map(|masters| masters.len()), Some(2));
        std::fs::remove_file(&file).unwrap();
        assert_eq!(reload_if_changed(&file, invalid), (None, None));
    }

    #[tokio::test]
    async fn change_before_watch_starts_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("agent.toml");
        let text = "data_dir = \"/d\"\nmasters = [\"127.0.0.1:7402\"]\n";
        std::fs::write(&file, text).unwrap();
        let mut masters = watch_masters(Some(file), vec!["127.0.0.1:7401".into()]);
        masters.changed().await.unwrap();
        assert_eq!(*masters.borrow(), ["127.0.0.1:7402"]);
    }
}
