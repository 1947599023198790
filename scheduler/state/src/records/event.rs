//! Enums for the kinds of event that policies and masters act on. A [`ClusterEvent`] stores its kind as a string.

use berth_types::{ClusterEvent, FinalOutcome};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobEvent {
    /// The job waits for its image.
    Importing,
    /// An attempt was placed.
    Started,
    Completed,
    Failed,
    Cancelled,
    /// The job has reached its time limit.
    TimedOut,
}

impl JobEvent {
    /// Returns `None` for any other kind of event.
    pub fn from_event(event: &ClusterEvent) -> Option<Self> {
        let kinds = [
            Self::Importing,
            Self::Started,
            Self::Completed,
            Self::Failed,
            Self::Cancelled,
            Self::TimedOut,
        ];
        kinds.into_iter().find(|kind| kind.matches(event))
    }

    /// True if the event is of this kind.
    pub fn matches(self, event: &ClusterEvent) -> bool {
        event.kind == self.name()
    }

    pub(crate) fn name(self) -> &'static str {
        let (name, _) = match self {
            Self::Importing => return "job.importing",
            Self::Started => return "job.started",
            Self::Completed => FinalOutcome::Completed.event(),
            // All kinds of failure share one event name.
            Self::Failed => FinalOutcome::NodeLost.event(),
            Self::Cancelled => FinalOutcome::Cancelled.event(),
            Self::TimedOut => FinalOutcome::TimedOut.event(),
        };
        name
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeEvent {
    /// A lost node is back.
    Returned,
    /// The node came back without its tasks, before it counted as lost.
    Restarted,
    /// An operator has returned the node to service.
    Undrained,
}

impl NodeEvent {
    /// Returns `None` for any other kind of event.
    pub fn from_event(event: &ClusterEvent) -> Option<Self> {
        let kinds = [Self::Returned, Self::Restarted, Self::Undrained];
        kinds.into_iter().find(|kind| event.kind == kind.name())
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Returned => "node.returned",
            Self::Restarted => "node.restarted",
            Self::Undrained => "node.undrain",
        }
    }
}
