use super::*;
use crate::gpu::protocol::PendingCall;
use berth_agent_core::telemetry::{GpuMemory, GpuMig, GpuNvlink, GpuXid};

fn open_inventory(dir: &tempfile::TempDir) -> GpuInventory {
    GpuInventory::open(&DataLayout::new(dir.path()))
}

fn driver(count: u16) -> ProbeUpdate {
    ProbeUpdate::Driver(DriverInfo {
        gpus: count,
        ..DriverInfo::default()
    })
}

fn identified(index: u16, uuid: &str) -> ProbeUpdate {
    ProbeUpdate::Gpu(GpuIdentity {
        index,
        uuid: uuid.into(),
        name: "NVIDIA H100".into(),
        ..GpuIdentity::default()
    })
}

fn reading(index: u16, condition: GpuCondition) -> ProbeUpdate {
    ProbeUpdate::Reading {
        poll: 3,
        reading: Box::new(GpuReading {
            index,
            condition,
            memory: Some(GpuMemory {
                used_bytes: 5,
                ..GpuMemory::default()
            }),
            ..GpuReading::default()
        }),
    }
}

fn hanging(index: u16) -> ProbeUpdate {
    ProbeUpdate::Hanging(vec![PendingCall {
        index: Some(index),
        call: "nvmlX".into(),
        for_ms: 9_000,
    }])
}

fn started() -> ProbeUpdate {
    ProbeUpdate::Started {
        pid: 1,
        restarts: 0,
        without: Vec::new(),
    }
}

fn uuids(gpus: &GpuInventory) -> Vec<&str> {
    gpus.advertised
        .iter()
        .map(|gpu| gpu.uuid.as_str())
        .collect()
}

fn conditions(gpus: &GpuInventory) -> Vec<GpuCondition> {
    gpus.slots.iter().map(|gpu| gpu.condition).collect()
}

#[test]
fn gpus_are_advertised_once_all_are_accounted_for() {
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = open_inventory(&dir);
    for update in [started(), driver(3), identified(2, "c"), identified(0, "a")] {
        assert!(!gpus.on_update(update).advertised_changed);
    }
    // GPU 1 hangs before it is identified: it gets a slot, but takes no tasks.
    assert!(gpus.on_update(hanging(1)).advertised_changed);
    assert_eq!(uuids(&gpus), ["a", "", "c"]);
    assert_eq!(conditions(&gpus)[1], GpuCondition::Unresponsive);
    assert!(gpus.on_update(identified(1, "b")).advertised_changed);
    assert_eq!(uuids(&gpus), ["a", "b", "c"]);
}

#[test]
fn unopenable_gpu_is_reported_lost() {
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = open_inventory(&dir);
    for update in [started(), driver(3), identified(0, "a"), identified(2, "c")] {
        gpus.on_update(update);
    }
    let outcome = gpus.on_update(reading(1, GpuCondition::Lost));
    assert!(outcome.advertised_changed);
    let lost = outcome.inputs.iter().any(|input| {
        matches!(input, AgentInput::GpuObserved { gpu: 1, observation: fact } if fact.condition == GpuCondition::Lost)
    });
    assert!(lost, "{outcome:?}");
    // The condition is reported again only when it changes.
    assert!(
        gpus.on_update(reading(1, GpuCondition::Lost))
            .inputs
            .is_empty()
    );
    gpus.on_update(reading(1, GpuCondition::ResetRequired));
    assert_eq!(conditions(&gpus)[1], GpuCondition::ResetRequired);
    gpus.on_update(identified(1, "b"));
    gpus.on_update(reading(1, GpuCondition::Answering));
    assert_eq!(conditions(&gpus)[1], GpuCondition::Answering);
    assert_eq!(uuids(&gpus), ["a", "b", "c"]);
}

#[test]
fn indices_survive_restart_and_missing_gpu_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let mut before = open_inventory(&dir);
    for update in [started(), driver(2), identified(0, "a"), identified(1, "b")] {
        before.on_update(update);
    }
    let mut after = open_inventory(&dir);
    assert_eq!(uuids(&after), ["a", "b"]);
    after.on_update(started());
    after.on_update(driver(1));
    let outcome = after.on_update(identified(0, "b"));
    assert!(!outcome.advertised_changed);
    assert_eq!(
        conditions(&after),
        [GpuCondition::Lost, GpuCondition::Unknown]
    );
    let Some(AgentInput::GpuObserved {
        gpu: 0,
        observation: fact,
    }) = outcome.inputs.first()
    else {
        panic!("{outcome:?}");
    };
    assert_eq!(fact.condition, GpuCondition::Lost);
}

