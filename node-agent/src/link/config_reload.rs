//! The masters that the configuration names, read again whenever the file changes: a cluster that moved as a whole, or was
//! restored elsewhere, is found without a restart of its agents.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tokio::sync::watch;
use tokio::time::sleep;

use crate::config::{Config, Host};

/// How often the file is looked at.
const INTERVAL: Duration = Duration::from_secs(5);

/// What tells one state of a file from another.
type Stamp = Option<(SystemTime, u64)>;

/// `masters` now, and whatever the file says later. Other keys need a restart.
pub(crate) fn follow(file: Option<PathBuf>, masters: Vec<String>) -> watch::Receiver<Vec<String>> {
    let (sender, receiver) = watch::channel(masters);
    if let Some(file) = file {
        tokio::spawn(async move {
            // It may have changed since `masters` was read: finding the keeper can take long.
            let mut known = None;
            while !sender.is_closed() {
                let file = file.clone();
                // The disk may be slow, or another host's.
                let look = crate::blocking::spawn(move || look(&file, known));
                let Ok((now, masters)) = look.await else {
                    return;
                };
                known = now;
                if let Some(masters) = masters {
                    sender.send_if_modified(|before| {
                        let changed = *before != masters;
                        if changed {
                            tracing::info!(?masters, "the configuration names other masters now");
                            *before = masters;
                        }
                        changed
                    });
                }
                sleep(INTERVAL).await;
            }
        });
    }
    receiver
}

fn stamp(file: &Path) -> Stamp {
    let metadata = std::fs::metadata(file).ok()?;
    Some((metadata.modified().ok()?, metadata.len()))
}

/// What the file names if it has changed and is sound.
fn look(file: &Path, known: Stamp) -> (Stamp, Option<Vec<String>>) {
    let now = stamp(file);
    if now == known || now.is_none() {
        return (now, None);
    }
    match Config::load(file, &Host::detect()) {
        Ok(config) => (now, Some(config.masters)),
        Err(faults) => {
            let faults: Vec<String> = faults.iter().map(ToString::to_string).collect();
            let (file, faults) = (file.display(), faults.join("; "));
            tracing::warn!(%file, faults, "the configuration has changed and has errors: the masters stay as they were");
            (now, None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_changes_is_read_and_one_with_faults_is_not_heeded() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("agent.toml");
        let write = |masters: &str| {
            let text = format!("data_dir = \"/d\"\nmasters = [{masters}]\n");
            std::fs::write(&file, text).unwrap();
        };
        write("\"127.0.0.1:7401\"");
        let (first, masters) = look(&file, None);
        assert_eq!(masters, Some(vec!["127.0.0.1:7401".into()]));
        assert_eq!(look(&file, first), (first, None), "as it was");
        write("");
        let (faulty, masters) = look(&file, first);
        assert!(faulty != first && masters.is_none());
        write("\"127.0.0.1:7402\", \"127.0.0.1:7403\"");
        let (_, masters) = look(&file, faulty);
        assert_eq!(masters.map(|masters| masters.len()), Some(2));
        std::fs::remove_file(&file).unwrap();
        assert_eq!(look(&file, faulty), (None, None));
    }
    #[tokio::test]
    async fn what_has_changed_since_the_agent_read_it_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("agent.toml");
        let text = "data_dir = \"/d\"\nmasters = [\"127.0.0.1:7402\"]\n";
        std::fs::write(&file, text).unwrap();
        let mut masters = follow(Some(file), vec!["127.0.0.1:7401".into()]);
        masters.changed().await.unwrap();
        assert_eq!(*masters.borrow(), ["127.0.0.1:7402"]);
    }
}
