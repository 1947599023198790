//! What becomes a message, and what became of one. A message is made by the entry that it tells of, so none is lost or made twice.

use std::sync::Arc;

use berth_types::notifications::{Message, MessageOrder, Notify, Occasion, Subscription};
use berth_types::units::duration;
use berth_types::{Fault, JobId, Outcome};

use crate::apply::Rejection;
use crate::apply::transition::{Transition, short};
use crate::{Job, MAX_MESSAGES, MAX_SUBSCRIBERS};

/// Failed elements whose values a notification names, and characters for each: Discord takes 2,000 in all.
const NAMED: (usize, usize) = (5, 160);

/// The job itself, or the first failed element of an array.
fn first_failed(job: &Job) -> Option<JobId> {
    match job.array.as_ref().zip(job.spec.array.as_ref()) {
        Some((progress, array)) => {
            Some(job.element_at(array.indices.position(*progress.failed.first()?)?))
        }
        None => Some(job.id),
    }
}

/// The end of an array with the names and values of failed elements. Events have only indices, since everybody reads those.
fn with_failed_elements(job: &Job, text: &str) -> Option<String> {
    let (progress, array) = job.array.as_ref().zip(job.spec.array.as_ref())?;
    let (counts, rest) = text.split_once("; failed: ")?;
    let element = |index: &u32| {
        let values = array
            .values(*index)
            .into_iter()
            .map(|(name, value)| format!("{name}={value}"));
        let mut values = Vec::from_iter(values)
            .join(", ")
            .replace(char::is_control, " ");
        if values.len() > NAMED.1 {
            values.replace_range(values.floor_char_boundary(NAMED.1).., "…");
        }
        match values.is_empty() {
            true => format!("{}_{index}", job.id),
            false => format!("{}_{index} ({values})", job.id),
        }
    };
    let named = Vec::from_iter(progress.failed.iter().take(NAMED.0).map(element));
    let more = match (progress.failures() as usize).saturating_sub(named.len()) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let rest = rest.find(';').map_or("", |at| &rest[at..]);
    Some(format!(
        "{counts}; failed: {}{more}{rest}",
        named.join(", ")
    ))
}

/// What operators hear of.
fn occasion_of(kind: &str) -> Option<Occasion> {
    match kind {
        "node.lost" | "node.returned" | "node.quarantined" | "node.healthy" | "gpu.quarantined"
        | "gpu.healthy" => Some(Occasion::Nodes),
        _ => kind.starts_with("policy.").then_some(Occasion::Policy),
    }
}

fn bad_user(what: &str, hint: &str) -> Rejection {
    Rejection::BadNotify(vec![Fault::new("user", what, hint)])
}

