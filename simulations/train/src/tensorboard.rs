//! Writes scalars to TensorBoard event files.
//!
//! Source: `tensorflow/core/lib/io/record_writer.h` and `tensorflow/core/util/event.proto`. A record holds a length,
//! its checksum, an `Event` message and its checksum. The few fields that are needed are encoded by hand.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// Writes are unbuffered, so that TensorBoard can follow a run.
#[derive(Debug)]
pub struct EventWriter(File);

impl EventWriter {
    pub fn create(dir: &Path) -> std::io::Result<Self> {
        let now_s = now_s();
        let name = format!("events.out.tfevents.{now_s:.0}.berth-train");
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(dir.join(name))?;
        let mut events = Self(file);
        let mut event = double_field(1, now_s);
        event.extend(bytes_field(3, b"brain.Event:2"));
        events.0.write_all(&record(&event))?;
        Ok(events)
    }

    pub fn scalar(&mut self, step: u64, tag: &str, value: f64) -> std::io::Result<()> {
        let mut scalar = bytes_field(1, tag.as_bytes());
        scalar.push(2 << 3 | 5);
        scalar.extend((value as f32).to_le_bytes());
        let mut event = double_field(1, now_s());
        event.push(2 << 3);
        event.extend(varint(step));
        event.extend(bytes_field(5, &bytes_field(1, &scalar)));
        self.0.write_all(&record(&event))
    }
}

fn now_s() -> f64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0.0, |since| since.as_secs_f64())
}

fn double_field(field: u8, value: f64) -> Vec<u8> {
    let mut message = vec![field << 3 | 1];
    message.extend(value.to_le_bytes());
    message
}

fn bytes_field(field: u8, value: &[u8]) -> Vec<u8> {
    let mut message = vec![field << 3 | 2];
    message.extend(varint(value.len() as u64));
    message.extend(value);
    message
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}

fn record(data: &[u8]) -> Vec<u8> {
    let length = (data.len() as u64).to_le_bytes();
    let mut record = length.to_vec();
    record.extend(masked_crc(&length).to_le_bytes());
    record.extend(data);
    record.extend(masked_crc(data).to_le_bytes());
    record
}

/// Masks the CRC, so that it stays strong for data that itself contains CRCs.
fn masked_crc(data: &[u8]) -> u32 {
    crc32c(data).rotate_right(15).wrapping_add(0xa282_ead8)
}

/// Computes the Castagnoli CRC bit by bit, which is fast enough for these small records.
fn crc32c(data: &[u8]) -> u32 {
    let shift = |crc: u32| {
        if crc & 1 == 1 {
            crc >> 1 ^ 0x82f6_3b78
        } else {
            crc >> 1
        }
    };
    let byte = |crc: u32, byte: &u8| (0..8).fold(crc ^ u32::from(*byte), |crc, _| shift(crc));
    !data.iter().fold(!0, byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc32c_matches_the_test_vectors() {
        // RFC 3720, appendix B.4.
        assert_eq!(crc32c(&[0; 32]), 0x8a91_36aa);
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }

    #[test]
    fn a_scalar_is_an_event_message() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let mut events = EventWriter::create(dir.path()).expect("it can be written");
        events.scalar(300, "cost", 0.5).expect("it can be written");
        let file = std::fs::read_dir(dir.path()).expect("it is there").next();
        let file = std::fs::read(file.expect("one file").expect("readable").path());
        let file = file.expect("it is there");
        let first = u64::from_le_bytes(*file.first_chunk().expect("a length")) as usize;
        let second = &file[first + 16..];
        let length = u64::from_le_bytes(*second.first_chunk().expect("a length")) as usize;
        let event = &second[12..12 + length];
        // Wall time; step 300; summary { value { tag: "cost", simple_value: 0.5 } }.
        let after_time = [
            0x10, 0xac, 0x02, 0x2a, 13, 0x0a, 11, 0x0a, 4, b'c', b'o', b's', b't', 0x15, 0, 0, 0,
            0x3f,
        ];
        assert_eq!(event[9..], after_time);
        assert_eq!(second.len(), 16 + length);
    }
}
