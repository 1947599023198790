//! Length-delimited framing for the messages of `step.proto`, and step ids.

use bytes::{Buf, Bytes, BytesMut};
use prost::Message;
use thiserror::Error;

const MAX_MESSAGE_BYTES: usize = 4 << 20;
const MAX_VARINT_BYTES: usize = 10;
const ID_LENGTH: usize = 9;

/// Id of the step that forwards a task's standard input. `berth` assigns it, and it is the default for older jobs.
/// Unique only within a task.
pub const STDIN_STEP_ID: &str = "stdinput0";

pub use berth_agent_protocol::step::{CHUNK_BYTES, WINDOW_BYTES};

/// The received bytes are not a valid message.
#[derive(Debug, Error)]
pub enum StepFrameError {
    #[error("a message of {0} bytes")]
    TooLong(usize),
    #[error("not a valid step message")]
    Malformed(#[from] prost::DecodeError),
}

/// Encodes a message with a length prefix.
pub fn encode(message: &impl Message) -> Bytes {
    message.encode_length_delimited_to_vec().into()
}

/// Validates a step id, which is used as a file name on the node.
pub fn is_valid_id(id: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    id.len() == ID_LENGTH && id.chars().all(is_allowed)
}

/// Derives a step id from the lowest base-36 digits of `random`.
pub fn id_from_random(random: u128) -> String {
    const ALPHABET: &[u8; 36] = b"abcdefghijklmnopqrstuvwxyz0123456789";
    let base = ALPHABET.len() as u128;
    let mut remaining = random;
    let mut id = String::with_capacity(ID_LENGTH);
    for _ in 0..ID_LENGTH {
        id.push(char::from(ALPHABET[(remaining % base) as usize]));
        remaining /= base;
    }
    id
}

/// Buffers a byte stream and splits it into messages.
#[derive(Debug, Default)]
pub struct FrameDecoder(BytesMut);

impl FrameDecoder {
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Returns the next message once it has fully arrived. The stream is unusable after an error.
    pub fn next_message<M: Message + Default>(&mut self) -> Result<Option<M>, StepFrameError> {
        let Self(buffer) = self;
        let length = match prost::decode_length_delimiter(&buffer[..]) {
            Ok(length) => length,
            // The length prefix itself may be incomplete.
            Err(_) if buffer.len() < MAX_VARINT_BYTES => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        if length > MAX_MESSAGE_BYTES {
            return Err(StepFrameError::TooLong(length));
        }
        let prefix_len = prost::length_delimiter_len(length);
        if buffer.len() < prefix_len + length {
            return Ok(None);
        }
        buffer.advance(prefix_len);
        Ok(Some(M::decode(buffer.split_to(length))?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;

    #[test]
    fn messages_decode_at_any_chunk_size() {
        let message = |offset| v1::Typed {
            offset,
            data: vec![7; 300].into(),
            last: false,
        };
        let sent = [message(1), message(2)];
        let bytes: Vec<u8> = sent.iter().flat_map(encode).collect();
        for size in [1, 2, 7, 299, 1_000] {
            let mut decoder = FrameDecoder::default();
            let mut decoded = Vec::new();
            for chunk in bytes.chunks(size) {
                decoder.push(chunk);
                while let Some(message) = decoder.next_message::<v1::Typed>().unwrap() {
                    decoded.push(message);
                }
            }
            assert_eq!(decoded, sent);
        }
    }

    #[test]
    fn invalid_length_prefix_is_rejected() {
        // A varint that never ends, and a length of 4 GiB.
        for bytes in [&[0xff; 12][..], &[0xff, 0xff, 0xff, 0xff, 0x0f]] {
            let mut decoder = FrameDecoder::default();
            decoder.push(bytes);
            assert!(decoder.next_message::<v1::Typed>().is_err());
        }
    }

    #[test]
    fn valid_ids_are_safe_file_names() {
        assert!(is_valid_id(&id_from_random(u128::MAX)));
        for invalid in ["", "abc", "../../etc", "ABCDEFGHI", "abcdefghij"] {
            assert!(!is_valid_id(invalid), "{invalid}");
        }
    }
}
