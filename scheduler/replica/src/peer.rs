//! The messages between masters, and their wire format.

use std::sync::Arc;

use berth_api::{Request, Response};
use berth_codec::RecordLayout;
use berth_types::{JobSpec, JobView};
use bytes::{BufMut, Bytes, BytesMut};
use thiserror::Error;

/// A message between masters.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerMessage {
    Raft(berth_raft::RaftMessage),
    /// A client's call, forwarded by a follower.
    Forward {
        /// Chosen by the follower.
        id: u64,
        /// The encoding of the request and of its response.
        layout: RecordLayout,
        request: Request,
    },
    /// The leader's response to a forwarded call.
    Answer {
        /// The id of the forwarded call.
        id: u64,
        /// The encoding of the forwarded call.
        layout: RecordLayout,
        response: Response,
    },
    /// The newest cluster version that a follower supports.
    Version {
        version: u32,
    },
    /// The sender's wall-clock time.
    Clock {
        /// Milliseconds since 1970.
        now_ms: u64,
    },
}

#[derive(Debug, Error)]
pub enum PeerDecodeError {
    /// The message is empty, or of a kind that only newer masters know. It is to be ignored.
    #[error("unknown kind of peer message")]
    Kind,
    #[error("damaged raft message: {0}")]
    Raft(String),
    /// A damaged call or answer.
    #[error("damaged call")]
    Call(#[from] berth_codec::RecordError),
}

const RAFT: u8 = 1;
const FORWARD: u8 = 2;
const ANSWER: u8 = 3;
const VERSION: u8 = 4;
const CLOCK: u8 = 5;
/// `FORWARD` and `ANSWER` in the extensible record layout.
const FORWARD_GROWING: u8 = 6;
const ANSWER_GROWING: u8 = 7;

impl PeerMessage {
    /// Whether this is a call or a response in the layout of 0.1.0.
    pub fn has_fixed_layout(&self) -> bool {
        matches!(
            self,
            PeerMessage::Forward {
                layout: RecordLayout::Fixed,
                ..
            } | PeerMessage::Answer {
                layout: RecordLayout::Fixed,
                ..
            }
        )
    }

    /// True for the bytes of a [`PeerMessage::Answer`], which other messages may overtake.
    pub fn is_answer(bytes: &[u8]) -> bool {
        matches!(bytes.first(), Some(&(ANSWER | ANSWER_GROWING)))
    }

    /// The message as bytes: a kind, then its payload.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            PeerMessage::Raft(message) => {
                out.put_u8(RAFT);
                out.put(message.encode());
            }
            PeerMessage::Forward {
                id,
                layout: layout @ RecordLayout::Growing,
                request,
            } => {
                out.put_u8(FORWARD_GROWING);
                put(&mut out, *layout, &(id, request));
            }
            PeerMessage::Forward {
                id,
                layout,
                request,
            } => {
                out.put_u8(FORWARD);
                let mut request = request.clone();
                change_spec(&mut request, without_settings);
                put(&mut out, *layout, &(id, request));
            }
            PeerMessage::Answer {
                id,
                layout: layout @ RecordLayout::Growing,
                response,
            } => {
                out.put_u8(ANSWER_GROWING);
                put(&mut out, *layout, &(id, response));
            }
            PeerMessage::Answer {
                id,
                layout,
                response,
            } => {
                out.put_u8(ANSWER);
                let mut response = response.clone();
                change_specs(&mut response, without_settings);
                put(&mut out, *layout, &(id, response));
            }
            PeerMessage::Version { version } => {
                out.put_u8(VERSION);
                put(&mut out, RecordLayout::Fixed, version);
            }
            PeerMessage::Clock { now_ms } => {
                out.put_u8(CLOCK);
                put(&mut out, RecordLayout::Fixed, now_ms);
            }
        }
        out.freeze()
    }

    /// Reads bytes from a peer. Never panics.
    pub fn decode(mut bytes: Bytes) -> Result<Self, PeerDecodeError> {
        if bytes.is_empty() {
            return Err(PeerDecodeError::Kind);
        }
        let payload = bytes.split_off(1);
        match bytes[0] {
            RAFT => {
                let message = berth_raft::RaftMessage::decode(payload)
                    .map_err(|error| PeerDecodeError::Raft(error.to_string()))?;
                Ok(PeerMessage::Raft(message))
            }
            FORWARD => {
                let layout = RecordLayout::Fixed;
                let (id, mut request) = berth_codec::from_slice(layout, &payload)?;
                change_spec(&mut request, take_settings);
                Ok(PeerMessage::Forward {
                    id,
                    layout,
                    request,
                })
            }
            ANSWER => {
                let layout = RecordLayout::Fixed;
                let (id, mut response) = berth_codec::from_slice(layout, &payload)?;
                change_specs(&mut response, take_settings);
                Ok(PeerMessage::Answer {
                    id,
                    layout,
                    response,
                })
            }
            FORWARD_GROWING => {
                let layout = RecordLayout::Growing;
                let (id, request) = berth_codec::from_slice(layout, &payload)?;
                Ok(PeerMessage::Forward {
                    id,
                    layout,
                    request,
                })
            }
            ANSWER_GROWING => {
                let layout = RecordLayout::Growing;
                let (id, response) = berth_codec::from_slice(layout, &payload)?;
                Ok(PeerMessage::Answer {
                    id,
                    layout,
                    response,
                })
            }
            VERSION => {
                let version = berth_codec::from_slice(RecordLayout::Fixed, &payload)?;
                Ok(PeerMessage::Version { version })
            }
            CLOCK => {
                let now_ms = berth_codec::from_slice(RecordLayout::Fixed, &payload)?;
                Ok(PeerMessage::Clock { now_ms })
            }
            _ => Err(PeerDecodeError::Kind),
        }
    }
}

fn put<T: serde::Serialize>(out: &mut BytesMut, layout: RecordLayout, value: &T) {
    out.put_slice(&berth_codec::to_vec(layout, value));
}

/// Converts a spec for 0.1.0, which stores some settings as labels.
fn without_settings(spec: &mut Arc<JobSpec>) {
    if let Some(stripped) = spec.to_legacy_labels() {
        *spec = Arc::new(stripped);
    }
}

/// Converts the labels of a spec from 0.1.0 back into settings.
fn take_settings(spec: &mut Arc<JobSpec>) {
    Arc::make_mut(spec).migrate_legacy_labels();
}

fn change_spec(request: &mut Request, change: fn(&mut Arc<JobSpec>)) {
    if let Request::Submit { spec, .. } = request {
        change(spec);
    }
}

fn change_specs(response: &mut Response, change: fn(&mut Arc<JobSpec>)) {
    let view = |view: &mut JobView| change(&mut view.spec);
    match response {
        Response::Job(job) => view(job),
        Response::Jobs { jobs, .. } => jobs.iter_mut().for_each(view),
        _ => {}
    }
}
