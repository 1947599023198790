//! Who wants to be told of what, and the messages that wait to be sent.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{Fault, JobId};

/// Addresses of one wish.
pub const MAX_ADDRESSES: usize = 8;
const MAX_ADDRESS_BYTES: usize = 1_024;

/// What somebody can be told of. Written to the log: the list is append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Occasion {
    /// A job is over, however.
    End,
    /// It has failed, run out of time, or was held without its owner's asking.
    Failure,
    /// It has not started for long.
    Wait,
    /// One of its GPUs has been idle for long.
    Idle,
    /// A node or GPU goes out of service, or returns.
    Nodes,
    /// The learned policy changes.
    Policy,
}

impl Occasion {
    /// All, in the order of [`Self::NAMES`].
    pub const ALL: [Self; 6] = [
        Self::End,
        Self::Failure,
        Self::Wait,
        Self::Idle,
        Self::Nodes,
        Self::Policy,
    ];
    /// As people write them.
    pub const NAMES: [&str; 6] = ["end", "failure", "wait", "idle", "nodes", "policy"];

    /// As people write it.
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    /// By its name, in any letter case.
    pub fn named(name: &str) -> Option<Self> {
        (Self::ALL.into_iter()).find(|one| one.name().eq_ignore_ascii_case(name))
    }

    /// True for what concerns operators, and no job.
    pub fn is_of_cluster(self) -> bool {
        self >= Self::Nodes
    }
}

/// A wish to be told: of one job, or of all that a user has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notify {
    /// Of what.
    pub on: Vec<Occasion>,
    /// Webhooks and mail addresses. A job that names none has its user's.
    pub to: Vec<String>,
    /// How long a wait is long.
    pub wait_ms: u64,
    /// The same of an idle GPU.
    pub idle_ms: u64,
}

impl Default for Notify {
    fn default() -> Self {
        Self {
            on: vec![Occasion::End],
            to: Vec::new(),
            wait_ms: 3_600_000,
            idle_ms: 1_800_000,
        }
    }
}

/// Scheme, host and port of a webhook, which is all of it that may be shown: its path is a secret. `None` for anything else.
pub fn origin_of(to: &str) -> Option<&str> {
    let rest = (to.strip_prefix("https://")).or_else(|| to.strip_prefix("http://"))?;
    let host = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    Some(&to[..to.len() - rest.len() + host])
}

/// True for a webhook or a mail address that can be used as it is.
pub fn is_address(to: &str) -> bool {
    let is_of = |text: &str, more: &str| {
        let allowed = |c: char| c.is_ascii_alphanumeric() || more.contains(c);
        !text.is_empty() && text.chars().all(allowed)
    };
    let is_sound = match origin_of(to).and_then(|origin| origin.split_once("://")) {
        Some((_, host)) => is_of(host, "-._:[]") && to.bytes().all(|byte| byte.is_ascii_graphic()),
        None => is_of(to, "-._+@'=") && !to.starts_with(['-', '@']) && to.matches('@').count() < 2,
    };
    is_sound && to.len() <= MAX_ADDRESS_BYTES
}

impl Notify {
    /// What is wrong with it, as a job's or as a user's.
    pub fn faults(&self, of_job: bool) -> Vec<Fault> {
        let mut faults = Vec::new();
        for (at, _) in self.to.iter().enumerate().filter(|(_, to)| !is_address(to)) {
            let hint = "give https://HOST/PATH without a password or spaces, or a mail address";
            faults.push(Fault::new(format!("to[{at}]"), "this is no address", hint));
        }
        if self.to.len() > MAX_ADDRESSES || self.to.is_empty() && !of_job {
            let what = format!("{} addresses", self.to.len());
            faults.push(Fault::new("to", what, format!("give 1 to {MAX_ADDRESSES}")));
        }
        if self.on.len() > Occasion::ALL.len() {
            faults.push(Fault::new("on", "has something twice", "name each once"));
        }
        if let Some(one) = self.on.iter().find(|one| of_job && one.is_of_cluster()) {
            let what = format!("`{}` concerns no job", one.name());
            let hint = "an admin asks for it with `berth notify set`";
            faults.push(Fault::new("on", what, hint));
        }
        faults
    }
}

/// Something to be sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// Counted from 1 over the cluster's life.
    pub id: u64,
    /// When it happened.
    pub at_ms: u64,
    /// Who has asked for it.
    pub user: String,
    /// One address.
    pub to: String,
    /// That of the event, such as `job.failed`.
    pub kind: String,
    /// The job concerned.
    pub job: Option<JobId>,
    /// For people.
    pub text: String,
    /// The failed job or element whose error line the sender adds.
    #[serde(default)]
    pub failed_job: Option<JobId>,
}

/// About messages. Written to the log: the list is append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageOrder {
    /// What a user wants from now on; nothing if `None`.
    Subscribe {
        /// Who.
        user: String,
        /// What.
        notify: Option<Arc<Notify>>,
    },
    /// A message to each address of a user.
    Test {
        /// Who.
        user: String,
    },
    /// A job has waited for as long as its owner finds long.
    RecordWait {
        /// The job.
        job: JobId,
        /// What for.
        reason: String,
    },
    /// A message has arrived, or is given up.
    Settle {
        /// Which.
        id: u64,
        /// Why it is given up; empty if it has arrived.
        error: String,
    },
}

/// What a user has asked for, and how that goes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    /// For all their jobs.
    pub notify: Option<Arc<Notify>>,
    /// Messages that have not arrived yet.
    pub waiting: u32,
    /// When one has last arrived; 0 if none has.
    pub arrived_ms: u64,
    /// When one was last given up, and why.
    pub failed: Option<(u64, String)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_nothing_that_a_mail_program_or_a_parser_could_read_otherwise() {
        for good in [
            "https://h.example/a?b=c,d",
            "http://[::1]:80",
            "a+b@x.org",
            "root",
        ] {
            assert!(is_address(good), "{good}");
        }
        for bad in [
            "",
            "-oQ/tmp",
            "|sh",
            "/etc/passwd",
            "a@x, b@y",
            "a@x\nBcc: b@y",
            "https://good.example@evil.example/",
            "https://good.example\\.evil.example/",
            "https:///path",
            "ftp://h/",
        ] {
            assert!(!is_address(bad), "{bad}");
        }
        assert_eq!(origin_of("https://h:8/a/b"), Some("https://h:8"));
    }
}
