//! Tests of splitting a batch job's script and environment into chunks that jobs can share.

use berth_proto::v1::Parcel;
use berth_types::SecretValue;

#[test]
fn changing_short_variable_keeps_other_chunks_shared() {
    let [first, second] = ["1", "2"].map(|seed| {
        let modules = (0..100).map(|n| (format!("MODULE_{n}"), "x".repeat(400)));
        Parcel {
            env: modules.chain([("SEED".into(), seed.into())]).collect(),
            ..Parcel::default()
        }
    });
    let stored = first.into_pieces();
    let chunks = second.clone().into_pieces();
    let new = chunks.iter().filter(|chunk| !stored.contains(chunk));
    assert!(new.map(|chunk| chunk.0.len()).sum::<usize>() < 100);
    let joined = SecretValue(chunks.iter().flat_map(|chunk| chunk.0.clone()).collect());
    assert!(Parcel::unpack(&joined) == Some(second));
}
