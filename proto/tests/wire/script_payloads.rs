//! Scripts and environments in pieces.

use berth_proto::v1::Parcel;
use berth_types::SecretValue;

#[test]
fn a_changed_short_variable_leaves_the_longer_ones_shared() {
    let [first, second] = ["1", "2"].map(|seed| {
        let modules = (0..100).map(|n| (format!("MODULE_{n}"), "x".repeat(400)));
        Parcel {
            env: modules.chain([("SEED".into(), seed.into())]).collect(),
            ..Parcel::default()
        }
    });
    let (known, pieces) = (first.pieces(), second.clone().pieces());
    let new = pieces.iter().filter(|piece| !known.contains(piece));
    assert!(new.map(|piece| piece.0.len()).sum::<usize>() < 100);
    let whole = SecretValue(pieces.iter().flat_map(|piece| piece.0.clone()).collect());
    assert!(Parcel::unpacked(&whole) == Some(second));
}
