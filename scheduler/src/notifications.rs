//! The leader sends the messages that wait in the log, and records that they have arrived. So each arrives at least once.
//!
//! An address gets its messages in order, and one that does not answer holds up no other.

mod failure_cause;
mod mail;
mod smtp;
mod webhook;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use berth_api::{Request, Response};
use berth_types::notifications::{Message, MessageOrder, origin_of};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::shared::Shared;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Of one try.
const TIMEOUT: Duration = Duration::from_secs(20);
/// A notification goes without its error line if the node takes longer.
const CAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// First and longest pause between two tries.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(600));
/// A message that is older is given up when it fails.
const OLDEST_MS: u64 = 24 * 3_600_000;
/// Tries at a time.
const AT_ONCE: usize = 16;

/// Why a try has failed.
enum Failed {
    /// It may work later, not before so long.
    ForNow(String, Duration),
    ForGood(String),
}

fn for_now(why: impl ToString) -> Failed {
    Failed::ForNow(why.to_string(), Duration::ZERO)
}

/// A message as its receiver gets it.
struct Letter<'m> {
    message: &'m Message,
    /// The same at every try, whoever leads.
    id: String,
    /// Where the page shows its job.
    link: Option<String>,
}

/// Never ends.
pub(crate) async fn run(shared: &Shared) {
    let mut leader = shared.leader.clone();
    while leader.wait_for(|leader| leader.is_self).await.is_ok() {
        tokio::select! {
            () = send_all(shared) => {}
            _ = async { leader.wait_for(|leader| !leader.is_self).await.is_ok() } => {}
        }
    }
}

async fn send_all(shared: &Shared) {
    let (mut after, mut looks) = (0, tokio::time::interval(LOOK_EVERY));
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // An address is here while a message to it is under way.
    let mut behind = BTreeMap::<String, VecDeque<Message>>::new();
    let room = Semaphore::new(AT_ONCE);
    let mut under_way = FuturesUnordered::new();
    loop {
        tokio::select! {
            _ = looks.tick() => {
                let Ok(Response::Messages(new)) = shared.call(Request::ListMessages { after }).await else {
                    continue;
                };
                for message in new {
                    after = message.id;
                    if let Some(others) = behind.get_mut(&message.to) {
                        others.push_back(message);
                    } else {
                        behind.insert(message.to.clone(), VecDeque::new());
                        under_way.push(deliver(shared, &room, message));
                    }
                }
            }
            Some(to) = under_way.next() => match behind.get_mut(&to).and_then(VecDeque::pop_front) {
                Some(next) => under_way.push(deliver(shared, &room, next)),
                None => drop(behind.remove(&to)),
            }
        }
    }
}

/// Returns its address once the log has what became of it.
async fn deliver(shared: &Shared, room: &Semaphore, mut message: Message) -> String {
    if let Some(job) = message.failed_job
        && let Ok(Some(line)) = timeout(CAUSE_TIMEOUT, failure_cause::error_line(shared, job)).await
    {
        message.text = format!("{}\n{line}", message.text);
    }
    let page = shared.messages.page.as_deref();
    let letter = Letter {
        id: format!(
            "msg_{:x}_{}_{}",
            shared.cluster_id(),
            message.id,
            message.at_ms
        ),
        link: (page.zip(message.job))
            .map(|(page, job)| format!("{}/#/jobs/{job}", page.trim_end_matches('/'))),
        message: &message,
    };
    let (mut pause, receiver) = (PAUSE.0, origin_of(&message.to).unwrap_or("mail"));
    let error = loop {
        let permit = room.acquire().await;
        let tried = timeout(TIMEOUT, try_once(shared, &letter)).await;
        drop(permit);
        let is_old = berth_tls::now_ms() > message.at_ms.saturating_add(OLDEST_MS);
        match tried.unwrap_or_else(|_| Err(for_now("no answer"))) {
            Ok(()) => break String::new(),
            Err(Failed::ForNow(why, least)) if !is_old => {
                warn!(id = message.id, receiver, why, "retrying a notification");
                sleep(pause.max(least).min(PAUSE.1)).await;
                pause = (pause * 2).min(PAUSE.1);
            }
            Err(Failed::ForNow(why, _) | Failed::ForGood(why)) => {
                break format!("{receiver}: {why}");
            }
        }
    };
    let (id, settled) = (message.id, |answer| matches!(answer, Ok(Response::Done(_))));
    let order = Request::OrderMessages(MessageOrder::Settle { id, error });
    while !settled(shared.call(order.clone()).await) {
        sleep(PAUSE.0).await;
    }
    message.to
}

async fn try_once(shared: &Shared, letter: &Letter<'_>) -> Result<(), Failed> {
    let (to, allowed) = (&letter.message.to, &shared.messages);
    if let Some((why, _)) = allowed.refusal(to) {
        return Err(Failed::ForGood(why));
    }
    match allowed.mail.as_ref().filter(|_| origin_of(to).is_none()) {
        Some(way) => mail::send(way, allowed.mail_from.as_deref(), letter).await,
        None => {
            let keys = shared.sealing_keys().map_err(for_now)?;
            let key = keys.signing_key(&letter.message.user);
            webhook::send(letter, key, allowed.authorities.as_deref()).await
        }
    }
}
