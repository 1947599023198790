//! The socket that tasks report to (`docs/reference/task-socket.md`): one for the whole node, newline-delimited JSON.
//!
//! Which task speaks is told by the peer's environment (`BERTH_TASK_DIR`, read from `/proc` by the peer's process id),
//! else by what it says in its hello. Both only choose among the tasks of the account that the kernel names for the peer.

use std::collections::BTreeMap;
use std::path::PathBuf;

use berth_agent_core::{Input, ReportedCheckpoint, TaskMessage};
use berth_agent_protocol::Imports;
use berth_agent_protocol::standby::MAX_RECIPE_BYTES;
use berth_types::metric_series::{Figure, FigureReport};
use berth_types::{BatchReport, CheckpointFile, Membership, StepTimes, TaskKey, TaskProgress};
use rustix::process::Pid;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};

use crate::daemon::event::{Event, EventSender};
use crate::keeper::orphans::marked_task;
use crate::task::stacks::ByItself;

/// Longest line before the hello.
const MAX_HELLO_BYTES: usize = 1 << 20;
/// Longest line of a task: the report of a checkpoint of 100,000 files.
const MAX_LINE_BYTES: usize = 64 << 20;
/// So much of a line that cannot be read is looked at to tell what it was.
const HEAD_BYTES: usize = 4096;
/// Version of the protocol.
const VERSION: u64 = 1;
/// Lines that may wait for a task that does not read; more closes its connection.
const OUTBOX: usize = 256;

/// Lines for one connection.
pub(crate) type Outbox = mpsc::Sender<String>;

#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum FromTask {
    Hello {
        version: u64,
        #[serde(default)]
        job: Option<Number>,
        #[serde(default)]
        epoch: Option<u32>,
        #[serde(default)]
        rank: Option<u32>,
        #[serde(default)]
        stack_signal: Option<i32>,
        #[serde(default)]
        shows_stacks: bool,
        #[serde(default)]
        from_standby: bool,
    },
    Membership {
        generation: u32,
        port: u16,
        #[serde(default)]
        survives: bool,
        #[serde(default)]
        pause_ms: u64,
    },
    Imports {
        python: String,
        recipe: String,
    },
    Progress {
        step: u64,
        #[serde(default)]
        samples: Option<u64>,
        #[serde(default)]
        loss: Option<f64>,
        #[serde(default)]
        step_ms: Option<f64>,
        #[serde(default)]
        times: Option<Times>,
        #[serde(default)]
        pause_ms: Option<u64>,
        #[serde(default)]
        balances: bool,
        #[serde(default)]
        batch: Option<BatchReport>,
    },
    Checkpoint {
        step: u64,
        path: String,
        files: Vec<CheckpointFile>,
        #[serde(default)]
        seconds: f64,
        #[serde(default)]
        shard: u32,
        #[serde(default = "one")]
        shards: u32,
        #[serde(default)]
        trains_on: bool,
    },
    Figures {
        /// Steps and values by name. JSON has `null` for what is not finite.
        points: BTreeMap<String, Vec<(u64, Option<f64>)>>,
    },
    NotResumed,
    #[serde(other)]
    Unknown,
}

/// What the task's steps took so far.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Times {
    total_ms: f64,
    compute_ms: f64,
    input_ms: f64,
    network_ms: f64,
    samples: u64,
}

fn one() -> u32 {
    1
}

/// Job ids are numbers; some languages send texts.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Number {
    Number(u64),
    Text(String),
}

#[derive(Debug, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum ToTask<'a> {
    Welcome {
        version: u64,
    },
    Ack {
        step: u64,
        accepted: bool,
        reason: &'a str,
    },
    Shares {
        from_step: u64,
        parts: &'a [u32],
    },
    CheckpointInterval {
        interval_ms: u64,
    },
    CheckpointRequest {
        deadline_ms: u64,
    },
    Generation {
        number: u32,
        rank: Option<usize>,
        world_size: usize,
        address: &'a str,
        port: u16,
        has_loss: bool,
        is_broken: bool,
    },
    ShowStacks,
    Stop {
        deadline_ms: u64,
        reason: &'a str,
    },
    Error {
        reason: &'a str,
    },
}

fn line(message: &ToTask<'_>) -> String {
    let mut text = serde_json::to_string(message).expect("plain data is JSON");
    text.push('\n');
    text
}