#[test]
fn saved_gpu_that_hangs_at_startup_is_unresponsive() {
    let dir = tempfile::tempdir().unwrap();
    let mut before = open_inventory(&dir);
    for update in [started(), driver(2), identified(0, "a"), identified(1, "b")] {
        before.on_update(update);
    }
    let mut after = open_inventory(&dir);
    for update in [started(), driver(2), identified(0, "a")] {
        let inputs = after.on_update(update).inputs;
        assert!(
            !inputs
                .iter()
                .any(|input| matches!(input, AgentInput::GpuObserved { .. }))
        );
    }
    let outcome = after.on_update(hanging(1));
    let Some(AgentInput::GpuObserved {
        gpu: 1,
        observation: fact,
    }) = outcome.inputs.first()
    else {
        panic!("{outcome:?}");
    };
    assert_eq!(fact.condition, GpuCondition::Unresponsive);
    assert!(after.on_update(hanging(1)).inputs.is_empty(), "told once");
    assert_eq!(after.slots[1].hangs, 1);
    after.on_update(identified(1, "b"));
    after.on_update(reading(1, GpuCondition::Answering));
    assert_eq!(after.slots[1].condition, GpuCondition::Answering);
}

#[test]
fn hang_clears_reading_and_next_reading_ends_hang() {
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = open_inventory(&dir);
    for update in [started(), driver(2), identified(0, "a"), identified(1, "b")] {
        gpus.on_update(update);
    }
    gpus.on_update(reading(0, GpuCondition::Answering));
    gpus.on_update(reading(1, GpuCondition::Answering));
    let outcome = gpus.on_update(hanging(1));
    assert_eq!(outcome.inputs.len(), 1);
    assert_eq!(
        conditions(&gpus),
        [GpuCondition::Answering, GpuCondition::Unresponsive]
    );
    assert!(gpus.slots[1].reading.is_none() && gpus.slots[0].reading.is_some());
    // A hang that every heartbeat repeats counts once.
    assert!(gpus.on_update(hanging(1)).inputs.is_empty());
    assert_eq!(gpus.slots[1].hangs, 1);
    gpus.on_update(reading(1, GpuCondition::Answering));
    assert_eq!(conditions(&gpus), [GpuCondition::Answering; 2]);
    let silent = ProbeUpdate::Silent {
        reason: "gone".into(),
    };
    assert_eq!(gpus.on_update(silent).inputs.len(), 2);
    assert_eq!(conditions(&gpus), [GpuCondition::Unresponsive; 2]);
}

#[test]
fn processes_are_matched_by_their_directory() {
    let dir = tempfile::tempdir().unwrap();
    let gpus = open_inventory(&dir);
    let key = TaskKey {
        job: JobId(7),
        epoch: Epoch(2),
        rank: Rank(3),
    };
    let tasks = dir.path().join("tasks");
    for (relative, expected) in [
        ("7/2/3", Some(key)),
        ("7/2/3/scratch", Some(key)),
        ("7/2", None),
        ("x/2/3", None),
    ] {
        let path = tasks.join(relative);
        assert_eq!(
            gpus.task_for_dir(path.to_str().unwrap()),
            expected,
            "{relative}"
        );
    }
    assert_eq!(gpus.task_for_dir("/elsewhere/7/2/3"), None);
}

#[test]
fn xids_are_counted_by_number() {
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = open_inventory(&dir);
    for update in [started(), driver(1), identified(0, "a")] {
        gpus.on_update(update);
    }
    for xid in [79, 31, 31] {
        gpus.on_update(ProbeUpdate::Xid(GpuXid {
            index: 0,
            at_ms: 0,
            xid,
        }));
    }
    assert_eq!(gpus.slots[0].last_xid, Some(31));
    assert_eq!(gpus.slots[0].xids, BTreeMap::from([(31, 2), (79, 1)]));
}

