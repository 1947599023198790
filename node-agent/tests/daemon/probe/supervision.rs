//! The agent's side: probes that are silent or hang are replaced, and somebody knows.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_agent::gpu::supervisor::{Looks, News, Settings, start};
use berth_fake_nvml::Stage;
use berth_fake_nvml::playback::device_file;
use berth_fake_nvml::scenario::{Hang, Scenario};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::harness::{DEADLINE, PROGRAM, Probe, with_scenario};

struct Watched {
    dir: TempDir,
    stage: Stage,
    looks: Looks,
    news: UnboundedReceiver<News>,
}

impl Watched {
    fn start(scenario: &Scenario) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut stage = Stage::new(dir.path());
        stage.play(scenario).unwrap();
        let (program, library) = (with_scenario(&dir, &stage), berth_fake_nvml::library());
        Self::with(dir, stage, program, library.ok())
    }

    fn with(dir: TempDir, stage: Stage, program: PathBuf, library: Option<PathBuf>) -> Self {
        let settings = Settings {
            program,
            library,
            tasks_dir: dir.path().join("tasks"),
            // A GPU that was let go of is looked at every 30 intervals: more than once within the deadline.
            interval: Duration::from_millis(20),
            deadline: Duration::from_millis(1_500),
            host_root: dir.path().into(),
            sysfs: "/nowhere".into(),
        };
        let (sender, news) = unbounded_channel();
        let looks = start(settings, move |n| drop(sender.send(n)));
        Self {
            dir,
            stage,
            looks,
            news,
        }
    }

    /// On the library with scenarios, and on the machine's own if it has one.
    fn everywhere() -> Vec<Self> {
        let mut all = vec![Self::start(&Scenario::healthy(2))];
        if Probe::real().is_some() {
            let dir = tempfile::tempdir().unwrap();
            let stage = Stage::new(dir.path());
            all.push(Self::with(dir, stage, PROGRAM.into(), None));
        }
        all
    }

    async fn until<T>(&mut self, what: &str, mut test: impl FnMut(News) -> Option<T>) -> T {
        let found = async {
            loop {
                let news = self.news.recv().await.expect("it is watched");
                if let Some(found) = test(news) {
                    return found;
                }
            }
        };
        let found = tokio::time::timeout(DEADLINE, found).await;
        found.unwrap_or_else(|_| panic!("in vain: {what}"))
    }

    async fn started(&mut self) -> (u32, u64) {
        self.until("a start", |news| match news {
            News::Started { pid, restarts, .. } => Some((pid, restarts)),
            _ => None,
        })
        .await
    }

    async fn reading(&mut self, index: u16) -> u64 {
        self.until("a reading", |news| match news {
            News::Reading { look, reading } if reading.index == index => Some(look),
            _ => None,
        })
        .await
    }
}

fn pid(number: u32) -> Pid {
    Pid::from_raw(i32::try_from(number).unwrap()).unwrap()
}

fn alive(number: u32) -> bool {
    std::path::Path::new(&format!("/proc/{number}")).exists()
}

#[tokio::test]
async fn the_operators_driver_is_picked_up_and_released() {
    let dir = tempfile::tempdir().unwrap();
    let libraries = dir.path().join("run/nvidia/driver/usr/lib64");
    let ready = dir.path().join("run/nvidia/validations/.driver-ctr-ready");
    std::fs::create_dir_all(&libraries).unwrap();
    std::fs::create_dir_all(ready.parent().unwrap()).unwrap();
    let library = berth_fake_nvml::library().unwrap();
    std::fs::copy(library, libraries.join("libnvidia-ml.so.1")).unwrap();
    let mut stage = Stage::new(dir.path());
    stage.play(&Scenario::healthy(1)).unwrap();
    let program = with_scenario(&dir, &stage);
    let mut watched = Watched::with(dir, stage, program, None);
    watched.started().await;
    std::fs::write(&ready, "").unwrap();
    let (holder, _) = watched.started().await;
    watched.reading(0).await;
    std::fs::remove_file(&ready).unwrap();
    watched.started().await;
    assert!(!alive(holder));
}

#[tokio::test]
async fn a_silent_probe_is_killed_and_another_one_reads_on() {
    for watched in Watched::everywhere() {
        silent(watched).await;
    }
}

