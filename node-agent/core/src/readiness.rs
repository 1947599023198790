//! When a replica is checked, and what follows from the answers.
//!
//! A server under load is slow to answer its check. Taking it away would only load the others, so silence counts much later than a no.

use berth_agent_protocol::TaskEvent;
use berth_types::{Check, CheckOrder, Readiness, TaskKey};

use crate::core::AgentCore;
use crate::effect::Effect;

/// Between two checks while it is not ready, and while it is.
const EVERY_MS: (u64, u64) = (250, 2_000);
/// A command costs a process.
const COMMAND_EVERY_MS: (u64, u64) = (1_000, 5_000);
/// A ready replica gets no more requests once it has said no for so long, or nothing for so long.
const UNREADY_MS: (u64, u64) = (200, 30_000);
/// It is started again once its check for life has failed for so long.
const DEAD_MS: u64 = 120_000;
/// The reason of one that is not ready is told at most so often, since it may have a counter in it.
const TELL_EVERY_MS: u64 = 5_000;
/// Adapters are loaded while a server runs.
const LIST_EVERY_MS: u64 = 10_000;

/// What a check has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// With the models that it lists, if they were asked for.
    Passed(Vec<String>),
    /// Why not.
    Failed(String),
    /// It took too long.
    Silent(String),
}

/// One round of checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    /// Of which task.
    pub key: TaskKey,
    /// Where it is to listen.
    pub port: u16,
    /// For readiness.
    pub ready: Check,
    /// For life, if that is another.
    pub live: Option<Check>,
    /// If it is ready, it is asked which models it has.
    pub lists_models: bool,
}

/// Of one task.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Checking {
    order: CheckOrder,
    /// `None` while a check is under way.
    next_ms: Option<u64>,
    unready_since_ms: Option<u64>,
    dead_since_ms: Option<u64>,
    found: Option<Readiness>,
    told_ms: u64,
    /// When it was last asked for its models.
    listed_ms: u64,
}

impl Checking {
    fn is_ready(&self) -> bool {
        matches!(self.found, Some(Readiness::Ready(_)))
    }

    /// What is new.
    fn take(&mut self, now_ms: u64, ready: Answer, live: Option<Answer>) -> Option<Readiness> {
        let for_ms = |since: &mut Option<u64>, answer: &Answer| match answer {
            Answer::Passed(_) => since.take().and(None),
            Answer::Failed(_) | Answer::Silent(_) => Some(now_ms - *since.get_or_insert(now_ms)),
        };
        let live = live
            .filter(|_| self.order.was_ready)
            .unwrap_or_else(|| ready.clone());
        let dead_ms = for_ms(&mut self.dead_since_ms, &live).filter(|_| self.order.was_ready);
        let unready_ms = for_ms(&mut self.unready_since_ms, &ready).unwrap_or(0);
        // After a restart of the agent, the log may have it as ready.
        let may_serve = self.is_ready() || self.found.is_none() && self.order.was_ready;
        let found = match (ready, live) {
            (_, Answer::Failed(why) | Answer::Silent(why)) if dead_ms >= Some(DEAD_MS) => {
                Readiness::Dead(format!(
                    "its liveness probe has failed for two minutes: {why}"
                ))
            }
            (Answer::Passed(models), _) if self.is_ready() && models.is_empty() => return None,
            (Answer::Passed(models), _) => Readiness::Ready(models),
            (Answer::Failed(_), _) if may_serve && unready_ms < UNREADY_MS.0 => return None,
            (Answer::Silent(_), _) if may_serve && unready_ms < UNREADY_MS.1 => return None,
            (Answer::Failed(why) | Answer::Silent(why), _) => Readiness::NotReady(why),
        };
        let is_wording = matches!(
            (&self.found, &found),
            (Some(Readiness::NotReady(_)), Readiness::NotReady(_))
        );
        if self.found.as_ref() == Some(&found)
            || is_wording && now_ms < self.told_ms + TELL_EVERY_MS
        {
            return None;
        }
        (self.found, self.told_ms) = (Some(found.clone()), now_ms);
        self.order.was_ready |= self.is_ready();
        Some(found)
    }
}