#[test]
fn kill_requires_matching_start_time() {
    let mut child = std::process::Command::new("sleep")
        .arg("60")
        .spawn()
        .unwrap();
    let (_, start) = parent_and_start(child.id()).unwrap();
    assert!(!kill_if_same_process(child.id(), start + 1));
    assert!(child.try_wait().unwrap().is_none());
    assert!(kill_if_same_process(child.id(), start));
    assert!(!child.wait().unwrap().success());
}

/// Feeds rounds of (links up, MIG enabled) readings, and returns each GPU's (expected, up) link counts from the last
/// round.
fn reported_links(gpus: &mut GpuInventory, polls: &[&[(u32, bool)]]) -> Vec<Option<(u64, u64)>> {
    let mut reported = Vec::new();
    for poll in polls {
        reported.clear();
        for (index, (up, mig)) in poll.iter().enumerate() {
            let update = ProbeUpdate::Reading {
                poll: 3,
                reading: Box::new(GpuReading {
                    index: u16::try_from(index).unwrap(),
                    condition: GpuCondition::Answering,
                    nvlink: Some(GpuNvlink {
                        links: 18,
                        up: *up,
                        ..GpuNvlink::default()
                    }),
                    mig: Some(GpuMig {
                        enabled: *mig,
                        ..GpuMig::default()
                    }),
                    ..GpuReading::default()
                }),
            };
            let digest = gpus
                .on_update(update)
                .inputs
                .into_iter()
                .find_map(|i| match i {
                    AgentInput::GpuObserved {
                        observation: fact, ..
                    } => fact.digest,
                    _ => None,
                });
            let digest = digest.unwrap();
            reported.push(digest.nvlinks.zip(digest.nvlinks_up));
        }
    }
    reported
}

#[test]
fn unconnected_nvlinks_are_not_reported_down() {
    let whole = false;
    let partitioned = true;
    for (polls, expected, case) in [
        (
            vec![[(0, whole); 2]; 2],
            [None; 2],
            "cards without a bridge",
        ),
        (
            vec![[(12, whole); 2]; 2],
            [Some((12, 12)); 2],
            "bridges for 12 of 18 links",
        ),
        (
            vec![[(18, whole); 2], [(18, whole), (17, whole)]],
            [Some((18, 18)), Some((18, 17))],
            "one that went down",
        ),
        (
            vec![[(18, whole), (17, whole)]; 2],
            [Some((18, 18)), Some((18, 17))],
            "one that was down before the agent started",
        ),
        (
            vec![[(18, whole); 2], [(0, whole); 2]],
            [Some((18, 0)); 2],
            "all of them went down",
        ),
        (
            vec![
                [(18, whole); 2],
                [(0, partitioned), (0, whole)],
                [(0, partitioned), (0, whole)],
            ],
            [None; 2],
            "partitioned, and its neighbour",
        ),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut gpus = open_inventory(&dir);
        for update in [started(), driver(2), identified(0, "a"), identified(1, "b")] {
            gpus.on_update(update);
        }
        let polls: Vec<&[(u32, bool)]> = polls.iter().map(|poll| &poll[..]).collect();
        assert_eq!(reported_links(&mut gpus, &polls), expected, "{case}");
    }
}

fn path(a: u16, b: u16) -> GpuPath {
    GpuPath {
        a,
        b,
        nvlink: true,
        pcie: None,
    }
}

/// Three GPUs, each joined to the others by NVLink.
fn nvlinked_inventory(dir: &tempfile::TempDir) -> GpuInventory {
    let mut gpus = open_inventory(dir);
    for update in [started(), driver(3)] {
        gpus.on_update(update);
    }
    for (index, uuid) in [(0, "a"), (1, "b"), (2, "c")] {
        gpus.on_update(identified(index, uuid));
    }
    gpus.on_update(ProbeUpdate::Paths(vec![path(0, 1), path(0, 2), path(1, 2)]));
    for index in 0..3 {
        gpus.on_update(reading(index, GpuCondition::Answering));
    }
    gpus
}

fn started_without(without: &[u16]) -> ProbeUpdate {
    ProbeUpdate::Started {
        pid: 2,
        restarts: 1,
        without: without.to_vec(),
    }
}