async fn silent(mut watched: Watched) {
    let (first, restarts) = watched.started().await;
    assert_eq!(restarts, 0);
    watched.reading(0).await;
    watched.looks.ask(5);
    kill_process(pid(first), Signal::STOP).unwrap();
    let why = watched
        .until("silence", |news| match news {
            News::Silent { why } => Some(why),
            _ => None,
        })
        .await;
    assert!(why.contains("silent for 1.5s"), "{why}");
    assert!(!alive(first));
    let (second, restarts) = watched.started().await;
    assert_ne!(second, first);
    assert_eq!(restarts, 1);
    // What was asked of the one before is asked again.
    while watched.reading(0).await < 5 {}
}

#[tokio::test]
async fn a_hanging_call_is_told_and_the_probe_replaced() {
    let mut scenario = Scenario::healthy(2);
    let mut watched = Watched::start(&scenario);
    let (first, _) = watched.started().await;
    watched.reading(0).await;
    watched.reading(1).await;
    scenario.hang = vec![Hang {
        call: "*".into(),
        gpu: Some(1),
        from: 0.0,
        until: None,
    }];
    watched.stage.play(&scenario).unwrap();
    let calls = watched
        .until("the hang", |news| match news {
            News::Hanging(calls) => Some(calls),
            _ => None,
        })
        .await;
    assert!(calls.iter().any(|call| call.index == Some(1)), "{calls:?}");
    let (second, _) = watched.started().await;
    assert!(!alive(first) && second != first);
    // The other GPU is read by the new one, too.
    watched.reading(0).await;
    scenario.hang.clear();
    watched.stage.play(&scenario).unwrap();
    watched.reading(1).await;
}

#[tokio::test]
async fn a_driver_that_comes_later_is_found() {
    let mut scenario = Scenario::healthy(1);
    scenario.driver_loaded = false;
    let mut watched = Watched::start(&scenario);
    let why = watched
        .until("silence", |news| match news {
            News::Silent { why } => Some(why),
            _ => None,
        })
        .await;
    assert!(why.contains("driver is not loaded"), "{why}");
    scenario.driver_loaded = true;
    watched.stage.play(&scenario).unwrap();
    watched.reading(0).await;
}

#[tokio::test]
async fn nobody_is_left_when_nobody_wants_readings() {
    for mut watched in Watched::everywhere() {
        let (first, _) = watched.started().await;
        watched.reading(0).await;
        let Watched {
            looks,
            mut news,
            dir: _dir,
            ..
        } = watched;
        drop(looks);
        let closed = async { while news.recv().await.is_some() {} };
        tokio::time::timeout(DEADLINE, closed).await.unwrap();
        assert!(!alive(first));
    }
}

/// Processes that have a GPU's device file open.
fn holders(file: &Path) -> Vec<String> {
    let file = file.canonicalize().unwrap();
    let has_it = |process: &PathBuf| {
        let open = std::fs::read_dir(process.join("fd"));
        let mut links = open.into_iter().flatten().flatten();
        links.any(|link| std::fs::read_link(link.path()).is_ok_and(|to| to == file))
    };
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    let holders = processes.map(|process| process.path()).filter(has_it);
    holders.map(|path| path.display().to_string()).collect()
}

#[tokio::test]
async fn a_gpu_that_is_to_be_reset_is_let_go_of_until_it_was() {
    let mut scenario = Scenario::healthy(2);
    let mut watched = Watched::start(&scenario);
    let file = |gpu| device_file(watched.stage.file(), gpu);
    let files = [file(0), file(1)];
    watched.reading(1).await;
    assert_eq!(holders(&files[1]).len(), 1);
    scenario.set(1, "recovery_action", 1.0);
    watched.stage.play(&scenario).unwrap();
    let without = |news| match news {
        News::Started { without, .. } => Some(without),
        _ => None,
    };
    assert_eq!(watched.until("another probe", without).await, [1]);
    watched.reading(0).await;
    assert_eq!(holders(&files[0]).len(), 1, "the other one is read on");
    // But for the moments in which somebody looks whether it was reset.
    let free = async {
        while !holders(&files[1]).is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE, free).await.unwrap();
    scenario.set(1, "recovery_action", 0.0);
    watched.stage.play(&scenario).unwrap();
    assert_eq!(watched.until("another probe", without).await, [0u16; 0]);
    watched.reading(1).await;
}