impl AgentCore {
    /// A new leader hears what is known already.
    pub(crate) fn on_check_order(&mut self, order: CheckOrder) {
        let key = order.key;
        let Some(task) = self.tasks.get_mut(&key) else {
            return;
        };
        let checking = task.checking.get_or_insert_with(|| {
            Box::new(Checking {
                order,
                next_ms: Some(0),
                unready_since_ms: None,
                dead_since_ms: None,
                found: None,
                told_ms: 0,
                listed_ms: 0,
            })
        });
        (self.events).extend(
            checking
                .found
                .clone()
                .map(|found| TaskEvent::Readiness(key, found)),
        );
    }

    pub(crate) fn tick_readiness(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        for task in self
            .tasks
            .values_mut()
            .filter(|task| task.checking.is_some())
        {
            let runs = task.pid().is_some() && task.stop.is_none();
            if let Some(checking) = task.checking.as_mut().filter(|_| runs)
                && checking
                    .next_ms
                    .take_if(|next_ms| *next_ms <= now_ms)
                    .is_some()
            {
                let CheckOrder {
                    key,
                    port,
                    ready,
                    live,
                    was_ready,
                } = checking.order.clone();
                let has_models =
                    matches!(&checking.found, Some(Readiness::Ready(models)) if !models.is_empty());
                let lists_models = !checking.is_ready()
                    || has_models && now_ms >= checking.listed_ms + LIST_EVERY_MS;
                if lists_models {
                    checking.listed_ms = now_ms;
                }
                effects.push(Effect::Probe(Probe {
                    key,
                    port,
                    ready,
                    live: live.filter(|_| was_ready),
                    lists_models,
                }));
            }
        }
    }

    pub(crate) fn on_probed(
        &mut self,
        now_ms: u64,
        key: TaskKey,
        ready: Answer,
        live: Option<Answer>,
    ) {
        let Some(checking) = self
            .tasks
            .get_mut(&key)
            .and_then(|task| task.checking.as_mut())
        else {
            return;
        };
        let news = checking.take(now_ms, ready, live);
        let mut checks = [&checking.order.ready]
            .into_iter()
            .chain(&checking.order.live);
        let every_ms = if checks.any(|check| matches!(check, Check::Command(_))) {
            COMMAND_EVERY_MS
        } else {
            EVERY_MS
        };
        checking.next_ms = Some(
            now_ms
                + if checking.unready_since_ms.is_some() {
                    every_ms.0
                } else {
                    every_ms.1
                },
        );
        self.events
            .extend(news.map(|news| TaskEvent::Readiness(key, news)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which something is told, of a check each second.
    fn told(live: Option<Answer>, answers: &[(u64, Answer)]) -> Vec<(u64, &'static str)> {
        let order = CheckOrder {
            key: TaskKey::default(),
            port: 1,
            ready: Check::Port,
            live: None,
            was_ready: false,
        };
        let mut checking = Checking {
            order,
            next_ms: None,
            unready_since_ms: None,
            dead_since_ms: None,
            found: None,
            told_ms: 0,
            listed_ms: 0,
        };
        let each = answers
            .iter()
            .flat_map(|(seconds, answer)| (0..*seconds).map(move |_| answer));
        let news = (0..).zip(each).filter_map(|(second, answer)| {
            Some(
                match checking.take(second * 1_000, answer.clone(), live.clone())? {
                    Readiness::Ready(_) => (second, "ready"),
                    Readiness::NotReady(_) => (second, "not ready"),
                    Readiness::Dead(_) => (second, "dead"),
                },
            )
        });
        news.collect()
    }

    #[test]
    fn a_slow_start_and_a_busy_server_are_left_alone_and_a_dead_one_is_not() {
        let (yes, no, silent) = (
            Answer::Passed(Vec::new()),
            Answer::Failed("503".into()),
            Answer::Silent("5 s".into()),
        );
        let life = [
            (900, no.clone()),
            (10, yes.clone()),
            (25, silent.clone()),
            (1, yes.clone()),
            (1, no.clone()),
            (3, yes.clone()),
            (130, silent),
        ];
        assert_eq!(
            told(None, &life),
            [
                (0, "not ready"),
                (900, "ready"),
                (970, "not ready"),
                (1_060, "dead")
            ]
        );
        let with = |count: usize| (3, Answer::Passed(vec!["m".to_owned(); count]));
        assert_eq!(
            told(None, &[with(1), with(0), with(1), with(2)]),
            [(0, "ready"), (9, "ready")]
        );
        let reloads = [(1, yes.clone()), (500, no), (1, yes.clone())];
        assert_eq!(
            told(Some(yes), &reloads),
            [(0, "ready"), (2, "not ready"), (501, "ready")]
        );
    }
}
