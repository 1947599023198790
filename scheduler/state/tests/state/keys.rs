//! Tests the format, expiry and payload hashes of idempotency keys.

use berth_state::apply::{CommandResult, Rejection, apply, key_time_ms};
use berth_state::codec::spec_hash;
use berth_state::{MAX_KEYS, State, SubmissionRecord};
use berth_types::{GroupSpec, JobId, JobSpec};
use proptest::prelude::*;

use crate::make;

fn submit(state: &mut State, key: u128) -> CommandResult {
    let command = make::submit(key, make::job("j", 1));
    let entry = make::entry(1_000_000, vec![command]);
    apply(state, 1, &entry).results.remove(0)
}

#[test]
fn oldest_keys_expire_beyond_the_limit() {
    let mut state = State::new();
    let submission = SubmissionRecord {
        hash: spec_hash(&make::job("j", 1)),
        job: JobId(1),
    };
    // Three keys share each millisecond. They expire together, because their time cannot tell them apart.
    let key = |n: u64| make::key(900_000 + n / 3, n);
    state.submissions = (0..MAX_KEYS as u64).map(|n| (key(n), submission)).collect();
    state.next_job = 2;

    let result = submit(&mut state, make::key(1_000_000, 1));
    assert!(matches!(result, CommandResult::Submitted { duplicate, .. } if !duplicate));
    // One key was added, and the three of the oldest millisecond were dropped.
    assert_eq!(state.submissions.len(), MAX_KEYS - 2);
    assert_eq!(state.keys_from_ms, 900_001);

    // The rejection says by how many milliseconds a key is too old.
    for n in 0..3 {
        let result = submit(&mut state, key(n));
        assert_eq!(result, CommandResult::Rejected(Rejection::KeyExpired(1)));
    }
    // An unused key from that millisecond is indistinguishable from the expired ones.
    let unseen = submit(&mut state, make::key(900_000, 77));
    assert_eq!(unseen, CommandResult::Rejected(Rejection::KeyExpired(1)));
    // The next millisecond is still remembered.
    let next = submit(&mut state, key(3));
    let duplicate = CommandResult::Submitted {
        job: JobId(1),
        duplicate: true,
    };
    assert_eq!(next, duplicate);
}

proptest! {
    #[test]
    fn only_version_7_keys_have_a_time(key in any::<u128>()) {
        // The bit positions are those of a UUID (RFC 9562).
        let version = (key >> 76) & 0xf;
        let variant = (key >> 62) & 0b11;
        prop_assert_eq!(key_time_ms(key).is_some(), version == 7 && variant == 0b10);
        let at_ms = (key >> 80) as u64;
        prop_assert_eq!(key_time_ms(make::key(at_ms, key as u64)), Some(at_ms));
    }

    #[test]
    fn malformed_keys_are_rejected(key in any::<u128>()) {
        prop_assume!(key_time_ms(key).is_none());
        let refused = submit(&mut State::new(), key);
        prop_assert_eq!(refused, CommandResult::Rejected(Rejection::KeyMalformed(key)));
    }
}

/// A retry after an upgrade must have the same hash as the original submission.
#[test]
fn spec_hashes_match_release_0_4_0() {
    let mut spec = JobSpec {
        groups: vec![GroupSpec::default()].into(),
        service: Some(Default::default()),
        ..Default::default()
    };
    assert_eq!(spec_hash(&spec), 0x6e7d_c719_6f23_7ada_d3fd_bb2b_cfa2_4724);
    spec.pods = Some(Default::default());
    assert_eq!(spec_hash(&spec), 0x9683_f324_0b14_7152_dfa4_35f0_33fc_74f5);
}
