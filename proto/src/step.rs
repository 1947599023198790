//! Messages of `step.proto` as bytes: each behind its length.

use bytes::{Buf, Bytes, BytesMut};
use prost::Message;
use thiserror::Error;

/// Longest message that is read.
const MAX_BYTES: usize = 4 << 20;
/// Letters and digits of a step's id.
const ID_LENGTH: usize = 9;

/// The id that `berth` gives the step of a task's standard input, and that it has if an older job names none. It counts within its task.
pub const INPUT_ID: &str = "stdinput0";

pub use berth_agent_protocol::step::{CHUNK_BYTES, WINDOW_BYTES};

/// What came is no message.
#[derive(Debug, Error)]
pub enum BadMessage {
    /// Longer than any.
    #[error("a message of {0} bytes")]
    TooLong(usize),
    /// Damaged.
    #[error("no message of a step")]
    Damaged(#[from] prost::DecodeError),
}

/// A message with its length before it.
pub fn encode(message: &impl Message) -> Bytes {
    message.encode_length_delimited_to_vec().into()
}

/// True for what names a step: a file's name on its node.
pub fn is_id(id: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    id.len() == ID_LENGTH && id.chars().all(is_plain)
}

/// An id from random bytes.
pub fn id_from(random: u128) -> String {
    const LETTERS: &[u8; 36] = b"abcdefghijklmnopqrstuvwxyz0123456789";
    let mut left = random;
    let letter = |_| {
        let letter = LETTERS[usize::try_from(left % 36).unwrap_or(0)];
        left /= 36;
        char::from(letter)
    };
    (0..ID_LENGTH).map(letter).collect()
}

/// Bytes that have come, as messages.
#[derive(Debug, Default)]
pub struct Incoming(BytesMut);

impl Incoming {
    /// More bytes have come.
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// The next message, if all of it has come.
    ///
    /// # Errors
    /// If that is none; nothing more can be read then.
    pub fn take<M: Message + Default>(&mut self) -> Result<Option<M>, BadMessage> {
        // A length takes at most ten bytes.
        let length = match prost::decode_length_delimiter(&self.0[..]) {
            Ok(length) => length,
            Err(_) if self.0.len() < 10 => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        if length > MAX_BYTES {
            return Err(BadMessage::TooLong(length));
        }
        let head = prost::length_delimiter_len(length);
        if self.0.len() < head + length {
            return Ok(None);
        }
        self.0.advance(head);
        Ok(Some(M::decode(self.0.split_to(length))?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;

    #[test]
    fn messages_come_back_whole_however_they_are_cut() {
        let message = |offset| v1::Typed {
            offset,
            data: vec![7; 300].into(),
            last: false,
        };
        let sent = [message(1), message(2)];
        let bytes: Vec<u8> = sent.iter().flat_map(encode).collect();
        for size in [1, 2, 7, 299, 1_000] {
            let (mut incoming, mut read) = (Incoming::default(), Vec::new());
            for piece in bytes.chunks(size) {
                incoming.push(piece);
                while let Some(message) = incoming.take::<v1::Typed>().unwrap() {
                    read.push(message);
                }
            }
            assert_eq!(read, sent);
        }
    }

    #[test]
    fn nonsense_is_an_error() {
        for bytes in [&[0xff; 12][..], &[0xff, 0xff, 0xff, 0xff, 0x0f]] {
            let mut incoming = Incoming::default();
            incoming.push(bytes);
            assert!(incoming.take::<v1::Typed>().is_err());
        }
    }

    #[test]
    fn ids_are_names_of_files() {
        assert!(is_id(&id_from(u128::MAX)));
        for wrong in ["", "abc", "../../etc", "ABCDEFGHI", "abcdefghij"] {
            assert!(!is_id(wrong), "{wrong}");
        }
    }
}