/// A message as a line; deadlines become what is left of them.
pub(crate) fn message_line(message: &TaskMessage, now_ms: u64) -> String {
    match message {
        TaskMessage::Ack {
            step,
            accepted,
            reason,
        } => line(&ToTask::Ack {
            step: *step,
            accepted: *accepted,
            reason,
        }),
        TaskMessage::Shares { from_step, parts } => line(&ToTask::Shares {
            from_step: *from_step,
            parts,
        }),
        TaskMessage::CheckpointInterval { interval_ms } => line(&ToTask::CheckpointInterval {
            interval_ms: *interval_ms,
        }),
        TaskMessage::SaveCheckpoint { deadline_ms } => line(&ToTask::CheckpointRequest {
            deadline_ms: deadline_ms.saturating_sub(now_ms),
        }),
        TaskMessage::Generation { rank, order } => line(&ToTask::Generation {
            number: order.number,
            rank: *rank,
            world_size: order.members.len(),
            address: &order.address,
            port: order.port,
            has_loss: order.has_loss,
            is_broken: order.is_broken,
        }),
        TaskMessage::ShowStacks => line(&ToTask::ShowStacks),
        TaskMessage::Stop {
            deadline_ms,
            reason,
        } => line(&ToTask::Stop {
            deadline_ms: deadline_ms.saturating_sub(now_ms),
            reason,
        }),
    }
}

/// Accepts connections for ever.
pub(crate) async fn serve(listener: UnixListener, tasks_dir: PathBuf, out: EventSender) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                tokio::spawn(connection(stream, tasks_dir.clone(), out.clone()));
            }
            Err(error) => {
                tracing::warn!(%error, "a task cannot be accepted");
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            }
        }
    }
}

async fn connection(stream: UnixStream, tasks_dir: PathBuf, out: EventSender) {
    let pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
    let pid = pid.and_then(Pid::from_raw);
    // The environment of a process that waits for a file system that hangs can be as long in coming.
    let marked = crate::blocking::spawn(move || marked_task(pid?, &tasks_dir));
    let marked = marked.await.ok().flatten();
    let uid = stream.peer_cred().ok().map(|peer| peer.uid());
    let speaker = Speaker { pid, uid, marked };
    let (reader, writer) = stream.into_split();
    let mut reader = BufReader::new(reader);
    let (outbox, lines) = mpsc::channel(OUTBOX);
    let (hung_up, end) = oneshot::channel();
    tokio::spawn(write_lines(writer, lines, end));
    if let Err(reason) = converse(&mut reader, speaker, &outbox, &out).await {
        // If its queue is full the task does not read anyway.
        let _ = outbox.try_send(line(&ToTask::Error { reason: &reason }));
    }
    // The event loop holds an outbox too, so the writer does not end by itself.
    let _ = hung_up.send(());
}

/// Reads until the task hangs up. An error is what the task is told before the connection closes.
async fn converse(
    reader: &mut BufReader<OwnedReadHalf>,
    speaker: Speaker,
    outbox: &Outbox,
    out: &EventSender,
) -> Result<(), String> {
    let (mut key, mut process) = (None::<TaskKey>, None);
    let most = |known: bool| match known {
        true => MAX_LINE_BYTES,
        false => MAX_HELLO_BYTES,
    };
    while let Some((text, whole)) = read_line(reader, most(key.is_some())).await {
        let said = match whole {
            true => serde_json::from_slice(&text).map_err(|e| format!("not understood: {e}")),
            false => Err(format!(
                "a line has more than {} bytes",
                most(key.is_some())
            )),
        };
        let said = match said {
            Ok(said) => said,
            // Cut off, it would say the same again, and nothing of what comes after it would be heard.
            Err(reason) if key.is_some() => {
                tracing::info!(?key, reason, "cannot parse a message from a task");
                let _ = outbox.try_send(refusal(&text, &reason));
                continue;
            }
            Err(reason) => return Err(reason),
        };
        match (said, key) {
            (
                FromTask::Hello {
                    version,
                    job,
                    epoch,
                    rank,
                    stack_signal,
                    shows_stacks,
                    from_standby,
                },
                _,
            ) => {
                if version != VERSION {
                    return Err(format!(
                        "version {version} is not known; this agent speaks {VERSION}"
                    ));
                }
                let claim = Claim {
                    speaker,
                    stack_signal,
                    shows_stacks,
                    from_standby,
                    job,
                    epoch,
                    rank,
                };
                (key, process) = (Some(welcome(claim, outbox, out).await?), rank);
            }
            (FromTask::Unknown, _) => {}
            (_, None) => return Err("say hello first".into()),
            (said, Some(key)) => {
                let fact = fact(key, process.unwrap_or(key.rank.0), said);
                fact.into_iter()
                    .for_each(|fact| out.send(Event::Fact(fact)));
            }
        }
    }
    Ok(())
}

