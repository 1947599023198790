//! The keeper's side of the guard: starts it, tells it, and replaces one that is gone or does not listen. Nothing here waits for it for
//! long, because the keeper has other tasks as well.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use berth_types::TaskKey;

use super::message::Word;
use crate::clock::boot_ms;
use crate::keeper::orphans::Started;

/// A guard that takes nothing for so long, once its pipe is full, is replaced.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long a killed guard is waited for.
const REAP: Duration = Duration::from_secs(1);

/// The guard, as the keeper has it.
#[derive(Debug, Default)]
pub(crate) struct Guard {
    listener: Option<Listener>,
    /// Killed, and not gone yet.
    left: Vec<Child>,
    tasks: BTreeMap<TaskKey, Started>,
    /// When the lease ends, since the machine's boot.
    until_ms: u64,
}

impl Guard {
    /// A `fence` task runs.
    pub(crate) fn runs(&mut self, root: &Path, key: TaskKey, started: Started) {
        self.tasks.insert(key, started);
        if self.listens() {
            let lease = self.lease();
            self.say([Word::Runs(key, started)].into_iter().chain(lease));
        } else {
            self.start(root);
        }
    }

    /// A task is over.
    pub(crate) fn over(&mut self, key: TaskKey) {
        if self.tasks.remove(&key).is_some() {
            self.say([Word::Over(key)]);
        }
    }

    /// The `fence` tasks may run until then, in milliseconds since the machine's boot.
    pub(crate) fn renew(&mut self, root: &Path, until_ms: u64) {
        self.until_ms = until_ms;
        if self.tasks.is_empty() {
            return;
        }
        if !self.listens() {
            self.start(root);
        }
        self.say([Word::Until(until_ms)]);
    }

    /// The keeper ends, and no task runs any more.
    pub(crate) fn finish(&mut self) {
        self.dismiss();
        let deadline = Instant::now() + REAP;
        while !self.left.is_empty() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(2));
            self.reap();
        }
    }

    /// A new task may begin before its lease is told: that of earlier ones says nothing of it.
    fn lease(&self) -> Option<Word> {
        (self.until_ms > boot_ms()).then_some(Word::Until(self.until_ms))
    }

    fn listens(&mut self) -> bool {
        let listener = self.listener.as_mut();
        listener.is_some_and(|listener| listener.is_there() && !listener.is_deaf())
    }

    fn dismiss(&mut self) {
        if let Some(mut listener) = self.listener.take() {
            // It may be gone already.
            let _ = listener.child.kill();
            self.left.push(listener.child);
        }
        self.reap();
    }

    fn reap(&mut self) {
        self.left
            .retain_mut(|child| matches!(child.try_wait(), Ok(None)));
    }

    /// From this very program, whatever lies at its path by now.
    fn start(&mut self, root: &Path) {
        if self.listener.is_some() {
            tracing::warn!(
                "the guard of `fence` tasks is gone or does not listen: another one starts"
            );
        }
        self.dismiss();
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("berth-guard")
            .arg("guard")
            .arg("--dir")
            .arg(root);
        match Listener::start(&mut command) {
            Ok(listener) => self.listener = Some(listener),
            Err(error) => {
                tracing::error!(%error, "`fence` tasks have no guard: nobody ends them if the keeper dies");
                return;
            }
        }
        let tasks = self.tasks.iter().map(|(key, s)| Word::Runs(*key, *s));
        let words: Vec<Word> = tasks.chain(self.lease()).collect();
        self.say(words);
    }

    fn say(&mut self, words: impl IntoIterator<Item = Word>) {
        if let Some(listener) = &mut self.listener {
            let words = words.into_iter().map(|word| word.to_string());
            listener.say(&words.collect::<String>());
        }
    }
}

/// A process that is told lines, and never waited for.
#[derive(Debug)]
struct Listener {
    child: Child,
    /// What its pipe had no room for.
    unsaid: Vec<u8>,
    /// It has taken nothing since then, and should have.
    deaf_since: Option<Instant>,
}

impl Listener {
    fn start(command: &mut Command) -> std::io::Result<Self> {
        let child = command.stdin(Stdio::piped()).spawn()?;
        if let Some(stdin) = &child.stdin {
            rustix::io::ioctl_fionbio(stdin, true)?;
        }
        Ok(Self {
            child,
            unsaid: Vec::new(),
            deaf_since: None,
        })
    }

    fn is_there(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    fn is_deaf(&mut self) -> bool {
        // It may have made room since.
        self.say("");
        self.deaf_since
            .is_some_and(|since| since.elapsed() >= PATIENCE)
    }

    fn say(&mut self, lines: &str) {
        self.unsaid.extend(lines.as_bytes());
        let Some(stdin) = &mut self.child.stdin else {
            return;
        };
        while !self.unsaid.is_empty() {
            match stdin.write(&self.unsaid) {
                Ok(taken) => {
                    self.unsaid.drain(..taken);
                    self.deaf_since = None;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.deaf_since.get_or_insert_with(Instant::now);
                    return;
                }
                // It is gone, and started anew with the next lease.
                Err(_) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_that_does_not_listen_holds_nobody_up() {
        let mut listener = Listener::start(Command::new("sleep").arg("60")).unwrap();
        let lines = Word::Until(1).to_string().repeat(100);
        // A pipe has room for 64 KiB.
        for _ in 0..100 {
            listener.say(&lines);
        }
        assert!(listener.deaf_since.is_some() && listener.is_there());
        let mut guard = Guard {
            listener: Some(listener),
            ..Guard::default()
        };
        guard.finish();
        assert!(guard.left.is_empty());
    }

    #[test]
    fn what_does_not_fit_at_once_is_said_later() {
        let dir = tempfile::tempdir().unwrap();
        let (gate, heard) = (dir.path().join("gate"), dir.path().join("heard"));
        let script = format!(
            "until [ -e {} ]; do sleep 0.01; done; exec cat > {}",
            gate.display(),
            heard.display()
        );
        let mut listener = Listener::start(Command::new("sh").args(["-c", &script])).unwrap();
        let lines: String = (0..20_000).map(|n| Word::Until(n).to_string()).collect();
        listener.say(&lines);
        assert!(!listener.unsaid.is_empty());
        std::fs::write(gate, "").unwrap();
        for _ in 0..60_000 {
            if listener.unsaid.is_empty() {
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
            listener.say("");
        }
        assert!(!listener.is_deaf());
        drop(listener.child.stdin.take());
        assert!(listener.child.wait().unwrap().success());
        assert!(std::fs::read_to_string(heard).unwrap() == lines);
    }
}
