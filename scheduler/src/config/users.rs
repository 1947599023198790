//! Settings that concern users: local accounts, secrets, uploads, the audit log and the submit hook.

use std::path::PathBuf;
use std::time::Duration;

use berth_accounts::AccountRules;
use berth_config::ConfigSection;

/// Enough for ten uploads of the largest size, or thousands of source trees.
const DEFAULT_UPLOAD_SPACE_BYTES: u64 = 20 << 30;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsersConfig {
    /// A Unix socket for the accounts of this host, which need no certificate there.
    pub socket: Option<PathBuf>,
    /// Accounts of this host with full access, besides root and the master's own. `*` means everybody.
    pub admins: Vec<String>,
    /// The other accounts of this host that may call without a certificate; all of them if `None`.
    pub users: Option<Vec<String>>,
    /// With `accounts = "send"`: the rules by which masters look up the Unix account that they send to agents.
    pub sends_accounts: Option<AccountRules>,
    /// Path of the keys that encrypt secrets.
    pub secret_keys: Option<PathBuf>,
    pub audit_log: Option<PathBuf>,
    /// Limit on the total size of stored uploads.
    pub upload_space_bytes: u64,
    /// The program that may refuse or amend jobs.
    pub submit_hook: Option<SubmitHookConfig>,
}

/// The `[submit_hook]` table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubmitHookConfig {
    /// The program's path.
    pub command: String,
    /// The job is rejected if the hook runs for longer.
    pub timeout: Duration,
}

impl SubmitHookConfig {
    /// The maximum and default timeout. Clients give up one second later, and try another master.
    pub(crate) const MAX_TIMEOUT: Duration = Duration::from_secs(5);

    fn read(mut section: ConfigSection<'_>) -> Option<Self> {
        let command = section.absolute_path("command");
        let timeout =
            section.duration_within("timeout", Duration::from_millis(1)..=Self::MAX_TIMEOUT);
        if command.is_none() && timeout.is_some() {
            section.report_missing("command", "the absolute path of a program");
        }
        Some(Self {
            command: command?,
            timeout: timeout.unwrap_or(Self::MAX_TIMEOUT),
        })
    }
}

pub(super) fn read(root: &mut ConfigSection<'_>) -> UsersConfig {
    let rules = AccountRules::read(root);
    // Either each node looks up a job's Unix account, or the masters look it up and send it.
    let sends_accounts = root.choice("accounts", &["node", "send"]) == Some("send");
    if !sends_accounts && rules != AccountRules::default() {
        root.add_error(
            "account_rules",
            "nodes look accounts up, by their own rules",
            "set accounts = \"send\", or move the rules to the agents",
        );
    }
    UsersConfig {
        socket: root.absolute_path("socket").map(PathBuf::from),
        admins: root.texts("admins").unwrap_or_default(),
        // A list that contains `*` restricts nobody.
        users: root
            .texts("users")
            .filter(|users| !users.iter().any(|user| user == "*")),
        sends_accounts: sends_accounts.then_some(rules),
        secret_keys: root.absolute_path("secret_keys").map(PathBuf::from),
        audit_log: root.absolute_path("audit_log").map(PathBuf::from),
        upload_space_bytes: root
            .bytes("upload_space")
            .unwrap_or(DEFAULT_UPLOAD_SPACE_BYTES),
        submit_hook: SubmitHookConfig::read(root.table("submit_hook")),
    }
}
