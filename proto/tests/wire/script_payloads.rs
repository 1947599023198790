//! Tests of splitting a batch job's script and environment into chunks that jobs can share.

use berth_proto::v1::Parcel;
use berth_types::SecretValue;

/// A payload with 40 kB of fixed variables, and a short one that varies.
fn payload(seed: &str) -> Parcel {
    let modules = (0..100).map(|n| (format!("MODULE_{n}"), "x".repeat(400)));
    Parcel {
        env: modules.chain([("SEED".into(), seed.into())]).collect(),
        ..Parcel::default()
    }
}

#[test]
fn changing_short_variable_keeps_other_chunks_shared() {
    let stored = payload("1").into_pieces();
    let chunks = payload("2").into_pieces();
    let new_chunks = chunks.iter().filter(|chunk| !stored.contains(chunk));
    let new_bytes: usize = new_chunks.map(|chunk| chunk.0.len()).sum();
    assert!(new_bytes < 100, "{new_bytes} bytes are not shared");

    let joined = SecretValue(chunks.iter().flat_map(|chunk| chunk.0.clone()).collect());
    assert!(Parcel::unpack(&joined) == Some(payload("2")));
}
