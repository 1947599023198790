//! Policies and what they remember: one for each session and name.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use berth_api::planning::Question;
use berth_planner::policy::Policy;
use berth_planner::{Plan, PlanLimits};
use berth_policy::NameError;
use berth_types::{ApiError, ErrorKind, Fault};
use tokio::sync::Mutex as Turns;

use super::view::view;
use crate::experiment::workload;

/// Most memories that are kept; the one that was not used for longest goes first.
const MAX_MEMORIES: usize = 256;

/// Everything that policies remember.
#[derive(Debug)]
pub struct Sessions {
    /// Who decides if a question names nobody.
    usual: String,
    kept: Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    by_name: BTreeMap<(String, String), Slot>,
    /// Questions so far.
    asked: u64,
}

#[derive(Debug)]
struct Slot {
    /// The last question that used it.
    asked: u64,
    memory: Arc<Turns<Option<Memory>>>,
}

/// A policy that has seen some rounds.
struct Memory {
    policy: Box<dyn Policy>,
    round: u64,
    now_ms: u64,
}

impl std::fmt::Debug for Memory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} after {} rounds", self.policy.name(), self.round)
    }
}

/// A plan, and which round of its session it is.
#[derive(Debug)]
pub struct Decision {
    /// What to do.
    pub plan: Plan,
    /// From 1.
    pub round: u64,
}

impl Sessions {
    /// With the policy that decides if a question names none. Its settings may name files, those of a question may not.
    ///
    /// # Errors
    /// If there is none of this name, or a setting does not hold.
    pub fn new(usual: &str) -> Result<Self, NameError> {
        workload::by_name(usual)?;
        Ok(Self {
            usual: usual.to_owned(),
            kept: Mutex::default(),
        })
    }

    /// Decides, on a thread of its own. Questions of one session wait for each other.
    ///
    /// # Errors
    /// If the question is not sound, or its policy failed.
    pub async fn decide(&self, mut question: Question) -> Result<Decision, ApiError> {
        let faults = question.faults();
        if !faults.is_empty() {
            return Err(ApiError::faults("INVALID_SNAPSHOT", faults));
        }
        if question.policy.is_empty() {
            question.policy.clone_from(&self.usual);
        }
        let mut memory = self.memory(&question).lock_owned().await;
        // Taken out, so that what a policy that panics leaves behind is not used again.
        let mut known = match memory.take() {
            Some(known) => known,
            None => Memory {
                policy: self.policy(&question.policy)?,
                round: 0,
                now_ms: 0,
            },
        };
        let decision = tokio::task::spawn_blocking(move || {
            let decision = known.decide(question);
            *memory = Some(known);
            decision
        });
        decision.await.unwrap_or_else(|_| {
            let hint = "the session is reset; please report this with the request";
            let message = "the policy failed on this snapshot";
            let kind = ErrorKind::Internal;
            Err(ApiError::new(kind, "POLICY_FAILED", message, hint))
        })
    }

    fn policy(&self, name: &str) -> Result<Box<dyn Policy>, ApiError> {
        let policy = match name == self.usual {
            true => workload::by_name(name),
            false => berth_baselines::by_name(name),
        };
        policy.map_err(|error| {
            let hint = "as `berth-sim run --policy` takes it, without files";
            let fault = Fault::new("policy", error.to_string(), hint);
            ApiError::faults("INVALID_POLICY", vec![fault])
        })
    }

    /// What the question's policy remembers of its session; nothing without a session.
    fn memory(&self, question: &Question) -> Arc<Turns<Option<Memory>>> {
        if question.session.is_empty() {
            return Arc::default();
        }
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        kept.asked += 1;
        let asked = kept.asked;
        let name = (question.session.clone(), question.policy.clone());
        if kept.by_name.len() >= MAX_MEMORIES && !kept.by_name.contains_key(&name) {
            let oldest = kept.by_name.iter().min_by_key(|(_, slot)| slot.asked);
            if let Some(oldest) = oldest.map(|(name, _)| name.clone()) {
                kept.by_name.remove(&oldest);
            }
        }
        let slot = kept.by_name.entry(name).or_insert_with(|| Slot {
            asked,
            memory: Arc::default(),
        });
        slot.asked = asked;
        Arc::clone(&slot.memory)
    }
}

impl Memory {
    fn decide(&mut self, question: Question) -> Result<Decision, ApiError> {
        let now_ms = question.now_ms;
        if now_ms < self.now_ms {
            let what = format!("{now_ms}, after {} in the call before", self.now_ms);
            let hint = "time does not run backwards in a session; begin another one";
            let fault = Fault::new("now_ms", what, hint);
            return Err(ApiError::faults("INVALID_SNAPSHOT", vec![fault]));
        }
        self.now_ms = now_ms;
        self.round += 1;
        let view = view(question, self.round);
        Ok(Decision {
            plan: berth_planner::decide(&mut *self.policy, &view, &PlanLimits::default()),
            round: self.round,
        })
    }
}
