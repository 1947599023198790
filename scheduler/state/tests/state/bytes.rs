//! Bytes: what was written once reads the same for ever, and nothing that is read can hurt.
//!
//! `tests/golden` holds one entry per command in hexadecimal: `entries.txt` as 0.1.0 writes it, `growing.txt` as it is written since.
//! Both only ever grow: a line that changes means that old logs can no longer be read. `UPDATE_GOLDEN=1` adds new lines and refuses
//! to change old ones. A field that a record got later brings another line of the same name behind the old one: all of them are read, and
//! the last one is how it is written.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use berth_state::absence::Away;
use berth_state::apply::apply;
use berth_state::codec::{
    CodecError, Layout, MAX_COMMANDS, MAX_ENTRY_BYTES, decode_entry, decode_finished, decode_state,
    encode_entry, encode_finished, encode_state,
};
use berth_state::command::{JobOrder, ProposalTag};
use berth_state::ledger::Hours;
use berth_state::{
    Bundle, Command, CopyNote, Eviction, LogEntry, PaceNote, PolicyOrder, SpeculationChange,
    SpeculationOrder, Start, State, Straggling,
};
use berth_state::{FinishedJob, KeyMarks};
use berth_types::api::{Drain, MasterInfo, Progress};
use berth_types::{
    Canary, CheckpointKey, CheckpointRecord, Epoch, Evidence, Finding, GpuShare, Grant,
    HealthOrder, Identity, JobChange, JobId, JoinToken, MasterId, NO_LIMIT, NodeId, Outage,
    PolicyArtifact, PolicyChange, PolicyMode, QueueChange, Rank, Role, Sign, TaskExit,
    TaskInventory, TaskKey, TaskPlacement,
};
use proptest::prelude::*;

use crate::make;
use crate::script::Script;
use berth_state::command::AS_WRITTEN_SINCE;

/// One command of each kind, with every field set.
fn commands() -> Vec<(&'static str, Command)> {
    let mut all = cluster_commands();
    all.extend(job_commands());
    all.extend(certificate_commands());
    all.extend(health_commands());
    all.extend(queue_commands());
    all.push(("RecordPace", record_pace()));
    all.push(("ScaleJob", scale_job()));
    all.extend(orders());
    all.push(("RecordStraggling", record_straggling()));
    all.extend(copy_commands());
    all.extend(policy_commands());
    all.extend(speculate());
    all.extend(crate::setups::commands());
    all.push(crate::workflows::command());
    let now_ms = 1_700_000_000_000;
    all.push(("SetTime", Command::SetTime { now_ms }));
    all
}

fn policy_commands() -> Vec<(&'static str, Command)> {
    let change = |change| {
        Command::ChangePolicy(PolicyOrder {
            change,
            reason: "a try".into(),
            user: "bob".into(),
        })
    };
    let demote = Command::DemotePolicy {
        serial: 300,
        reason: "it does worse".into(),
    };
    let percent = PolicyMode::Canary(Canary::Percent(10));
    let artifact = PolicyArtifact {
        version: "sia-0-5".into(),
        sha256: "ab".repeat(32),
        schema: 1,
        recipe: "berth-train train".into(),
        results: "0.98".into(),
        file: vec![1, 2, 255],
    };
    vec![
        ("ChangePolicy", change(PolicyChange::Mode(percent))),
        ("ChangePolicy load", change(PolicyChange::Load(artifact))),
        ("ChangePolicy back", change(PolicyChange::RollBack)),
        ("DemotePolicy", demote),
    ]
}