#[test]
fn released_gpu_stays_advertised() {
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = nvlinked_inventory(&dir);
    let offer = gpus.advertised.clone();
    let mut changed = gpus.on_update(started_without(&[1])).advertised_changed;
    for update in [
        driver(3),
        identified(0, "a"),
        identified(2, "c"),
        ProbeUpdate::Paths(vec![path(0, 2)]),
        reading(0, GpuCondition::Answering),
    ] {
        changed |= gpus.on_update(update).advertised_changed;
    }
    assert!(!changed && gpus.is_complete());
    assert_eq!(gpus.advertised, offer);
    use GpuCondition::{Answering, ResetRequired};
    assert_eq!(conditions(&gpus), [Answering, ResetRequired, Answering]);
}

#[test]
fn gpus_released_in_succession_keep_their_links() {
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = nvlinked_inventory(&dir);
    let offer = gpus.advertised.clone();
    // The second probe is replaced before it has reported any paths.
    for update in [
        started_without(&[1]),
        driver(3),
        identified(0, "a"),
        identified(2, "c"),
        started_without(&[1, 2]),
        driver(3),
        identified(0, "a"),
        ProbeUpdate::Paths(Vec::new()),
    ] {
        assert!(!gpus.on_update(update).advertised_changed);
    }
    assert_eq!(gpus.advertised, offer);
}

#[test]
fn released_gpu_keeps_its_recovery_action() {
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = nvlinked_inventory(&dir);
    let ProbeUpdate::Reading { poll, mut reading } = reading(1, GpuCondition::ResetRequired) else {
        unreachable!();
    };
    reading.recovery_action = Some(2);
    let reported = |outcome: InventoryOutcome| {
        let digest = outcome.inputs.into_iter().find_map(|input| match input {
            AgentInput::GpuObserved {
                gpu: 1,
                observation: fact,
            } => fact.digest,
            _ => None,
        });
        let digest = digest.unwrap();
        (digest.condition, digest.recovery_action)
    };
    let restart = (GpuCondition::ResetRequired, Some(2));
    assert_eq!(
        reported(gpus.on_update(ProbeUpdate::Reading { poll, reading })),
        restart
    );
    assert_eq!(reported(gpus.on_update(started_without(&[1]))), restart);
    // The next probe is silent, and replaced.
    let silent = ProbeUpdate::Silent {
        reason: "gone".into(),
    };
    let unresponsive = (GpuCondition::Unresponsive, None);
    assert_eq!(reported(gpus.on_update(silent)), unresponsive);
    assert_eq!(reported(gpus.on_update(started_without(&[1]))), restart);
}

#[test]
fn new_inventory_is_not_known_until_topology_arrives() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = open_inventory(&dir);
    for update in [started(), driver(2), identified(0, "a"), identified(1, "b")] {
        first.on_update(update);
    }
    assert!(!first.is_known());
    first.on_update(ProbeUpdate::Paths(Vec::new()));
    assert!(first.is_known());
    assert!(open_inventory(&dir).is_known());
}

#[test]
fn instances_that_were_repartitioned_are_not_lost() {
    let partitioned = |uuids: &[&str]| {
        let instance = |uuid: &&str| berth_agent_core::telemetry::MigDevice {
            uuid: (*uuid).to_owned(),
            profile: "1g.10gb".to_owned(),
            ..Default::default()
        };
        ProbeUpdate::Gpu(GpuIdentity {
            uuid: "a".to_owned(),
            instances: uuids.iter().map(instance).collect(),
            ..GpuIdentity::default()
        })
    };
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = open_inventory(&dir);
    for update in [
        started(),
        driver(2),
        partitioned(&["MIG-1"]),
        identified(1, "b"),
    ] {
        gpus.on_update(update);
    }
    let uuids = |gpus: &GpuInventory| {
        gpus.advertised
            .iter()
            .map(|gpu| gpu.uuid.clone())
            .collect::<Vec<_>>()
    };
    gpus.set_pinned(2);
    let inputs = gpus.on_update(partitioned(&["MIG-2"])).inputs;
    assert_eq!(uuids(&gpus), ["MIG-1", "b", "MIG-2"]);
    assert!(inputs.iter().any(
        |input| matches!(input, AgentInput::GpuObserved { gpu: 0, observation: fact }
        if fact.condition == GpuCondition::Answering && fact.unusable_reason.is_some())
    ));
    gpus.set_pinned(0);
    assert_eq!(uuids(&gpus), ["b", "MIG-2"]);
}
