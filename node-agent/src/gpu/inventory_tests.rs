use super::*;
use crate::gpu::protocol::Waiting;
use berth_agent_core::telemetry::{GpuMemory, GpuMig, GpuNvlink, GpuXid};

fn gpus(dir: &tempfile::TempDir) -> Gpus {
    Gpus::open(&Layout::new(dir.path()))
}

fn driver(count: u16) -> News {
    News::Driver(Driver {
        gpus: count,
        ..Driver::default()
    })
}

fn found(index: u16, uuid: &str) -> News {
    News::Gpu(GpuIdentity {
        index,
        uuid: uuid.into(),
        name: "NVIDIA H100".into(),
        ..GpuIdentity::default()
    })
}

fn reading(index: u16, condition: GpuCondition) -> News {
    News::Reading {
        look: 3,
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

fn hanging(index: u16) -> News {
    News::Hanging(vec![Waiting {
        index: Some(index),
        call: "nvmlX".into(),
        for_ms: 9_000,
    }])
}

fn started() -> News {
    News::Started {
        pid: 1,
        restarts: 0,
        without: Vec::new(),
    }
}

fn uuids(gpus: &Gpus) -> Vec<&str> {
    gpus.offer.iter().map(|gpu| gpu.uuid.as_str()).collect()
}

fn conditions(gpus: &Gpus) -> Vec<GpuCondition> {
    gpus.gpus.iter().map(|gpu| gpu.condition).collect()
}

#[test]
fn the_offer_waits_until_all_are_heard_of() {
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = gpus(&dir);
    for news in [started(), driver(3), found(2, "c"), found(0, "a")] {
        assert!(!gpus.on_news(news).offer_changed);
    }
    // The second one hangs before its name is known: it has a place, and takes no tasks.
    assert!(gpus.on_news(hanging(1)).offer_changed);
    assert_eq!(uuids(&gpus), ["a", "", "c"]);
    assert_eq!(conditions(&gpus)[1], GpuCondition::Unresponsive);
    assert!(gpus.on_news(found(1, "b")).offer_changed);
    assert_eq!(uuids(&gpus), ["a", "b", "c"]);
}

#[test]
fn a_gpu_that_cannot_be_opened_is_shown_as_lost() {
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = gpus(&dir);
    for news in [started(), driver(3), found(0, "a"), found(2, "c")] {
        gpus.on_news(news);
    }
    let outcome = gpus.on_news(reading(1, GpuCondition::Lost));
    assert!(outcome.offer_changed);
    let lost = outcome.inputs.iter().any(|input| {
        matches!(input, Input::Gpu { gpu: 1, fact } if fact.condition == GpuCondition::Lost)
    });
    assert!(lost, "{outcome:?}");
    // Told once, and again once it is another trouble.
    assert!(
        gpus.on_news(reading(1, GpuCondition::Lost))
            .inputs
            .is_empty()
    );
    gpus.on_news(reading(1, GpuCondition::ResetRequired));
    assert_eq!(conditions(&gpus)[1], GpuCondition::ResetRequired);
    gpus.on_news(found(1, "b"));
    gpus.on_news(reading(1, GpuCondition::Answering));
    assert_eq!(conditions(&gpus)[1], GpuCondition::Answering);
    assert_eq!(uuids(&gpus), ["a", "b", "c"]);
}

#[test]
fn numbers_outlive_the_agent_and_what_is_missing_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let mut before = gpus(&dir);
    for news in [started(), driver(2), found(0, "a"), found(1, "b")] {
        before.on_news(news);
    }
    let mut after = gpus(&dir);
    assert_eq!(uuids(&after), ["a", "b"]);
    after.on_news(started());
    after.on_news(driver(1));
    let outcome = after.on_news(found(0, "b"));
    assert!(!outcome.offer_changed);
    assert_eq!(
        conditions(&after),
        [GpuCondition::Lost, GpuCondition::Unknown]
    );
    let Some(Input::Gpu { gpu: 0, fact }) = outcome.inputs.first() else {
        panic!("{outcome:?}");
    };
    assert_eq!(fact.condition, GpuCondition::Lost);
}

#[test]
fn a_remembered_gpu_that_hangs_from_the_start_is_unresponsive() {
    let dir = tempfile::tempdir().unwrap();
    let mut before = gpus(&dir);
    for news in [started(), driver(2), found(0, "a"), found(1, "b")] {
        before.on_news(news);
    }
    let mut after = gpus(&dir);
    for news in [started(), driver(2), found(0, "a")] {
        let inputs = after.on_news(news).inputs;
        assert!(
            !inputs
                .iter()
                .any(|input| matches!(input, Input::Gpu { .. }))
        );
    }
    let outcome = after.on_news(hanging(1));
    let Some(Input::Gpu { gpu: 1, fact }) = outcome.inputs.first() else {
        panic!("{outcome:?}");
    };
    assert_eq!(fact.condition, GpuCondition::Unresponsive);
    assert!(after.on_news(hanging(1)).inputs.is_empty(), "told once");
    assert_eq!(after.gpus[1].hangs, 1);
    after.on_news(found(1, "b"));
    after.on_news(reading(1, GpuCondition::Answering));
    assert_eq!(after.gpus[1].condition, GpuCondition::Answering);
}

#[test]
fn a_hang_takes_the_reading_away_and_a_reading_ends_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = gpus(&dir);
    for news in [started(), driver(2), found(0, "a"), found(1, "b")] {
        gpus.on_news(news);
    }
    gpus.on_news(reading(0, GpuCondition::Answering));
    gpus.on_news(reading(1, GpuCondition::Answering));
    let outcome = gpus.on_news(hanging(1));
    assert_eq!(outcome.inputs.len(), 1);
    assert_eq!(
        conditions(&gpus),
        [GpuCondition::Answering, GpuCondition::Unresponsive]
    );
    assert!(gpus.gpus[1].reading.is_none() && gpus.gpus[0].reading.is_some());
    // The same hang, told again with each beat, is one hang.
    assert!(gpus.on_news(hanging(1)).inputs.is_empty());
    assert_eq!(gpus.gpus[1].hangs, 1);
    gpus.on_news(reading(1, GpuCondition::Answering));
    assert_eq!(conditions(&gpus), [GpuCondition::Answering; 2]);
    let silent = News::Silent { why: "gone".into() };
    assert_eq!(gpus.on_news(silent).inputs.len(), 2);
    assert_eq!(conditions(&gpus), [GpuCondition::Unresponsive; 2]);
}

