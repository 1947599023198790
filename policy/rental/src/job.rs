//! The inputs and the result of a decision.

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RentalJob {
    /// Predicted remaining work at speed 1.
    pub work_ms: u64,
    /// Time that the job may still lose before the deadline mask forces on-demand. `None` without a deadline.
    pub slack_ms: Option<u64>,
    /// Time from a launch until work resumes, which is billed.
    pub restart_ms: u64,
    pub reclaim_loss: ReclaimLoss,
    pub nodes: u32,
    pub state: RentalState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReclaimLoss {
    /// The mean work since the last checkpoint that survives.
    Work { lost_ms: u64 },
    /// The job has no checkpoints, so it is never moved.
    Everything,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RentalState {
    /// `waited_ms` counts from when the job last became pending.
    Waiting { waited_ms: u64 },
    /// `starting_ms` is what remains of the restart.
    Placed { candidate: usize, starting_ms: u64 },
}

/// A place where the job could run. It is ignored unless its price is at least 0 and its speed above 0.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RentalCandidate<'a> {
    pub kind: CandidateKind<'a>,
    /// Per hour, for the whole job.
    pub price: f64,
    pub speed: f64,
    /// When an offering may be tried again, or an owned node is expected to be free.
    pub available_at_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CandidateKind<'a> {
    Owned,
    OnDemand,
    Spot { offering: &'a str },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RentalDecision {
    pub choice: RentalChoice,
    /// A spot candidate to launch and give back at once, to see whether its capacity lasts.
    pub probe: Option<usize>,
    /// Always in the future. A launch's result or a reclaim is a reason to ask earlier.
    pub ask_again_at_ms: u64,
}

/// Numbers are indices of candidates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RentalChoice {
    /// Stay there, or launch it. A running job moves only once the launch is granted.
    Use(usize),
    /// Rent nothing for now. A running job checkpoints and stops.
    WaitFor(usize),
    NoCandidate,
}
