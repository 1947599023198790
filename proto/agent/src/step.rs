//! What the caller of a step and the step's host on a node tell each other. `step.proto` is the wire form.

/// Output that may be on its way to the caller, and input that may be on its way to the program.
pub const WINDOW_BYTES: u64 = 256 << 10;
/// Most bytes of data in one message.
pub const CHUNK_BYTES: usize = 32 << 10;

/// The variable with the step's number, in each of its tasks.
pub const ID_VARIABLE: &str = "BERTH_STEP_ID";
/// The variable with the step's time limit, in seconds since 1970.
pub const DEADLINE_VARIABLE: &str = "BERTH_STEP_DEADLINE";
/// The file beside `BERTH_SOCKET` with the leader's address. The agent rewrites it for as long as it has one.
pub const LEADER_FILE: &str = "leader";

/// From the caller. `B` describes the program to start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToHost<B> {
    /// The first message of each connection.
    Resume {
        /// Bytes of output that have arrived.
        taken: u64,
        /// The caller's death will be announced by `Abandon`.
        guarded: bool,
    },
    /// Starts the program, with a time limit in milliseconds unless that is 0.
    Begin(B, u64),
    /// For standard input.
    Input {
        /// Where `data` starts.
        offset: u64,
        /// The input.
        data: Vec<u8>,
        /// Nothing follows.
        last: bool,
    },
    /// Rows and columns of the terminal.
    Size(u32, u32),
    /// A signal, as Linux numbers it.
    Signal(u32),
    /// Bytes of output that have arrived.
    Taken(u64),
    /// The end has arrived.
    Over,
    /// From the agent: the leader has seen the caller's connection close.
    Left,
    /// The caller is dead, or wants the program no more.
    Abandon,
}

/// From the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FromHost {
    /// The first message of each connection.
    Ready {
        /// Bytes of input that the program has taken.
        typed: u64,
        /// `Begin` has arrived.
        begun: bool,
        /// Signals that have arrived; `None` from an older host, which knows neither `Abandon` nor time limits.
        signals: Option<u64>,
    },
    /// Output of the program.
    Output(Output),
    /// Bytes of input that the program has taken.
    Typed(u64),
    /// The program's end, behind all its output.
    Ended(Ended),
}

/// A piece of a program's output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Output {
    /// Where `data` starts, counted over both streams.
    pub offset: u64,
    /// The output.
    pub data: Vec<u8>,
    /// True for standard error.
    pub error: bool,
}

/// The end of a program.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ended {
    /// Its exit code: 128 + n for signal n, negative if it could not start.
    pub code: i32,
    /// Empty if the code says it all.
    pub reason: String,
    /// Its time limit has stopped it.
    pub timed_out: bool,
}
