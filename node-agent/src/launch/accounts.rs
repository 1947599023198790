//! Under which account this agent runs a user's tasks.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use berth_accounts::{Refusal, Rules};
use berth_agent_core::PrepareFault;
use berth_types::Account;
use berth_types::admission::{MAX_NODE_USERS, ONLY_PODS};

use crate::config::{Config, RunAs};

/// The ranks of a gang share one question to the name service; an account that is locked is refused a moment later.
const FRESH: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) enum Accounts {
    /// The node takes only pods, so no task runs, whatever a master sends. Holds a name that no certificate can have: a kubelet's
    /// report overwrites `only_pods`, but masters of every version keep jobs off a node that is reserved for another user.
    OnlyPods([String; 1]),
    /// Everybody's tasks run as the agent.
    Shared,
    /// The agent is not root: it runs the tasks of these users, as itself.
    Personal(Vec<String>),
    /// The agent is root: each task gets its user's account.
    Separate {
        rules: Rules,
        known: Mutex<BTreeMap<String, (Instant, Account)>>,
    },
}

impl Accounts {
    pub(crate) fn new(config: &Config) -> Self {
        let (uid, rules) = (rustix::process::geteuid(), config.account_rules.clone());
        match config.accounts {
            _ if config.node.admission.only_pods => Self::OnlyPods([ONLY_PODS.into()]),
            RunAs::Agent => Self::Shared,
            RunAs::Submitter if uid.is_root() => Self::Separate {
                rules,
                known: Mutex::default(),
            },
            RunAs::Submitter => {
                let own = berth_accounts::by_uid(uid.as_raw()).ok().flatten();
                let nameless = format!("uid-{}", uid.as_raw());
                let mut users = rules.users_of(own.as_ref().map_or(&nameless, |own| &own.name));
                // An empty list would mean everybody.
                users.resize(users.len().clamp(1, MAX_NODE_USERS), nameless);
                Self::Personal(users)
            }
        }
    }

    pub(crate) fn are_separate(&self) -> bool {
        matches!(self, Self::Separate { .. })
    }

    /// Why an account whose task runs may not start more: it has been locked since.
    pub(crate) fn refusal_of(&self, account: &Account) -> Option<String> {
        let Self::Separate { rules, .. } = self else {
            return None;
        };
        let (Refusal::Denied(why) | Refusal::Unanswered(why)) = rules.check(account).err()?;
        Some(why)
    }

    /// Whose jobs it takes; everybody's if empty.
    pub(crate) fn users(&self) -> &[String] {
        match self {
            Self::Personal(users) => users,
            Self::OnlyPods(nobody) => nobody,
            Self::Shared | Self::Separate { .. } => &[],
        }
    }

    /// The account for a user's task, which masters may have `sent`; `None` is the agent's own. Blocks if accounts are separate.
    pub(crate) fn of(
        &self,
        user: &str,
        sent: Option<&Account>,
    ) -> Result<Option<Account>, PrepareFault> {
        let found = match (self, sent) {
            (Self::OnlyPods(_), _) => {
                return Err(PrepareFault::of_node(
                    "this node takes only pods".to_owned(),
                ));
            }
            (Self::Personal(users), _) if !users.iter().any(|own| own == user) => {
                return Err(PrepareFault::of_node(format!(
                    "this node takes jobs of {} alone",
                    users.join(", ")
                )));
            }
            (Self::Shared | Self::Personal(_), _) => return Ok(None),
            (Self::Separate { rules, .. }, Some(sent)) => rules.check(sent).map(|()| sent.clone()),
            (Self::Separate { rules, known }, None) => {
                let lock = || known.lock().unwrap_or_else(PoisonError::into_inner);
                lock().retain(|_, (at, _)| at.elapsed() < FRESH);
                if let Some((_, account)) = lock().get(user) {
                    return Ok(Some(account.clone()));
                }
                rules.account_of(user).inspect(|account| {
                    _ = lock().insert(user.to_owned(), (Instant::now(), account.clone()))
                })
            }
        };
        found.map(Some).map_err(|refusal| match refusal {
            Refusal::Denied(why) => PrepareFault::of_job(why),
            Refusal::Unanswered(why) => {
                tracing::error!(user, why, "no task starts without its account");
                PrepareFault::of_node(why)
            }
        })
    }
}

/// The variables that a login sets.
pub(crate) fn login_env(account: Option<&Account>) -> impl Iterator<Item = (String, String)> {
    let all = account.into_iter().flat_map(|a| {
        [
            ("HOME", &a.home),
            ("USER", &a.name),
            ("LOGNAME", &a.name),
            ("SHELL", &a.shell),
        ]
    });
    all.map(|(name, value)| (name.to_owned(), value.clone()))
}
