//! The task socket's messages, and their conversion to and from the agent core's types. The fields are specified in
//! `docs/reference/task-socket.md`.

use std::collections::BTreeMap;

use berth_agent_core::{AgentInput, ReportedCheckpoint, TaskMessage};
use berth_agent_protocol::PythonImports;
use berth_agent_protocol::standby::MAX_RECIPE_BYTES;
use berth_types::metric_series::{MetricReport, MetricValue};
use berth_types::{
    BatchSizeReport, CheckpointFile, MembershipReport, StepTimes, TaskKey, TaskProgress,
};
use serde::{Deserialize, Serialize};

use super::rank_message::{RankMessage, one_line};

/// Prefix of an unparseable line that is inspected to guess its message type.
pub(super) const HEAD_BYTES: usize = 4096;
pub(super) const PROTOCOL_VERSION: u64 = 1;

#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum FromTask {
    Hello {
        version: u64,
        #[serde(default)]
        job: Option<JobIdValue>,
        #[serde(default)]
        epoch: Option<u32>,
        #[serde(default)]
        rank: Option<u32>,
        /// The signal on which the task dumps its stacks.
        #[serde(default)]
        stack_signal: Option<i32>,
        /// Whether the task handles `ShowStacks`.
        #[serde(default)]
        shows_stacks: bool,
        /// Whether the process was forked from a standby, a preloaded Python interpreter.
        #[serde(default)]
        from_standby: bool,
    },
    /// The task supports in-place resizing, and has entered this generation of its process group.
    Membership {
        generation: u32,
        port: u16,
        /// Whether the task holds the whole training state, so that the job can lose another worker.
        #[serde(default)]
        survives: bool,
        #[serde(default)]
        pause_ms: u64,
    },
    /// How to start a standby for the job.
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
        times: Option<ReportedStepTimes>,
        #[serde(default)]
        pause_ms: Option<u64>,
        /// Whether the rank adjusts its batch to `Shares` messages.
        #[serde(default)]
        balances: bool,
        #[serde(default)]
        batch: Option<BatchSizeReport>,
        /// The `from_step` of the last `Shares` that has taken effect.
        #[serde(default)]
        shares_from_step: Option<u64>,
        /// Set by a relay, which speaks for several processes on one connection.
        #[serde(default)]
        rank: Option<u32>,
    },
    Rank(RankMessage),
    HookDisabled {
        text: String,
    },
    Checkpoint {
        step: u64,
        path: String,
        files: Vec<CheckpointFile>,
        #[serde(default)]
        seconds: f64,
        #[serde(default)]
        shard: u32,
        #[serde(default = "default_shards")]
        shards: u32,
        /// Set on an unrequested checkpoint by a task that also handles requests.
        #[serde(default)]
        trains_on: bool,
    },
    #[serde(rename = "figures")]
    Metrics {
        /// `(step, value)` pairs by metric name. Non-finite values arrive as `null`.
        points: BTreeMap<String, Vec<(u64, Option<f64>)>>,
    },
    /// The task has started without loading the checkpoint that it was given.
    NotResumed,
    #[serde(other)]
    Unknown,
}

/// Cumulative time spent in the task's training steps.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ReportedStepTimes {
    total_ms: f64,
    compute_ms: f64,
    input_ms: f64,
    network_ms: f64,
    samples: u64,
}

fn default_shards() -> u32 {
    1
}

/// A job id, which clients in some languages send as a string.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(super) enum JobIdValue {
    Number(u64),
    Text(String),
}

#[derive(Debug, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum ToTask<'a> {
    Welcome {
        version: u64,
    },
    Ack {
        step: u64,
        accepted: bool,
        reason: &'a str,
    },
    /// Each rank's share of the batch, where 1000 is an equal share.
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
    /// Tells the ranks to re-form their process group. A task without a `rank` must exit.
    Generation {
        number: u32,
        rank: Option<usize>,
        world_size: usize,
        address: &'a str,
        port: u16,
        /// A worker was lost, so the current step must be abandoned.
        has_loss: bool,
        /// The task must also wait for the next generation.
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

pub(super) fn encode_line(message: &ToTask<'_>) -> String {
    let mut text = serde_json::to_string(message).expect("every `ToTask` serialises to JSON");
    text.push('\n');
    text
}

/// Encodes a message as a line, converting absolute deadlines to remaining time.
pub(crate) fn encode_message(message: &TaskMessage, now_ms: u64) -> String {
    encode_line(&match message {
        TaskMessage::Ack {
            step,
            accepted,
            reason,
        } => ToTask::Ack {
            step: *step,
            accepted: *accepted,
            reason,
        },
        TaskMessage::Shares { from_step, parts } => ToTask::Shares {
            from_step: *from_step,
            parts,
        },
        TaskMessage::CheckpointInterval { interval_ms } => ToTask::CheckpointInterval {
            interval_ms: *interval_ms,
        },
        TaskMessage::SaveCheckpoint { deadline_ms } => ToTask::CheckpointRequest {
            deadline_ms: deadline_ms.saturating_sub(now_ms),
        },
        TaskMessage::Generation { rank, order } => ToTask::Generation {
            number: order.number,
            rank: *rank,
            world_size: order.members.len(),
            address: &order.address,
            port: order.port,
            has_loss: order.has_loss,
            is_broken: order.is_broken,
        },
        TaskMessage::ShowStacks => ToTask::ShowStacks,
        TaskMessage::Stop {
            deadline_ms,
            reason,
        } => ToTask::Stop {
            deadline_ms: deadline_ms.saturating_sub(now_ms),
            reason,
        },
    })
}

fn step_times(times: &ReportedStepTimes) -> StepTimes {
    StepTimes {
        total_us: micros(times.total_ms),
        compute_us: micros(times.compute_ms),
        input_us: micros(times.input_ms),
        network_us: micros(times.network_ms),
        samples: times.samples,
    }
}

/// Converts a message from an identified task into an input for the agent core.
pub(super) fn to_core_input(key: TaskKey, rank: u32, message: FromTask) -> Option<AgentInput> {
    match message {
        FromTask::Hello { .. } | FromTask::Unknown => None,
        FromTask::Metrics { points } => Some(AgentInput::Metrics(key, metric_report(rank, points))),
        FromTask::Membership {
            generation,
            port,
            survives,
            pause_ms,
        } => Some(AgentInput::Membership(
            key,
            MembershipReport {
                generation,
                port,
                survives_loss: survives,
                pause_ms,
            },
        )),
        FromTask::Imports { python, recipe } => imports_input(key, python, recipe),
        FromTask::Rank(message) => Some(AgentInput::Rank(key, Box::new(message.into()))),
        FromTask::HookDisabled { text } => Some(AgentInput::HookDisabled(key, one_line(&text))),
        FromTask::NotResumed => Some(AgentInput::NotResumed { key }),
        FromTask::Progress {
            step,
            samples,
            loss,
            step_ms,
            times,
            pause_ms,
            balances,
            batch,
            shares_from_step,
            rank: relayed_rank,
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
                process_rank: Some(relayed_rank.unwrap_or(rank)),
                shares_from_step,
            };
            Some(AgentInput::Progress { key, progress })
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
            Some(AgentInput::CheckpointReported { key, checkpoint })
        }
    }
}