#[test]
fn processes_are_matched_by_their_directory() {
    let dir = tempfile::tempdir().unwrap();
    let gpus = gpus(&dir);
    let key = TaskKey {
        job: JobId(7),
        epoch: Epoch(2),
        rank: Rank(3),
    };
    let tasks = dir.path().join("tasks");
    for (below, expected) in [
        ("7/2/3", Some(key)),
        ("7/2/3/scratch", Some(key)),
        ("7/2", None),
        ("x/2/3", None),
    ] {
        let path = tasks.join(below);
        assert_eq!(gpus.task_of(path.to_str().unwrap()), expected, "{below}");
    }
    assert_eq!(gpus.task_of("/elsewhere/7/2/3"), None);
}

#[test]
fn xids_are_counted_by_number() {
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = gpus(&dir);
    for news in [started(), driver(1), found(0, "a")] {
        gpus.on_news(news);
    }
    for xid in [79, 31, 31] {
        gpus.on_news(News::Xid(GpuXid {
            index: 0,
            at_ms: 0,
            xid,
        }));
    }
    assert_eq!(gpus.gpus[0].last_xid, Some(31));
    assert_eq!(gpus.gpus[0].xids, BTreeMap::from([(31, 2), (79, 1)]));
}

#[test]
fn only_the_process_that_was_seen_is_ended() {
    let mut child = std::process::Command::new("sleep")
        .arg("60")
        .spawn()
        .unwrap();
    let (_, start) = parent_and_start(child.id()).unwrap();
    assert!(!end_process(child.id(), start + 1));
    assert!(child.try_wait().unwrap().is_none());
    assert!(end_process(child.id(), start));
    assert!(!child.wait().unwrap().success());
}