async fn welcome(claim: Claim, outbox: &Outbox, out: &EventSender) -> Result<TaskKey, String> {
    let key = out.ask_task(claim, outbox.clone()).await?;
    let welcome = line(&ToTask::Welcome { version: VERSION });
    outbox
        .try_send(welcome)
        .map_err(|_| "the task is not reading its socket".to_owned())?;
    // Now, so that what it has missed comes after the welcome.
    out.send(Event::Fact(Input::Greeted { key }));
    Ok(key)
}

fn step_times(times: &Times) -> StepTimes {
    StepTimes {
        total_us: micros(times.total_ms),
        compute_us: micros(times.compute_ms),
        input_us: micros(times.input_ms),
        network_us: micros(times.network_ms),
        samples: times.samples,
    }
}

/// What a task that has said who it is tells the core.
fn fact(key: TaskKey, rank: u32, said: FromTask) -> Option<Input> {
    match said {
        FromTask::Hello { .. } | FromTask::Unknown => None,
        FromTask::Figures { points } => Some(Input::Figures(key, figures(rank, points))),
        FromTask::Membership {
            generation,
            port,
            survives,
            pause_ms,
        } => Some(Input::Membership(
            key,
            Membership {
                generation,
                port,
                survives,
                pause_ms,
            },
        )),
        FromTask::Imports { python, recipe } => (python.len() + recipe.len() <= MAX_RECIPE_BYTES)
            .then(|| Input::Imports(key, Imports { python, recipe }.into())),
        FromTask::NotResumed => Some(Input::NotResumed { key }),
        FromTask::Progress {
            step,
            samples,
            loss,
            step_ms,
            times,
            pause_ms,
            balances,
            batch,
        } => {
            let progress = TaskProgress {
                step,
                samples: samples.unwrap_or(0),
                loss_micros: loss.filter(|l| l.is_finite()).map(|l| (l * 1e6) as i64),
                step_us: step_ms.filter(|ms| ms.is_finite()).map(micros),
                times: times.as_ref().map(step_times),
                pause_ms,
                balances,
                batch,
            };
            Some(Input::Progress { key, progress })
        }
        FromTask::Checkpoint {
            step,
            path,
            files,
            seconds,
            shard,
            shards,
            trains_on,
        } => {
            let checkpoint = ReportedCheckpoint {
                step,
                path,
                files,
                save_ms: (seconds * 1e3) as u64,
                shard,
                shards,
                trains_on,
            };
            Some(Input::CheckpointReported { key, checkpoint })
        }
    }
}

fn figures(rank: u32, points: BTreeMap<String, Vec<(u64, Option<f64>)>>) -> FigureReport {
    let point = |(step, value): (u64, Option<f64>)| (step, Figure::new(value.unwrap_or(f64::NAN)));
    let all = points.into_iter();
    let points = all.map(|(name, own)| (name, own.into_iter().map(point).collect()));
    FigureReport {
        rank,
        points: points.collect(),
    }
}

fn micros(ms: f64) -> u64 {
    (ms * 1e3) as u64
}

/// One line, or the beginning of one that has more than `most` bytes and is passed over; `None` at the end of the stream.
async fn read_line(reader: &mut BufReader<OwnedReadHalf>, most: usize) -> Option<(Vec<u8>, bool)> {
    let mut text = Vec::new();
    let mut bounded = reader.take(most as u64 + 1);
    bounded.read_until(b'\n', &mut text).await.ok()?;
    if text.last() == Some(&b'\n') {
        return Some((text, true));
    }
    if text.len() <= most {
        // Cut off in the middle of a line: not a whole message.
        return None;
    }
    text.truncate(HEAD_BYTES);
    loop {
        let more = reader.fill_buf().await.ok().filter(|b| !b.is_empty())?;
        let end = more.iter().position(|byte| *byte == b'\n');
        let passed = end.map_or(more.len(), |end| end + 1);
        reader.consume(passed);
        if end.is_some() {
            return Some((text, false));
        }
    }
}

