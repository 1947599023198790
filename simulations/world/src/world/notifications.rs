//! A user who is told of every job's end, with a sender that takes messages from whoever leads. Tasks report figures here, too.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_agent_core::Input;
use berth_api::{Request, Response};
use berth_types::TaskKey;
use berth_types::metric_series::{Figure, FigureReport};
use berth_types::notifications::{Message, MessageOrder, Notify};

use super::{Event, World};
use crate::checkers::Checked;
use crate::client::{Client, Purpose};
use crate::report::Violation;

const USER: &str = "user-1";

#[derive(Debug, Default)]
pub(crate) struct Sender {
    /// Its number among clients.
    client: Option<usize>,
    /// Jobs from this id on were submitted after the user had asked.
    first_job: Option<u64>,
    seen: BTreeMap<u64, Message>,
    /// Sent, and not settled yet.
    sent: Vec<u64>,
}

fn figure(step: u64) -> Figure {
    Figure::new(step as f64 / 3.0)
}

impl World<'_> {
    /// In one world of eight.
    pub(super) fn add_sender(&mut self) {
        if self.options.seed % 8 == 5 {
            self.sender.client = Some(self.clients.len());
            (self.calendar).at(1_000, Event::ClientActs(self.clients.len()));
            self.clients.push(Client {
                think_ms: 300,
                ..Client::default()
            });
        }
    }

    /// What the sender does next; `None` for any other client.
    pub(super) fn about_messages(&mut self, number: usize) -> Option<Option<(Purpose, Request)>> {
        self.sender.client.filter(|own| *own == number)?;
        let order = match self.sender.sent.pop() {
            _ if self.healing.is_some() && self.newest.1.jobs.is_empty() => return Some(None),
            Some(id) => MessageOrder::Settle {
                id,
                error: String::new(),
            },
            None if self.sender.first_job.is_some() => {
                return Some(Some((Purpose::Send, Request::ListMessages { after: 0 })));
            }
            None => MessageOrder::Subscribe {
                user: USER.to_owned(),
                notify: Some(Arc::new(Notify {
                    to: vec![USER.to_owned()],
                    ..Notify::default()
                })),
            },
        };
        Some(Some((Purpose::Send, Request::OrderMessages(order))))
    }

    pub(super) fn on_messages(&mut self, answer: Response) -> Checked {
        match answer {
            Response::Done(_) => _ = self.sender.first_job.get_or_insert(self.newest.1.next_job),
            Response::Error(error) if error.reason == "CLUSTER_NOT_UPGRADED" => {}
            Response::Messages(all) => {
                for message in all {
                    let first = (self.sender.seen.entry(message.id)).or_insert(message.clone());
                    Violation::unless(*first == message, "an id means one message", || {
                        format!("{first:?} and {message:?}")
                    })?;
                    self.sender.sent.push(message.id);
                }
            }
            other => {
                let what = format!("the sender was answered {other:?}");
                return Err(Violation::new(super::clients::DESERVED, what));
            }
        }
        Ok(())
    }

    pub(super) fn report_figures(&mut self, machine: usize, key: TaskKey, step: u64) {
        if self.sender.client.is_some() {
            let points = [("third".to_owned(), vec![(step, figure(step))])].into();
            let rank = key.rank.0;
            self.tell_agent(machine, Input::Figures(key, FigureReport { rank, points }));
        }
    }

    /// Once all jobs are over.
    pub(super) fn check_messages(&self) -> Checked {
        let waiting = self.newest.1.outbox.waiting.values().map(Arc::as_ref);
        let waiting = waiting.filter(|message| !self.sender.seen.contains_key(&message.id));
        let all = Vec::from_iter(self.sender.seen.values().chain(waiting));
        for job in self.checkers.finished.all().map(|done| &done.job) {
            let told = all.iter().filter(|one| one.job == Some(job.id)).count();
            let may = job.spec.user == USER && job.parent().is_none();
            let must = may && self.sender.first_job.is_some_and(|first| first <= job.id.0);
            let is_right = (usize::from(must)..=usize::from(may)).contains(&told);
            Violation::unless(is_right, "an end is told once", || {
                format!("job {} has {told} messages", job.id)
            })?;
            for curve in job.curves.iter().flat_map(|own| own.figures.values()) {
                let points = curve.points();
                let is_right = points.is_sorted_by(|one, next| one.0 < next.0)
                    && points.iter().all(|(step, value)| *value == figure(*step));
                Violation::unless(is_right, "a curve has what was reported", || {
                    format!("job {} has {points:?}", job.id)
                })?;
            }
        }
        Ok(())
    }
}