fn imports_input(key: TaskKey, python: String, recipe: String) -> Option<AgentInput> {
    (python.len() + recipe.len() <= MAX_RECIPE_BYTES)
        .then(|| AgentInput::Imports(key, PythonImports { python, recipe }.into()))
}

fn metric_report(rank: u32, points: BTreeMap<String, Vec<(u64, Option<f64>)>>) -> MetricReport {
    let point =
        |(step, value): (u64, Option<f64>)| (step, MetricValue::new(value.unwrap_or(f64::NAN)));
    let metrics = points.into_iter();
    let points = metrics.map(|(name, series)| (name, series.into_iter().map(point).collect()));
    MetricReport {
        rank,
        points: points.collect(),
    }
}

fn micros(ms: f64) -> u64 {
    (ms * 1e3) as u64
}

/// Builds the reply to an unparseable line. A checkpoint report gets a negative acknowledgement, so that the task knows
/// that it failed.
pub(super) fn parse_error_reply(text: &[u8], reason: &str) -> String {
    let head = String::from_utf8_lossy(&text[..text.len().min(HEAD_BYTES)]);
    let compact: String = head.chars().filter(|c| !c.is_whitespace()).collect();
    let step = compact.split_once(r#""step":"#).and_then(|(_, rest)| {
        let digits = rest.split(|c: char| !c.is_ascii_digit()).next()?;
        digits.parse::<u64>().ok()
    });
    match step {
        Some(step) if compact.contains(r#""type":"checkpoint""#) => {
            // Python encodes the invalid bytes of a file name as lone surrogates.
            let hint = if reason.contains("surrogate") {
                "the name of a file is no UTF-8"
            } else {
                reason
            };
            encode_line(&ToTask::Ack {
                step,
                accepted: false,
                reason: &format!("its report cannot be read: {hint}"),
            })
        }
        _ => encode_line(&ToTask::Error { reason }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incoming_messages_match_the_documented_format() {
        let parse = |text| serde_json::from_str::<FromTask>(text);
        for good in [
            r#"{"type":"hello","version":1,"rank":0,"epoch":3,"pid":123}"#,
            r#"{"type":"hello","version":1,"rank":0,"epoch":3,"pid":123,"job":"7"}"#,
            r#"{"type":"progress","step":120,"samples":7680,"loss":0.31,"step_ms":12.5}"#,
            r#"{"type":"progress","step":1,"loss":null}"#,
            r#"{"type":"progress","step":9,"times":{"total_ms":90.5,"compute_ms":70,"samples":288}}"#,
            r#"{"type":"progress","step":9,"pause_ms":60000}"#,
            r#"{"type":"rank","rank":1,"pid":123,"step":9,"samples":[[9,7000,900,50,2000,0,0,4096]]}"#,
            r#"{"type":"rank","rank":1,"pid":123,"phase":"collective","collective":"barrier","collectives":40}"#,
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
    }

    #[test]
    fn outgoing_messages_match_the_documented_format() {
        let ack = TaskMessage::Ack {
            step: 100,
            accepted: true,
            reason: String::new(),
        };
        assert_eq!(
            encode_message(&ack, 0),
            "{\"type\":\"ack\",\"step\":100,\"accepted\":true,\"reason\":\"\"}\n"
        );
        // Deadlines are sent as the time that remains.
        let stop = TaskMessage::Stop {
            deadline_ms: 5_000,
            reason: "cancelled".into(),
        };
        assert_eq!(
            encode_message(&stop, 2_000),
            "{\"type\":\"stop\",\"deadline_ms\":3000,\"reason\":\"cancelled\"}\n"
        );
        let save = TaskMessage::SaveCheckpoint { deadline_ms: 5_000 };
        assert_eq!(
            encode_message(&save, 2_000),
            "{\"type\":\"checkpoint_request\",\"deadline_ms\":3000}\n"
        );
    }
}