/// The answer to a line that cannot be read: the report of a checkpoint is refused, so that the task knows.
fn refusal(text: &[u8], reason: &str) -> String {
    let head = String::from_utf8_lossy(&text[..text.len().min(HEAD_BYTES)]);
    let plain: String = head.chars().filter(|c| !c.is_whitespace()).collect();
    let step = plain.split_once(r#""step":"#).map(|(_, rest)| {
        let digits = rest.split(|c: char| !c.is_ascii_digit()).next();
        digits.and_then(|digits| digits.parse::<u64>().ok())
    });
    match step.flatten() {
        Some(step) if plain.contains(r#""type":"checkpoint""#) => {
            let hint = match reason.contains("surrogate") {
                true => "the name of a file is no UTF-8",
                false => reason,
            };
            let reason = &format!("its report cannot be read: {hint}");
            let accepted = false;
            line(&ToTask::Ack {
                step,
                accepted,
                reason,
            })
        }
        _ => line(&ToTask::Error { reason }),
    }
}

async fn write_lines(
    mut writer: OwnedWriteHalf,
    mut lines: mpsc::Receiver<String>,
    mut end: oneshot::Receiver<()>,
) {
    loop {
        let text = tokio::select! {
            biased;
            text = lines.recv() => text,
            _ = &mut end => None,
        };
        match text {
            Some(text) if writer.write_all(text.as_bytes()).await.is_ok() => {}
            _ => return,
        }
    }
}

/// Who is at the other end of a connection, as the system says.
#[derive(Clone, Copy, Debug, Default)]
struct Speaker {
    pid: Option<Pid>,
    uid: Option<u32>,
    /// By the environment that it was started with.
    marked: Option<TaskKey>,
}

/// Who a connection says it is.
#[derive(Debug)]
pub(crate) struct Claim {
    speaker: Speaker,
    stack_signal: Option<i32>,
    shows_stacks: bool,
    from_standby: bool,
    job: Option<Number>,
    epoch: Option<u32>,
    rank: Option<u32>,
}

impl Claim {
    /// The speaker, if it wants to become a process of the task.
    pub(crate) fn copy_of_standby(&self) -> Option<Pid> {
        self.speaker.pid.filter(|_| self.from_standby)
    }

    /// How the task shows its stacks itself, if it does.
    pub(crate) fn stacks(&self) -> Option<ByItself> {
        if self.shows_stacks {
            return Some(ByItself::asked(self.speaker.pid?));
        }
        ByItself::new(self.speaker.pid?, self.stack_signal?)
    }