/// What the leader is told of the links of each GPU, after each look at all of them.
fn links(gpus: &mut Gpus, looks: &[&[(u32, bool)]]) -> Vec<Option<(u64, u64)>> {
    let mut told = Vec::new();
    for look in looks {
        told.clear();
        for (index, (up, mig)) in look.iter().enumerate() {
            let news = News::Reading {
                look: 3,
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
            let digest = gpus.on_news(news).inputs.into_iter().find_map(|i| match i {
                Input::Gpu { fact, .. } => fact.digest,
                _ => None,
            });
            let digest = digest.unwrap();
            told.push(digest.nvlinks.zip(digest.nvlinks_up));
        }
    }
    told
}

#[test]
fn links_that_lead_nowhere_are_not_missed() {
    let (whole, parts) = (false, true);
    for (looks, told, what) in [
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
                [(0, parts), (0, whole)],
                [(0, parts), (0, whole)],
            ],
            [None; 2],
            "partitioned, and its neighbour",
        ),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut gpus = gpus(&dir);
        for news in [started(), driver(2), found(0, "a"), found(1, "b")] {
            gpus.on_news(news);
        }
        let looks: Vec<&[(u32, bool)]> = looks.iter().map(|look| &look[..]).collect();
        assert_eq!(links(&mut gpus, &looks), told, "{what}");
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
fn joined(dir: &tempfile::TempDir) -> Gpus {
    let mut gpus = gpus(dir);
    for news in [started(), driver(3)] {
        gpus.on_news(news);
    }
    for (index, uuid) in [(0, "a"), (1, "b"), (2, "c")] {
        gpus.on_news(found(index, uuid));
    }
    gpus.on_news(News::Paths(vec![path(0, 1), path(0, 2), path(1, 2)]));
    for index in 0..3 {
        gpus.on_news(reading(index, GpuCondition::Answering));
    }
    gpus
}

fn started_without(without: &[u16]) -> News {
    News::Started {
        pid: 2,
        restarts: 1,
        without: without.to_vec(),
    }
}

#[test]
fn what_is_known_of_a_gpu_stays_while_it_is_let_go() {
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = joined(&dir);
    let offer = gpus.offer.clone();
    let mut changed = gpus.on_news(started_without(&[1])).offer_changed;
    for news in [
        driver(3),
        found(0, "a"),
        found(2, "c"),
        News::Paths(vec![path(0, 2)]),
        reading(0, GpuCondition::Answering),
    ] {
        changed |= gpus.on_news(news).offer_changed;
    }
    assert!(!changed && gpus.complete());
    assert_eq!(gpus.offer, offer);
    use GpuCondition::{Answering, ResetRequired};
    assert_eq!(conditions(&gpus), [Answering, ResetRequired, Answering]);
}

#[test]
fn gpus_that_are_let_go_of_one_after_the_other_keep_their_links() {
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = joined(&dir);
    let offer = gpus.offer.clone();
    // The second probe is replaced before it has told any paths.
    for news in [
        started_without(&[1]),
        driver(3),
        found(0, "a"),
        found(2, "c"),
        started_without(&[1, 2]),
        driver(3),
        found(0, "a"),
        News::Paths(Vec::new()),
    ] {
        assert!(!gpus.on_news(news).offer_changed);
    }
    assert_eq!(gpus.offer, offer);
}

#[test]
fn a_gpu_that_is_let_go_of_still_waits_for_what_its_driver_advised() {
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = joined(&dir);
    let News::Reading { look, mut reading } = reading(1, GpuCondition::ResetRequired) else {
        unreachable!();
    };
    reading.recovery_action = Some(2);
    let told = |outcome: Outcome| {
        let digest = outcome.inputs.into_iter().find_map(|input| match input {
            Input::Gpu { gpu: 1, fact } => fact.digest,
            _ => None,
        });
        let digest = digest.unwrap();
        (digest.condition, digest.recovery_action)
    };
    let restart = (GpuCondition::ResetRequired, Some(2));
    assert_eq!(told(gpus.on_news(News::Reading { look, reading })), restart);
    assert_eq!(told(gpus.on_news(started_without(&[1]))), restart);
    // The next probe is silent, and replaced.
    let silent = News::Silent { why: "gone".into() };
    let unresponsive = (GpuCondition::Unresponsive, None);
    assert_eq!(told(gpus.on_news(silent)), unresponsive);
    assert_eq!(told(gpus.on_news(started_without(&[1]))), restart);
}

#[test]
fn a_first_offer_is_not_known_before_its_links() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = gpus(&dir);
    for news in [started(), driver(2), found(0, "a"), found(1, "b")] {
        first.on_news(news);
    }
    assert!(!first.is_known());
    first.on_news(News::Paths(Vec::new()));
    assert!(first.is_known());
    assert!(gpus(&dir).is_known());
}

#[test]
fn instances_that_were_repartitioned_are_not_lost() {
    let partitioned = |uuids: &[&str]| {
        let instance = |uuid: &&str| berth_agent_core::telemetry::MigDevice {
            uuid: (*uuid).to_owned(),
            profile: "1g.10gb".to_owned(),
            ..Default::default()
        };
        News::Gpu(GpuIdentity {
            uuid: "a".to_owned(),
            instances: uuids.iter().map(instance).collect(),
            ..GpuIdentity::default()
        })
    };
    let dir = tempfile::tempdir().unwrap();
    let mut gpus = gpus(&dir);
    for news in [started(), driver(2), partitioned(&["MIG-1"]), found(1, "b")] {
        gpus.on_news(news);
    }
    let uuids = |gpus: &Gpus| Vec::from_iter(gpus.offer.iter().map(|gpu| gpu.uuid.clone()));
    gpus.pin(2);
    let inputs = gpus.on_news(partitioned(&["MIG-2"])).inputs;
    assert_eq!(uuids(&gpus), ["MIG-1", "b", "MIG-2"]);
    assert!(
        inputs
            .iter()
            .any(|input| matches!(input, Input::Gpu { gpu: 0, fact }
        if fact.condition == GpuCondition::Answering && fact.refusal.is_some()))
    );
    gpus.pin(0);
    assert_eq!(uuids(&gpus), ["b", "MIG-2"]);
}
