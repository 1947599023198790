//! Bytes: what was written once reads the same for ever, and nothing that is read can hurt.
//!
//! `tests/golden` holds one entry per command in hexadecimal: `entries.txt` as 0.1.0 writes it, `growing.txt` as it is written since.
//! Both only ever grow: a line that changes means that old logs can no longer be read. `UPDATE_GOLDEN=1` adds new lines and refuses
//! to change old ones. A field that a record got later brings another line of the same name behind the old one: all of them are read, and
//! the last one is how it is written.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use berth_state::absence::Away;
use berth_state::apply::apply;
use berth_state::codec::{
    CodecError, Layout, MAX_COMMANDS, MAX_ENTRY_BYTES, decode_entry, decode_finished, decode_state,
    encode_entry, encode_finished, encode_state,
};
use berth_state::command::ProposalTag;
use berth_state::ledger::Hours;
use berth_state::{Command, LogEntry, State};
use berth_state::{FinishedJob, KeyMarks};
use berth_types::JobId;
use berth_types::job_rules::RELEASE_0_3;
use proptest::prelude::*;

use crate::make;
use crate::script::Script;

use crate::samples::{commands, plan};

fn golden_entry(command: Command) -> LogEntry {
    LogEntry {
        tag: ProposalTag {
            proposer: 0xfeed,
            seq: 3,
        },
        stamp_ms: 1_700_000_000_123,
        commands: vec![command],
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

fn unhex(digits: &str) -> Vec<u8> {
    let pairs = (0..digits.len()).step_by(2);
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("digits");
    pairs.map(byte).collect()
}

/// Each layout with its file, and where in an entry its first command's number stands.
const GOLDEN: [(Layout, &str, usize); 2] = [
    // Behind version, tag (3 + 1 bytes), stamp (6) and count (1).
    (Layout::Fixed, "entries.txt", 12),
    // Behind these and two lengths.
    (Layout::Growing, "growing.txt", 14),
];

#[test]
fn golden_entries_read_and_write_the_same() {
    for golden in GOLDEN {
        check_golden(golden);
    }
}

fn check_golden((layout, file, number_at): (Layout, &str, usize)) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(file);
    let text = fs::read_to_string(&path).unwrap_or_default();
    let mut lines: Vec<(&str, String)> = text
        .lines()
        .filter_map(|line| line.split_once(": "))
        .map(|(name, hex)| (name, hex.to_owned()))
        .collect();
    // Of several, the last.
    let mut golden: BTreeMap<&str, String> = lines.iter().cloned().collect();
    let update = std::env::var_os("UPDATE_GOLDEN").is_some();
    let mut numbers = Vec::new();
    for (name, command) in commands() {
        // It is never written as 0.1.0 did, which would cut its jobs short.
        let has_new_field = crate::usage::commands().iter().any(|(new, _)| *new == name);
        if layout == Layout::Fixed && (command.since() >= RELEASE_0_3 || has_new_field) {
            numbers.push(berth_codec::to_vec(layout, &command)[0]);
            continue;
        }
        let entry = golden_entry(command);
        let bytes = encode_entry(&entry, layout);
        let is = hex(&bytes);
        let may_grow = layout == Layout::Growing;
        if update && golden.get(name).is_none_or(|last| may_grow && *last != is) {
            golden.insert(name, is.clone());
            lines.push((name, is.clone()));
        }
        for (_, before) in lines.iter().filter(|(of, _)| *of == name) {
            assert_eq!(decode_entry(&unhex(before)).expect(name), entry, "{name}");
        }
        let should = golden.get(name);
        assert_eq!(Some(&is), should, "{name} is written differently");
        assert_eq!(decode_entry(&bytes).expect(name), entry, "{name}");
        numbers.push(bytes[number_at]);
    }
    numbers.sort_unstable();
    numbers.dedup();
    assert_eq!(
        numbers,
        (0..56).collect::<Vec<u8>>(),
        "a command without golden bytes"
    );
    if update {
        lines.sort_by_key(|(name, _)| *name);
        let lines: Vec<String> = lines.iter().map(|(n, h)| format!("{n}: {h}\n")).collect();
        fs::write(&path, lines.concat()).expect("writable");
    }
}

#[test]
fn what_a_newer_binary_wrote_is_named() {
    for (layout, _, number_at) in GOLDEN {
        let mut bytes = encode_entry(&golden_entry(plan()), layout).to_vec();
        bytes[number_at] = 56;
        assert!(matches!(
            decode_entry(&bytes),
            Err(CodecError::UnknownCommand(56))
        ));
        bytes[0] = 3;
        assert!(matches!(
            decode_entry(&bytes),
            Err(CodecError::Version {
                found: 3,
                known: 2,
                ..
            })
        ));
    }
}

#[test]
fn damage_is_named() {
    let bytes = encode_entry(&golden_entry(plan()), Layout::Growing).to_vec();
    assert!(matches!(decode_entry(&[]), Err(CodecError::Empty(_))));
    let cut = &bytes[..bytes.len() - 1];
    assert!(matches!(decode_entry(cut), Err(CodecError::Damaged { .. })));
    let mut longer = bytes.clone();
    longer.push(0);
    assert!(matches!(
        decode_entry(&longer),
        Err(CodecError::Trailing { bytes: 1, .. })
    ));
    let long = vec![1; MAX_ENTRY_BYTES + 1];
    assert!(matches!(decode_entry(&long), Err(CodecError::TooLong(_))));
    let many = golden_entry(plan());
    let many = LogEntry {
        commands: vec![Command::SetClusterVersion { version: 1 }; MAX_COMMANDS + 1],
        ..many
    };
    let many = encode_entry(&many, Layout::Growing);
    assert!(matches!(
        decode_entry(&many),
        Err(CodecError::TooManyCommands(_))
    ));
}

/// A state with something of everything, and a job that has finished.
fn busy() -> (Script, Vec<FinishedJob>) {
    let mut script = Script::new();
    for line in [
        "node n1 gpus=4 label=disk:fast",
        "node n2 gpus=4",
        "submit a workers=2 rule=fence",
        "submit b",
        "submit c prio=3",
        "start 1 n1:0 n2:0",
        "start 2 n1:1",
        "running 2",
        "checkpoint 1 10",
        "progress 2 5",
        "evict 2 room then start 3 n1:1",
        "lost n2",
    ] {
        script.line(line);
    }
    let cancel = Command::CancelJob {
        job: JobId(3),
        user: "bob".into(),
    };
    let entry = make::entry(0, vec![cancel]);
    let finished = apply(&mut script.state, 1, &entry).finished;
    (script, finished)
}

#[test]
fn states_and_finished_jobs_survive_their_bytes() {
    let (script, finished) = busy();
    let bytes = encode_state(&script.state);
    let read = decode_state(&bytes).expect("own bytes");
    assert_eq!(read, script.state);
    assert_eq!(read.digest(), script.state.digest());
    let [job] = finished.as_slice() else {
        panic!("one job was cancelled: {finished:?}");
    };
    assert!(job.ledger.is_some());
    // A job that ended before there was a ledger stands in the first format, which older masters read, too.
    let before = FinishedJob {
        ledger: None,
        ..job.clone()
    };
    for (job, layout, format) in [
        (job, Layout::Growing, 3),
        (job, Layout::Fixed, 2),
        (&before, Layout::Fixed, 1),
    ] {
        let bytes = encode_finished(job, layout);
        assert_eq!(bytes[0], format);
        assert_eq!(decode_finished(&bytes).expect("own bytes"), *job);
    }
}

/// What the first formats do not have.
fn forget_later_parts(state: &mut State) {
    state.cluster_version = 4;
    state.away = Away::default();
    state.health = berth_state::Table::default();
    state.index.unhealthy.clear();
    state.accounts.clear();
    state.hours = Hours::default();
    state.queues.clear();
    state.next_specs.clear();
    state.services.clear();
    state.key_marks = KeyMarks::default();
    state.misses.clear();
    state.misses_from = 0;
    state.never_jobs = 0;
    for id in Vec::from_iter(state.jobs.keys().copied()) {
        std::sync::Arc::make_mut(&mut state.jobs[&id]).saving = None;
    }
}

#[test]
fn older_states_are_read() {
    let (mut script, _) = busy();
    forget_later_parts(&mut script.state);
    let mut bytes = encode_state(&script.state).to_vec();
    // Behind everything else: no part, or, before parts had numbers, the health of no node.
    assert_eq!(bytes.last(), Some(&0));
    bytes[0] = 3;
    assert_eq!(decode_state(&bytes).expect("an old state"), script.state);
    bytes.pop();
    bytes[0] = 2;
    assert_eq!(decode_state(&bytes).expect("an old state"), script.state);
    // Before that: no number, three empty maps, never pruned.
    assert_eq!(bytes[bytes.len() - 5..], [0; 5]);
    bytes.truncate(bytes.len() - 5);
    bytes[0] = 1;
    assert_eq!(decode_state(&bytes).expect("an older state"), script.state);
    bytes[0] = 3;
    assert!(decode_state(&bytes).is_err());
}

#[test]
fn a_part_of_a_newer_binary_is_named() {
    let (mut script, _) = busy();
    forget_later_parts(&mut script.state);
    let mut bytes = encode_state(&script.state).to_vec();
    // One part instead of none: number 99, no bytes.
    bytes.pop();
    bytes.extend([1, 99, 0]);
    let read = decode_state(&bytes);
    assert!(matches!(read, Err(CodecError::UnknownPart(99))), "{read:?}");
}

#[test]
fn the_digest_sees_every_record() {
    let (script, _) = busy();
    let mut other = script.state.clone();
    other.keys_from_ms += 1;
    assert_ne!(other.digest(), script.state.digest());
}

proptest! {
    /// Any bytes are refused or read, and what is read is applied without a panic and leaves a sound state.
    #[test]
    fn arbitrary_bytes_do_no_harm(mut bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        let _ = decode_entry(&bytes);
        let _ = decode_state(&bytes);
        let _ = decode_finished(&bytes);
        for wanted in 1..=5 {
            if let Some(version) = bytes.first_mut() {
                *version = wanted;
            }
            if let Ok(entry) = decode_entry(&bytes) {
                let (mut script, _) = busy();
                apply(&mut script.state, 1, &entry);
                prop_assert_eq!(script.state.check(), Ok(()));
            }
            let _ = decode_state(&bytes);
            let _ = decode_finished(&bytes);
        }
    }

    /// Entries with a few bytes changed: far more often read, and as harmless.
    #[test]
    fn changed_entries_do_no_harm(
        which in 0usize..21,
        changes in proptest::collection::vec((11usize..200, any::<u8>()), 0..4),
    ) {
        let all = commands();
        let (_, command) = all[which % all.len()].clone();
        let layout = [Layout::Fixed, Layout::Growing][which % 2];
        let mut bytes = encode_entry(&golden_entry(command), layout).to_vec();
        for (at, byte) in changes {
            let at = at % bytes.len();
            if at >= 11 {
                bytes[at] = byte;
            }
        }
        if let Ok(entry) = decode_entry(&bytes) {
            let (mut script, _) = busy();
            apply(&mut script.state, 1, &entry);
            prop_assert_eq!(script.state.check(), Ok(()));
        }
    }
}
