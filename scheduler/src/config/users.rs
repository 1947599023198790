//! Keys about the people who use a cluster: who they are, and what masters keep for them.

use std::path::PathBuf;
use std::time::Duration;

use berth_accounts::Rules;
use berth_config::Section;

/// Ten uploads of the largest size, or thousands of source trees.
const UPLOAD_SPACE: u64 = 20 << 30;

/// Their values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct People {
    /// A Unix socket for the accounts of this host, which need no certificate there.
    pub socket: Option<PathBuf>,
    /// Accounts of this host that may do everything, beside root and the master's own. `*` is everybody.
    pub admins: Vec<String>,
    /// The other accounts of this host that may call without a certificate; all of them if `None`.
    pub users: Option<Vec<String>>,
    /// With `accounts = "send"`: how masters find the account that they send along.
    pub sends_accounts: Option<Rules>,
    /// The keys of secrets.
    pub secret_keys: Option<PathBuf>,
    /// Where calls are written down.
    pub audit_log: Option<PathBuf>,
    /// Most bytes of uploads.
    pub upload_space_bytes: u64,
    /// The program that may refuse or amend jobs.
    pub submit_hook: Option<SubmitHook>,
}

/// `[submit_hook]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubmitHook {
    /// The program's path.
    pub command: String,
    /// A run that takes longer refuses the job.
    pub timeout: Duration,
}

impl SubmitHook {
    /// Also the default. A second later, clients hang up and try another master.
    pub(crate) const MAX_TIMEOUT: Duration = Duration::from_secs(5);

    fn read(mut section: Section<'_>) -> Option<Self> {
        let command = section.absolute("command");
        let timeout =
            section.duration_within("timeout", Duration::from_millis(1)..=Self::MAX_TIMEOUT);
        if command.is_none() && timeout.is_some() {
            section.missing("command", "the absolute path of a program");
        }
        Some(Self {
            command: command?,
            timeout: timeout.unwrap_or(Self::MAX_TIMEOUT),
        })
    }
}

pub(super) fn read(top: &mut Section<'_>) -> People {
    let rules = Rules::read(top);
    let sends = top.choice("accounts", &["node", "send"]) == Some("send");
    if !sends && rules != Rules::default() {
        top.fault(
            "account_rules",
            "nodes look accounts up, by their own rules",
            "set accounts = \"send\", or move the rules to the agents",
        );
    }
    People {
        socket: top.absolute("socket").map(PathBuf::from),
        admins: top.texts("admins").unwrap_or_default(),
        users: top
            .texts("users")
            .filter(|users| !users.iter().any(|user| user == "*")),
        sends_accounts: sends.then_some(rules),
        secret_keys: top.absolute("secret_keys").map(PathBuf::from),
        audit_log: top.absolute("audit_log").map(PathBuf::from),
        upload_space_bytes: top.bytes("upload_space").unwrap_or(UPLOAD_SPACE),
        submit_hook: SubmitHook::read(top.table("submit_hook")),
    }
}
