//! The kinds of events that policies and masters act on. Their names are stored and shown, so an event has a string.

use berth_types::{Event, Outcome};

/// What an event says of its job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobEvent {
    /// It waits for its image.
    Importing,
    /// An attempt was placed.
    Started,
    /// It has ended well.
    Completed,
    /// It has failed.
    Failed,
    /// It was cancelled.
    Cancelled,
    /// It has reached its time limit.
    TimedOut,
}

impl JobEvent {
    /// `None` for any other kind.
    pub fn of(event: &Event) -> Option<Self> {
        let all = [
            Self::Importing,
            Self::Started,
            Self::Completed,
            Self::Failed,
            Self::Cancelled,
            Self::TimedOut,
        ];
        all.into_iter().find(|kind| kind.is(event))
    }

    /// True if the event is of this kind.
    pub fn is(self, event: &Event) -> bool {
        event.kind == self.name()
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Importing => "job.importing",
            Self::Started => "job.started",
            Self::Completed => Outcome::Completed.event().0,
            Self::Failed => Outcome::NodeLost.event().0,
            Self::Cancelled => Outcome::Cancelled.event().0,
            Self::TimedOut => Outcome::TimedOut.event().0,
        }
    }
}

/// What an event says of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeEvent {
    /// It was lost, and is back.
    Returned,
    /// It came back without its tasks, before it counted as lost.
    Restarted,
    /// An operator has put it back into service.
    Undrained,
}

impl NodeEvent {
    /// `None` for any other kind.
    pub fn of(event: &Event) -> Option<Self> {
        let all = [Self::Returned, Self::Restarted, Self::Undrained];
        all.into_iter().find(|kind| event.kind == kind.name())
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Returned => "node.returned",
            Self::Restarted => "node.restarted",
            Self::Undrained => "node.undrain",
        }
    }
}
