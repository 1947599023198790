//! Messages between a step's caller and its hosts.

use berth_agent_protocol::step::{Ended, FromHost, Output, ToHost};

use crate::v1::to_step::Done;
use crate::v1::{self, from_step, to_step};

impl From<ToHost<v1::Begin>> for to_step::Kind {
    fn from(message: ToHost<v1::Begin>) -> Self {
        match message {
            ToHost::Resume { taken, guarded } => Self::Resume(v1::Resume { taken, guarded }),
            ToHost::Begin(begin, time_limit_ms) => Self::Begin(v1::Begin {
                time_limit_ms,
                ..begin
            }),
            ToHost::Input { offset, data, last } => Self::Typed(v1::Typed {
                offset,
                data: data.into(),
                last,
            }),
            ToHost::Size(rows, columns) => Self::Size(v1::TerminalSize { rows, columns }),
            ToHost::Signal(number) => Self::Signal(number),
            ToHost::Taken(bytes) => Self::Taken(bytes),
            ToHost::Over => Self::Over(Done {}),
            ToHost::Left => Self::Left(Done {}),
            ToHost::Abandon => Self::Abandon(Done {}),
        }
    }
}

impl From<to_step::Kind> for ToHost<v1::Begin> {
    fn from(kind: to_step::Kind) -> Self {
        use to_step::Kind;
        match kind {
            Kind::Resume(v1::Resume { taken, guarded }) => Self::Resume { taken, guarded },
            Kind::Begin(begin @ v1::Begin { time_limit_ms, .. }) => {
                Self::Begin(begin, time_limit_ms)
            }
            Kind::Typed(v1::Typed { offset, data, last }) => Self::Input {
                offset,
                data: data.into(),
                last,
            },
            Kind::Size(size) => Self::Size(size.rows, size.columns),
            Kind::Signal(number) => Self::Signal(number),
            Kind::Taken(bytes) => Self::Taken(bytes),
            Kind::Over(_) => Self::Over,
            Kind::Left(_) => Self::Left,
            Kind::Abandon(_) => Self::Abandon,
        }
    }
}

impl From<FromHost> for from_step::Kind {
    fn from(message: FromHost) -> Self {
        match message {
            FromHost::Ready {
                typed,
                begun,
                signals,
            } => Self::Ready(v1::Ready {
                typed,
                begun,
                signals,
                ..v1::Ready::default()
            }),
            FromHost::Output(Output {
                offset,
                data,
                error,
            }) => Self::Printed(v1::Printed {
                offset,
                data: data.into(),
                error,
            }),
            FromHost::Typed(bytes) => Self::Typed(bytes),
            FromHost::Ended(Ended {
                code,
                reason,
                timed_out,
            }) => Self::Ended(v1::Ended {
                code,
                reason,
                timed_out,
            }),
        }
    }
}

impl From<from_step::Kind> for FromHost {
    fn from(kind: from_step::Kind) -> Self {
        use from_step::Kind;
        match kind {
            Kind::Ready(ready) => Self::Ready {
                typed: ready.typed,
                begun: ready.begun,
                signals: ready.signals,
            },
            Kind::Printed(v1::Printed {
                offset,
                data,
                error,
            }) => Self::Output(Output {
                offset,
                data: data.into(),
                error,
            }),
            Kind::Typed(bytes) => Self::Typed(bytes),
            Kind::Ended(v1::Ended {
                code,
                reason,
                timed_out,
            }) => Self::Ended(Ended {
                code,
                reason,
                timed_out,
            }),
        }
    }
}