fn speculate() -> [(&'static str, Command); 2] {
    let command = |order| {
        Command::Speculate(SpeculationOrder {
            job: JobId(300),
            epoch: Epoch(2),
            change: order,
            because: "it takes long".into(),
        })
    };
    let place = TaskPlacement {
        rank: Rank(3),
        group: 1,
        node: NodeId(300),
        gpus: vec![GpuShare {
            gpu: 2,
            milligpu: 1_000,
        }],
    };
    [
        ("Speculate", command(SpeculationChange::Start(place))),
        (
            "Speculate stop",
            command(SpeculationChange::Stop(Rank(300))),
        ),
    ]
}

fn queue_commands() -> Vec<(&'static str, Command)> {
    let name = String::from("vision");
    let change = QueueChange {
        quota_milligpu: Some(64_000),
        weight: None,
        limit_milligpu: Some(NO_LIMIT),
        time_limit_ms: None,
        max_priority: None,
        users: None,
    };
    let set = Command::SetQueue {
        name: name.clone(),
        change,
    };
    let terms = Command::SetQueue {
        name: name.clone(),
        change: QueueChange {
            time_limit_ms: Some(3_600_000),
            max_priority: Some(-3),
            users: Some(vec!["ann".into()]),
            ..QueueChange::default()
        },
    };
    vec![
        ("SetQueue", set),
        ("SetQueue terms", terms),
        ("DeleteQueue", Command::DeleteQueue { name }),
    ]
}

fn record_pace() -> Command {
    Command::RecordPace {
        job: JobId(300),
        epoch: Epoch(2),
        note: PaceNote::Hung,
        text: "no step for 600.0 s".into(),
    }
}

fn record_straggling() -> Command {
    let waited = Straggling {
        epoch: Epoch(2),
        since_ms: 1_000_000,
        lost_ms: 2_500,
    };
    Command::RecordStraggling {
        job: JobId(300),
        waited,
    }
}

fn scale_job() -> Command {
    Command::ScaleJob {
        job: JobId(300),
        group: 1,
        min_workers: 2,
        max_workers: 300,
        user: "bob".into(),
    }
}

fn orders() -> Vec<(&'static str, Command)> {
    let order = |change| {
        Command::ChangeJob(JobOrder {
            job: JobId(300),
            change,
            user: "bob".into(),
        })
    };
    let elements = "3-9:2,12".parse().expect("indices");
    vec![
        ("ChangeJob hold", order(JobChange::Hold)),
        ("ChangeJob release", order(JobChange::Release)),
        (
            "ChangeJob requeue",
            order(JobChange::Requeue { hold: true }),
        ),
        ("ChangeJob limit", order(JobChange::Limit(300))),
        (
            "ChangeJob time limit",
            order(JobChange::TimeLimit {
                limit_ms: 60_000,
                by_admin: true,
            }),
        ),
        (
            "RecordFreshStart",
            Command::RecordFreshStart {
                job: JobId(300),
                epoch: Epoch(2),
            },
        ),
        ("ChangeJob step", order(JobChange::Step("ends".into()))),
        (
            "ChangeJob cancel",
            order(JobChange::CancelElements(elements)),
        ),
    ]
}

fn copy_commands() -> [(&'static str, Command); 2] {
    let node = NodeId(300);
    let checkpoint = CheckpointKey {
        job: JobId(300),
        epoch: Epoch(2),
        step: 1_000,
    };
    let record = |note| Command::RecordCopy { node, note };
    [
        ("RecordCopy", record(CopyNote::Lost(checkpoint))),
        (
            "RecordCopy served",
            record(CopyNote::Served("10.0.0.7:7601".into())),
        ),
    ]
}

/// Every kind of evidence.
fn record_health(node: NodeId) -> Command {
    let evidence = [
        Evidence::Xid {
            xid: 79,
            at_ms: 5_000,
        },
        Evidence::Out(Outage::Lost),
        Evidence::Back,
        Evidence::Sign {
            sign: Sign::SlowToAnswer,
            points: 100,
            text: "slow".into(),
        },
        Evidence::Forecast {
            per_mille: 900,
            text: "errors grow".into(),
        },
        Evidence::Checked {
            number: 2,
            passed: true,
            text: "sound".into(),
        },
    ];
    let findings = evidence.into_iter().map(|evidence| Finding {
        gpu: Some(1),
        evidence,
    });
    Command::RecordHealth {
        node,
        findings: findings.collect(),
    }
}

/// Evidence that came later.
fn record_occupied(node: NodeId) -> Command {
    let evidence = Evidence::Occupied {
        text: "has its memory held by process 7, python".into(),
    };
    let gpu = Some(1);
    Command::RecordHealth {
        node,
        findings: vec![Finding { gpu, evidence }],
    }
}

/// Evidence from what drivers advise.
fn record_advice(node: NodeId) -> Command {
    let drain = Evidence::Sign {
        sign: Sign::DrainAdvised,
        points: 1_000,
        text: "advised".into(),
    };
    let evidence = [Evidence::Out(Outage::RestartRequired), drain];
    let gpu = Some(1);
    let findings = evidence.map(|evidence| Finding { gpu, evidence });
    Command::RecordHealth {
        node,
        findings: findings.into(),
    }
}

fn cluster_commands() -> Vec<(&'static str, Command)> {
    let info = MasterInfo {
        address: "127.0.0.1:7001".into(),
    };
    let mut spec = make::node("n1", 2);
    spec.labels.insert("disk".into(), "fast".into());
    spec.rack = "r1".into();
    spec.agent_version = "0.1.0".into();
    let drain = Some(Drain {
        reason: "maintenance".into(),
        evict: true,
    });
    let node = NodeId(7);
    vec![
        (
            "Bootstrap",
            Command::Bootstrap {
                cluster_id: 0x1234_5678_9abc_def0,
                masters: vec![(MasterId(1), info.clone())],
            },
        ),
        (
            "RegisterNode",
            Command::RegisterNode {
                spec: Arc::new(spec),
                incarnation: 99,
            },
        ),
        (
            "MarkNodeLost",
            Command::MarkNodeLost {
                node,
                reason: "silent".into(),
            },
        ),
        (
            "FenceNode",
            Command::FenceNode {
                node,
                by_operator: true,
            },
        ),
        ("SetDrain", Command::SetDrain { node, drain }),
        ("SetDrain none", Command::SetDrain { node, drain: None }),
        (
            "SetMaster",
            Command::SetMaster {
                id: MasterId(2),
                info: Some(info),
            },
        ),
        (
            "SetMaster none",
            Command::SetMaster {
                id: MasterId(2),
                info: None,
            },
        ),
        (
            "SetClusterVersion",
            Command::SetClusterVersion { version: 3 },
        ),
    ]
}

fn health_commands() -> Vec<(&'static str, Command)> {
    let node = NodeId(7);
    vec![
        ("RecordHealth", record_health(node)),
        (
            "OrderHealth",
            Command::OrderHealth {
                node,
                gpu: Some(3),
                order: HealthOrder::Quarantine {
                    reason: "smells".into(),
                },
            },
        ),
        ("ReviewHealth", Command::ReviewHealth { node, gpu: None }),
        ("RecordHealth occupied", record_occupied(node)),
        ("RecordHealth advised", record_advice(node)),
    ]
}

fn certificate_commands() -> Vec<(&'static str, Command)> {
    let identity = Identity {
        role: Role::Node,
        name: "gpu-01".into(),
    };
    let issue = |grant| Command::IssueCertificate {
        identity: identity.clone(),
        lifetime_ms: 604_800_000,
        grant,
    };
    let token = JoinToken {
        id: 0xfeed_beef,
        uses: 3,
        expires_ms: 1_700_000_600_000,
        exact: true,
    };
    vec![
        ("IssueCertificate token", issue(Grant::Token(token))),
        (
            "IssueCertificate renewal",
            issue(Grant::Renewal { serial: 300 }),
        ),
        (
            "RevokeCertificates",
            Command::RevokeCertificates {
                identity: identity.clone(),
            },
        ),
    ]
}

fn plan() -> Command {
    let share = |gpu, milligpu| GpuShare { gpu, milligpu };
    let placement = TaskPlacement {
        rank: Rank(0),
        group: 1,
        node: NodeId(7),
        gpus: vec![share(0, 1000), share(3, 1000)],
    };
    Command::ApplyPlan {
        plan: 5,
        bundles: vec![Bundle {
            evictions: vec![Eviction {
                job: JobId(300),
                epoch: Epoch(2),
                reason: "room".into(),
            }],
            starts: vec![Start {
                job: JobId(301),
                epoch: Epoch(1),
                placements: vec![placement],
                master_port: 20_001,
                because: "fits".into(),
            }],
        }],
    }
}

/// A node's word on a task in each state.
fn reports(job: JobId, epoch: Epoch) -> Command {
    let key = |rank| TaskKey {
        job,
        epoch,
        rank: Rank(rank),
    };
    let exit = TaskExit {
        code: -1,
        at_ms: 1_700_000_000_000,
        reason: "no such file".into(),
        node_fault: true,
    };
    Command::RecordTasks {
        node: NodeId(7),
        tasks: vec![
            (key(0), TaskInventory::Preparing),
            (key(1), TaskInventory::Running { since_ms: 9 }),
            (key(2), TaskInventory::Ended(exit)),
        ],
    }
}

fn job_commands() -> Vec<(&'static str, Command)> {
    let (job, epoch) = (JobId(300), Epoch(2));
    let mut spec = make::job("digits", 2);
    spec.env.insert("A".into(), "b".into());
    spec.labels.insert("team".into(), "x".into());
    spec.groups[0].resources.gpu_types = vec!["a100".into()];
    spec.groups[0]
        .node_labels
        .insert("disk".into(), "fast".into());
    spec.priority = -5;
    let record = CheckpointRecord {
        epoch,
        step: 1200,
        path: "/ckpt".into(),
        bytes: 1 << 33,
        manifest_sha256: "ab".repeat(32),
        save_ms: 1500,
    };
    let progress = Progress {
        step: 5,
        samples: 640,
        loss_micros: Some(-3),
        step_us: Some(900),
        at_ms: 1_700_000_000_000,
    };
    let reason = String::from("damaged");
    vec![
        (
            "SubmitJob",
            make::submit(make::key(1_700_000_000_000, 42), spec),
        ),
        (
            "CancelJob",
            Command::CancelJob {
                job,
                user: "bob".into(),
            },
        ),
        ("ApplyPlan", plan()),
        ("RecordTasks", reports(job, epoch)),
        (
            "RecordCheckpoint",
            Command::RecordCheckpoint { job, record },
        ),
        (
            "RejectCheckpoint",
            Command::RejectCheckpoint {
                job,
                epoch,
                step: 1200,
                reason: reason.clone(),
            },
        ),
        (
            "RecordProgress",
            Command::RecordProgress {
                progress: vec![(job, epoch, progress)],
            },
        ),
        ("ExpireAttempt", Command::ExpireAttempt { job, epoch }),
        ("RejectJob", Command::RejectJob { job, reason }),
    ]
}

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
        if layout == Layout::Fixed && command.since() >= AS_WRITTEN_SINCE {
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
        (0..36).collect::<Vec<u8>>(),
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
        bytes[number_at] = 36;
        assert!(matches!(
            decode_entry(&bytes),
            Err(CodecError::UnknownCommand(36))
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
    state.health.clear();
    state.accounts.clear();
    state.hours = Hours::default();
    state.queues.clear();
    state.next_specs.clear();
    state.services.clear();
    state.key_marks = KeyMarks::default();
    state.misses.clear();
    state.misses_from = 0;
    state.never_jobs = 0;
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
