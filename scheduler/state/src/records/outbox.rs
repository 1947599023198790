//! Messages that wait to be sent, and who has asked for them. A new leader goes on with what is here.

use std::sync::Arc;

use berth_types::notifications::{Message, Notify, Occasion, Subscription};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::{Job, State, persistent};

/// Most messages that wait: of all users, and of one.
pub const MAX_MESSAGES: (usize, u32) = (20_000, 1_000);
/// Most users who have asked for any.
pub const MAX_SUBSCRIBERS: usize = 20_000;

/// All of it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Outbox {
    /// Everybody who has asked for a message, also for one job alone.
    #[serde(with = "persistent::map")]
    pub users: OrdMap<String, Subscription>,
    /// By id.
    #[serde(with = "persistent::map")]
    pub waiting: OrdMap<u64, Arc<Message>>,
    /// The newest id.
    pub numbered: u64,
}

impl Outbox {
    /// What a user has asked for all their jobs.
    pub fn wish_of(&self, user: &str) -> Option<&Arc<Notify>> {
        self.users.get(user)?.notify.as_ref()
    }
}

impl State {
    /// The wish by which a job's owner is told of this. Of an array or a service they hear as a whole, but for idle GPUs.
    pub fn wish_for<'s>(&'s self, job: &'s Job, occasion: Occasion) -> Option<&'s Arc<Notify>> {
        let wish = (job.spec.notify.as_ref()).or_else(|| self.outbox.wish_of(&job.spec.user))?;
        let is_told = job.parent().is_none() || occasion == Occasion::Idle;
        let is_wanted = wish.on.contains(&occasion);
        (is_told && is_wanted).then_some(wish)
    }

    /// True if a job could run and has not, for as long as its owner finds long, and they have not heard of that.
    pub fn is_long_wait(&self, job: &Job, now_ms: u64) -> bool {
        let since_ms = job.submitted_ms.max(job.spec.starts.begin_ms);
        (self.wish_for(job, Occasion::Wait)).is_some_and(|wish| {
            let is_due = since_ms.saturating_add(wish.wait_ms) <= now_ms;
            let waits = job.first_started_ms.is_none() && job.waits_for.is_empty();
            is_due && waits && job.hold.is_none() && !job.wait_sent
        })
    }
}
