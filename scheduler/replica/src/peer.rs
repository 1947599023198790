//! What masters say to each other.

use std::sync::Arc;

use berth_api::{Request, Response};
use berth_codec::Layout;
use berth_types::{JobSpec, JobView};
use bytes::{BufMut, Bytes, BytesMut};
use thiserror::Error;

/// A message between masters.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerMessage {
    /// Raft's own.
    Raft(berth_raft::Message),
    /// A follower passes on a client's call.
    Forward {
        /// Chosen by the follower.
        id: u64,
        /// In which it is written, and answered.
        layout: Layout,
        /// The call.
        request: Request,
    },
    /// The leader's answer to a passed-on call.
    Answer {
        /// The follower's id.
        id: u64,
        /// That of the call.
        layout: Layout,
        /// The answer.
        response: Response,
    },
    /// A follower says what it can apply.
    Version {
        /// Newest cluster version that it knows.
        version: u32,
    },
    /// What the sender's wall clock says.
    Clock {
        /// Milliseconds since 1970.
        now_ms: u64,
    },
}

/// Bytes from a peer that are no message.
#[derive(Debug, Error)]
pub enum PeerDecodeError {
    /// Nothing, or a kind that a newer master knows: to be passed over.
    #[error("unknown kind of peer message")]
    Kind,
    /// A damaged Raft message.
    #[error("damaged raft message: {0}")]
    Raft(String),
    /// A damaged call or answer.
    #[error("damaged call")]
    Call(#[from] berth_codec::Error),
}

const RAFT: u8 = 1;
const FORWARD: u8 = 2;
const ANSWER: u8 = 3;
const VERSION: u8 = 4;
const CLOCK: u8 = 5;
/// The same as `FORWARD` and `ANSWER`, in records that grow.
const FORWARD_GROWING: u8 = 6;
const ANSWER_GROWING: u8 = 7;

impl PeerMessage {
    /// True for a call or an answer as 0.1.0 knows it.
    pub fn is_fixed(&self) -> bool {
        matches!(
            self,
            PeerMessage::Forward {
                layout: Layout::Fixed,
                ..
            } | PeerMessage::Answer {
                layout: Layout::Fixed,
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
                layout: layout @ Layout::Growing,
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
                layout: layout @ Layout::Growing,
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
                put(&mut out, Layout::Fixed, version);
            }
            PeerMessage::Clock { now_ms } => {
                out.put_u8(CLOCK);
                put(&mut out, Layout::Fixed, now_ms);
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
                let message = berth_raft::Message::decode(payload)
                    .map_err(|e| PeerDecodeError::Raft(e.to_string()))?;
                Ok(PeerMessage::Raft(message))
            }
            FORWARD => {
                let layout = Layout::Fixed;
                let (id, mut request) = berth_codec::from_slice(layout, &payload)?;
                change_spec(&mut request, take_settings);
                Ok(PeerMessage::Forward {
                    id,
                    layout,
                    request,
                })
            }
            ANSWER => {
                let layout = Layout::Fixed;
                let (id, mut response) = berth_codec::from_slice(layout, &payload)?;
                change_specs(&mut response, take_settings);
                Ok(PeerMessage::Answer {
                    id,
                    layout,
                    response,
                })
            }
            FORWARD_GROWING => {
                let layout = Layout::Growing;
                let (id, request) = berth_codec::from_slice(layout, &payload)?;
                Ok(PeerMessage::Forward {
                    id,
                    layout,
                    request,
                })
            }
            ANSWER_GROWING => {
                let layout = Layout::Growing;
                let (id, response) = berth_codec::from_slice(layout, &payload)?;
                Ok(PeerMessage::Answer {
                    id,
                    layout,
                    response,
                })
            }
            VERSION => {
                let version = berth_codec::from_slice(Layout::Fixed, &payload)?;
                Ok(PeerMessage::Version { version })
            }
            CLOCK => {
                let now_ms = berth_codec::from_slice(Layout::Fixed, &payload)?;
                Ok(PeerMessage::Clock { now_ms })
            }
            _ => Err(PeerDecodeError::Kind),
        }
    }
}

fn put<T: serde::Serialize>(out: &mut BytesMut, layout: Layout, value: &T) {
    out.put_slice(&berth_codec::to_vec(layout, value));
}

/// For 0.1.0, which knows some settings as labels.
fn without_settings(spec: &mut Arc<JobSpec>) {
    if let Some(known) = spec.without_settings() {
        *spec = Arc::new(known);
    }
}

/// From 0.1.0.
fn take_settings(spec: &mut Arc<JobSpec>) {
    Arc::make_mut(spec).take_settings();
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