    /// The live task that is meant. `uid_of` tells under which user id a task runs.
    ///
    /// # Errors
    /// Why none is; told to the task.
    pub(crate) fn resolve(
        &self,
        live: impl Iterator<Item = TaskKey>,
        uid_of: impl Fn(TaskKey) -> Option<u32>,
    ) -> Result<TaskKey, String> {
        if let Some(marked) = self.speaker.marked
            && self.epoch.is_some_and(|epoch| epoch != marked.epoch.0)
        {
            let epoch = self.epoch.unwrap_or_default();
            return Err(format!(
                "epoch {epoch} is not yours: your attempt is {}",
                marked.epoch
            ));
        }
        let job = self.job.as_ref().and_then(|job| match job {
            Number::Number(job) => Some(*job),
            Number::Text(job) => job.parse().ok(),
        });
        let fits = |key: &TaskKey| match self.speaker.marked {
            Some(marked) => *key == marked,
            None => {
                job.is_none_or(|job| job == key.job.0)
                    && self.epoch.is_none_or(|epoch| epoch == key.epoch.0)
                    && self.rank.is_none_or(|rank| rank == key.rank.0)
            }
        };
        let is_own = |key: &TaskKey| {
            self.speaker
                .uid
                .is_some_and(|uid| uid == 0 || uid_of(*key) == Some(uid))
        };
        let mut fitting = live.filter(fits).filter(is_own);
        match (fitting.next(), fitting.next()) {
            (Some(key), None) => Ok(key),
            (None, _) => Err("no such task runs on this node".into()),
            (Some(_), Some(_)) => Err("several tasks fit: say your job, epoch and rank".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_types::{Epoch, JobId, Rank};

    use super::*;

    fn key(job: u64, epoch: u32, rank: u32) -> TaskKey {
        TaskKey {
            job: JobId(job),
            epoch: Epoch(epoch),
            rank: Rank(rank),
        }
    }

    fn claim(marked: Option<TaskKey>, job: Option<&str>, epoch: u32, rank: u32) -> Claim {
        Claim {
            speaker: Speaker {
                pid: None,
                uid: Some(1_000),
                marked,
            },
            stack_signal: None,
            shows_stacks: false,
            job: job.map(|j| Number::Text(j.into())),
            epoch: Some(epoch),
            rank: Some(rank),
            from_standby: false,
        }
    }

    #[test]
    fn a_speaker_is_recognised() {
        let live = [key(1, 1, 0), key(2, 1, 0), key(2, 1, 1)];
        let resolve = |claim: Claim| claim.resolve(live.into_iter(), |_| Some(1_000));
        let of_another =
            claim(Some(live[0]), None, 1, 0).resolve(live.into_iter(), |_| Some(1_001));
        assert!(of_another.is_err());
        assert_eq!(
            resolve(claim(Some(key(2, 1, 1)), None, 1, 0)),
            Ok(key(2, 1, 1))
        );
        assert_eq!(resolve(claim(None, Some("2"), 1, 0)), Ok(key(2, 1, 0)));
        assert_eq!(resolve(claim(None, None, 1, 1)), Ok(key(2, 1, 1)));
        assert!(
            resolve(claim(None, None, 1, 0))
                .unwrap_err()
                .contains("several")
        );
        assert!(
            resolve(claim(None, Some("3"), 1, 0))
                .unwrap_err()
                .contains("no such task")
        );
        assert!(
            resolve(claim(Some(key(2, 1, 1)), None, 2, 1))
                .unwrap_err()
                .contains("epoch 2")
        );
    }

    #[test]
    fn messages_are_as_documented() {
        let parse = |text| serde_json::from_str::<FromTask>(text);
        for good in [
            r#"{"type":"hello","version":1,"rank":0,"epoch":3,"pid":123}"#,
            r#"{"type":"hello","version":1,"rank":0,"epoch":3,"pid":123,"job":"7"}"#,
            r#"{"type":"progress","step":120,"samples":7680,"loss":0.31,"step_ms":12.5}"#,
            r#"{"type":"progress","step":1,"loss":null}"#,
            r#"{"type":"progress","step":9,"times":{"total_ms":90.5,"compute_ms":70,"samples":288}}"#,
            r#"{"type":"progress","step":9,"pause_ms":60000}"#,
            r#"{"type":"progress","step":9,"batch":{"local":64,"first":512,"most":4096,"noise_scale":9000}}"#,
            r#"{"type":"checkpoint","step":1,"path":"/d","files":[{"path":"r","bytes":1,"sha256":"h"}],"seconds":0.2}"#,
            r#"{"type":"checkpoint","step":1,"path":"/d","shard":2,"shards":4,"files":[],"seconds":1}"#,
            r#"{"type":"figures","points":{"val/accuracy":[[9,0.5],[10,null]]}}"#,
            r#"{"type":"from_the_future","x":1}"#,
        ] {
            assert!(parse(good).is_ok(), "{good}: {:?}", parse(good));
        }
        for bad in [
            "",
            "{}",
            "[]",
            r#"{"type":"progress","step":-1}"#,
            r#"{"type":"progress","step":1,"batch":{"local":-1}}"#,
            r#"{"type":"checkpoint","step":1}"#,
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
        let ack = TaskMessage::Ack {
            step: 100,
            accepted: true,
            reason: String::new(),
        };
        assert_eq!(
            message_line(&ack, 0),
            "{\"type\":\"ack\",\"step\":100,\"accepted\":true,\"reason\":\"\"}\n"
        );
        let stop = TaskMessage::Stop {
            deadline_ms: 5_000,
            reason: "cancelled".into(),
        };
        assert_eq!(
            message_line(&stop, 2_000),
            "{\"type\":\"stop\",\"deadline_ms\":3000,\"reason\":\"cancelled\"}\n"
        );
        let save = TaskMessage::SaveCheckpoint { deadline_ms: 5_000 };
        assert_eq!(
            message_line(&save, 2_000),
            "{\"type\":\"checkpoint_request\",\"deadline_ms\":3000}\n"
        );
    }
}