impl Transition<'_> {
    pub(in crate::apply) fn order_messages(
        &mut self,
        order: &MessageOrder,
    ) -> Result<(), Rejection> {
        match order {
            MessageOrder::Subscribe { user, notify } => self.subscribe(user, notify.as_ref())?,
            MessageOrder::Test { user } => {
                let wish = self.state.outbox.wish_of(user).cloned();
                let none = || bad_user("has no address", "give one with `berth notify set --to`");
                let text = format!("a test notification for {user}");
                self.send(user, &wish.ok_or_else(none)?.to, ("test", None), &text);
            }
            MessageOrder::RecordWait { job, reason } => {
                let known = Arc::clone(self.known_job(*job)?);
                if self.state.is_long_wait(&known, self.now()) {
                    let waited = duration(self.now().saturating_sub(known.submitted_ms));
                    let text = format!("has not started after {waited}: {}", short(reason));
                    self.tell_owner(*job, &[Occasion::Wait], "job.waiting", &text);
                    (self.state.job_mut(*job).into_iter()).for_each(|job| job.wait_sent = true);
                }
            }
            MessageOrder::Settle { id, error } => self.settle_message(*id, error),
        }
        Ok(())
    }

    fn subscribe(&mut self, user: &str, notify: Option<&Arc<Notify>>) -> Result<(), Rejection> {
        let faults = notify.map(|notify| notify.faults(false));
        if let Some(faults) = faults.filter(|faults| !faults.is_empty()) {
            return Err(Rejection::BadNotify(faults));
        }
        if user.is_empty() || user.len() > berth_types::job::MAX_NAME_LEN {
            return Err(bad_user("is empty or too long", "name the user to notify"));
        }
        let full = || {
            bad_user(
                "too many users have subscribed to notifications",
                "ask an admin",
            )
        };
        self.subscription(user).ok_or_else(full)?.notify = notify.cloned();
        Ok(())
    }

    /// `None` if there is no room for another user.
    fn subscription(&mut self, user: &str) -> Option<&mut Subscription> {
        let users = &mut self.state.outbox.users;
        (users.contains_key(user) || users.len() < MAX_SUBSCRIBERS)
            .then(|| users.entry(user.to_owned()).or_default())
    }

    fn settle_message(&mut self, id: u64, error: &str) {
        let (now, Some(message)) = (self.now(), self.state.outbox.waiting.remove(&id)) else {
            return;
        };
        let text = format!(
            "notification {id} for {} was not delivered: {}",
            message.user,
            short(error)
        );
        if let Some(own) = self.subscription(&message.user) {
            own.waiting = own.waiting.saturating_sub(1);
            match error {
                "" => own.arrived_ms = now,
                _ => own.failed = Some((now, short(error))),
            }
        }
        if !error.is_empty() {
            self.event("message.failed", message.job, None, text);
        }
    }

    fn send(&mut self, user: &str, to: &[String], (kind, job): (&str, Option<JobId>), text: &str) {
        let at_ms = self.now();
        let failed =
            job.filter(|_| kind == crate::JobEvent::Failed.name() && self.state.has_guarantees());
        let failed_job = failed.and_then(|job| first_failed(self.state.job(job)?));
        for to in to {
            let is_full = self.state.outbox.waiting.len() >= MAX_MESSAGES.0;
            let Some(own) = self.subscription(user) else {
                return;
            };
            if is_full || own.waiting >= MAX_MESSAGES.1 {
                own.failed = Some((at_ms, "too many notifications are pending".to_owned()));
                return;
            }
            own.waiting += 1;
            let outbox = &mut self.state.outbox;
            outbox.numbered = outbox.numbered.saturating_add(1);
            let message = Message {
                id: outbox.numbered,
                at_ms,
                user: user.to_owned(),
                to: to.clone(),
                kind: kind.to_owned(),
                job,
                text: text.to_owned(),
                failed_job,
            };
            outbox.waiting.insert(message.id, Arc::new(message));
        }
    }

    /// Once, if they want to hear of any of these occasions.
    pub(in crate::apply) fn tell_owner(
        &mut self,
        id: JobId,
        on: &[Occasion],
        kind: &str,
        text: &str,
    ) {
        let state = &*self.state;
        let Some(job) = state.job(id) else {
            return;
        };
        let Some(wish) = on.iter().find_map(|one| state.wish_for(job, *one)) else {
            return;
        };
        let with_addresses = Some(wish).filter(|wish| !wish.to.is_empty());
        if let Some(wish) = with_addresses.or_else(|| state.outbox.wish_of(&job.spec.user)) {
            let (wish, user) = (Arc::clone(wish), job.spec.user.clone());
            let text = format!("job {} `{}` {text}", job.label(), job.spec.name);
            self.send(&user, &wish.to, (kind, Some(id)), &text);
        }
    }

    pub(in crate::apply) fn tell_end(&mut self, id: JobId, outcome: Outcome, text: &str) {
        let on: &[Occasion] = match outcome {
            Outcome::Completed | Outcome::Cancelled => &[Occasion::End],
            _ => &[Occasion::End, Occasion::Failure],
        };
        let job = self.state.job(id).filter(|_| self.state.has_guarantees());
        let of_array = job.and_then(|job| with_failed_elements(job, text));
        self.tell_owner(
            id,
            on,
            outcome.event().0,
            of_array.as_deref().unwrap_or(text),
        );
    }

    /// Once in an attempt, and once for an array. A replica waits for requests.
    pub(in crate::apply) fn tell_idle(&mut self, id: JobId, idle_ms: u64) {
        let Some(job) = self.state.job(id).filter(|job| job.replica.is_none()) else {
            return;
        };
        let wish = self.state.wish_for(job, Occasion::Idle);
        let is_warned = job.idle_told_ms.is_some();
        let is_long = wish.is_some_and(|wish| is_warned || idle_ms >= wish.idle_ms.max(1));
        let (whole, epoch) = (job.parent().unwrap_or(id), job.epoch);
        if is_long && (self.state.job(whole)).is_some_and(|job| job.idle_sent < epoch) {
            let more = if is_warned {
                "; its queue will evict it"
            } else {
                ""
            };
            let text = format!(
                "has a GPU that has been idle for {}{more}",
                duration(idle_ms)
            );
            self.tell_owner(id, &[Occasion::Idle], "job.idle", &text);
            (self.state.job_mut(whole).into_iter()).for_each(|job| job.idle_sent = epoch);
        }
    }

    pub(in crate::apply) fn tell_operators(&mut self, kind: &str, text: &str) {
        let Some(occasion) = occasion_of(kind) else {
            return;
        };
        for (user, own) in self.state.outbox.users.clone().iter() {
            if let Some(wish) = own.notify.iter().find(|wish| wish.on.contains(&occasion)) {
                self.send(user, &wish.to, (kind, None), text);
            }
        }
    }
}
