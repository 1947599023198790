//! `[account_rules]` of a master or an agent: from an authenticated name to an account. What is in doubt is refused.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};

use berth_config::Section;
use berth_types::Account;

use crate::nss::{self, Lock};

/// Where Debian and Red Hat begin to number people.
const MIN_UID: u32 = 1_000;
/// `nobody`, and the numbers that mean "no change" to the kernel.
const NOBODY: [u32; 4] = [65_534, 65_535, u32::MAX - 1, u32::MAX];
/// For the operator's command, in seconds.
const PATIENCE: &str = "5";

/// The operator's rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    /// Accounts by user; comes first.
    pub map: BTreeMap<String, String>,
    /// Gets a user's name and prints the account's. With it, `same_name` does not count.
    pub command: Option<String>,
    /// A user has the account of the same name.
    pub same_name: bool,
    /// Accounts that may run tasks though they are root or the system's.
    pub allow: Vec<String>,
    /// Smaller ids are the system's.
    pub min_uid: u32,
}

/// Why a user gets no account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The rules say no.
    Denied(String),
    /// This host cannot find out now.
    Unanswered(String),
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            map: BTreeMap::new(),
            command: None,
            same_name: true,
            allow: Vec::new(),
            min_uid: MIN_UID,
        }
    }
}

impl Rules {
    /// Reads `[account_rules]`.
    pub fn read(root: &mut Section<'_>) -> Self {
        let mut table = root.table("account_rules");
        let min_uid = table.count("min_uid", 1..=u32::MAX.into());
        Self {
            map: table.named_texts("map"),
            command: table.absolute("command"),
            same_name: table.flag("same_name").unwrap_or(true),
            allow: table.texts("allow").unwrap_or_default(),
            min_uid: min_uid
                .and_then(|uid| uid.try_into().ok())
                .unwrap_or(MIN_UID),
        }
    }

    /// The account under which a user's tasks run.
    ///
    /// # Errors
    /// Why there is none.
    pub fn account_of(&self, user: &str) -> Result<Account, Refusal> {
        let name = self.name_of(user)?;
        let found = nss::by_name(&name).map_err(|error| {
            Refusal::Unanswered(format!("the account `{name}` cannot be looked up: {error}"))
        })?;
        let account = found.ok_or_else(|| {
            let what = format!("there is no account `{name}`");
            let hint = format!(
                "an admin makes it, or names another one for {user} in `account_rules.map`"
            );
            // A name service that is not up says the same.
            match nss::remote_source(&std::fs::read_to_string(nss::NSSWITCH).unwrap_or_default()) {
                Some(source) => {
                    Refusal::Unanswered(format!("{what}, or {source} does not answer: {hint}"))
                }
                None => Refusal::Denied(format!("{what}: {hint}")),
            }
        })?;
        self.check(&account)?;
        Ok(account)
    }

    /// The names of a user's Unix groups. A user without an account has none.
    ///
    /// # Errors
    /// Why this host cannot find out.
    pub fn groups_of(&self, user: &str) -> Result<Vec<String>, String> {
        match self.name_of(user) {
            Ok(name) => nss::group_names(&name).map_err(|error| error.to_string()),
            Err(Refusal::Denied(_)) => Ok(Vec::new()),
            Err(Refusal::Unanswered(why)) => Err(why),
        }
    }

    /// Whether tasks may run under an account, wherever it was looked up.
    ///
    /// # Errors
    /// Why not.
    pub fn check(&self, account: &Account) -> Result<(), Refusal> {
        let Account {
            name, uid, shell, ..
        } = account;
        let denied = |why: String| Err(Refusal::Denied(format!("the account `{name}` {why}")));
        let lock = nss::lock_of(name);
        let is_system = *uid < self.min_uid || NOBODY.contains(uid);
        let unless = "unless an admin names it in `account_rules.allow`";
        match lock {
            // Passwords of system accounts are locked as a rule.
            None | Some(Lock::Password) if is_system && self.allow.contains(name) => Ok(()),
            Some(Lock::Expired) => denied("has expired: ask an admin".to_owned()),
            _ if *uid == 0 => denied(format!("is root, which runs no tasks {unless}")),
            _ if is_system => denied(format!(
                "is a system account (uid {uid}), which runs no tasks {unless}"
            )),
            Some(Lock::Password) => denied("is locked: ask an admin".to_owned()),
            None if !self.allow.contains(name)
                && (shell.ends_with("/nologin") || shell.ends_with("/false")) =>
            {
                denied(format!(
                    "may not log in (its shell is {shell}), and runs no tasks {unless}"
                ))
            }
            None => Ok(()),
        }
    }

    /// The users who have this account by the map or by its name.
    pub fn users_of(&self, account: &str) -> Vec<String> {
        let mapped = self
            .map
            .iter()
            .filter(|(_, to)| *to == account)
            .map(|(user, _)| user.as_str());
        let own = (self.same_name && !self.map.contains_key(account)).then_some(account);
        own.into_iter().chain(mapped).map(str::to_owned).collect()
    }

    fn name_of(&self, user: &str) -> Result<String, Refusal> {
        match (self.map.get(user), &self.command) {
            (Some(name), _) => Ok(name.clone()),
            (None, Some(command)) => ask(command, user),
            (None, None) if self.same_name => Ok(user.to_owned()),
            (None, None) => Err(Refusal::Denied(format!(
                "{user} has no account: an admin names one in `account_rules.map`"
            ))),
        }
    }
}

/// The command exits 0 with a name, or 1 with a reason.
fn ask(command: &str, user: &str) -> Result<String, Refusal> {
    let mut bounded = Command::new("timeout");
    bounded
        .args(["-s", "KILL", PATIENCE, command, user])
        .stdin(Stdio::null());
    let unanswered = |how: String| {
        Refusal::Unanswered(format!(
            "{command} did not name the account of {user}: {how}"
        ))
    };
    let done = bounded
        .output()
        .map_err(|error| unanswered(error.to_string()))?;
    let line = |bytes: &[u8]| {
        String::from_utf8_lossy(bytes)
            .lines()
            .next()
            .unwrap_or_default()
            .trim()
            .to_owned()
    };
    let (name, why) = (line(&done.stdout), line(&done.stderr));
    match done.status.code() {
        Some(0) if !name.is_empty() => Ok(name),
        Some(0 | 1) => Err(Refusal::Denied(
            format!("{command} gives {user} no account. {why}")
                .trim_end()
                .to_owned(),
        )),
        _ => Err(unanswered(format!("{} {why}", done.status))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_leads_to_an_account_or_is_refused() {
        let rules = |command: Option<&str>, same_name| Rules {
            map: [("ops@example.org".to_owned(), "root".to_owned())].into(),
            command: command.map(str::to_owned),
            same_name,
            allow: vec!["root".to_owned()],
            ..Rules::default()
        };
        for (rules, user, expected) in [
            (Rules::default(), "root", "is root"),
            (Rules::default(), "nobody", "system account"),
            (Rules::default(), "no-such-user", "there is no account"),
            (rules(None, false), "ops@example.org", "Ok(0)"),
            (rules(None, false), "root", "has no account"),
            (rules(Some("/bin/echo"), false), "root", "Ok(0)"),
            (rules(Some("/bin/false"), true), "root", "Denied"),
            (rules(Some("/bin/true"), true), "root", "Denied"),
            (rules(Some("/no/such/program"), true), "root", "Unanswered"),
        ] {
            let found = format!("{:?}", rules.account_of(user).map(|account| account.uid));
            assert!(found.contains(expected), "{user} by {rules:?}: {found}");
        }
    }
}
