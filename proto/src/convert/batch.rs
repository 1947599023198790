//! Protobuf conversions for Slurm-style batch jobs (layouts, scripts, steps and signals), and for changes to any job.

use berth_agent_protocol::EpilogAck;
use berth_types::slurm_job::RecordedOption;
use berth_types::{
    AllocationKind, AnytimeSettings, BatchLaunch, BatchSpec, ComponentNames, Epoch, HostUsage,
    JobAccounting, JobChange, JobId, JobUpdate, OriginalRequest, RequestedGroup, SecretValue,
    SignalDelivery, SignalTarget, SlurmLayout, StepExit, StepRecord, StopCause, StopNotice,
    TimeLimitSignal,
};
use prost::Message;

use super::rules::decode_indices;
use super::{DecodeError, encode_list, optional};
use crate::v1;
use crate::v1::change_job_request::{Change, Finish};

convert! {
    SlurmLayout: From<v1::Layout> {
        nodes, max_nodes, tasks, tasks_per_node, tasks_per_gpu, cpus_per_task, cpus_per_gpu,
        cpus_per_node, gpus, gpus_per_node, gpus_per_task, mem_per_node_bytes, mem_per_cpu_bytes,
        mem_per_gpu_bytes, whole_nodes, all_memory, overcommit, features,
    }
}

convert! {
    JobAccounting: From<v1::Booking> { account, qos, comment, wckey, reservation, other_queues }
}

convert! { ComponentNames: From<v1::ComponentNames> { name, queue } }

convert! { RecordedOption: From<v1::RecordedOption> { component, name, value } }

convert! {
    RequestedGroup: From<v1::RequestedGroup> {
        queue, nodes, node_labels, default_memory, default_cpus,
    }
}

convert! { AnytimeSettings: From<v1::Amendment> { name, comment, priority, idle_timeout_ms } }

/// Indexed by protobuf enum value.
const ALLOCATION_KINDS: [AllocationKind; 3] = [
    AllocationKind::Script,
    AllocationKind::Step,
    AllocationKind::Caller,
];

impl v1::Parcel {
    /// Encodes the script and its environment in the form that [`BatchSpec::payload`] stores.
    pub fn pack(&self) -> SecretValue {
        SecretValue(self.encode_to_vec())
    }

    /// Splits the payload into pieces whose concatenation decodes to it: the script, each long variable, and the other
    /// variables bucketed by name. Jobs that differ in a variable or two thus share most pieces. The differing
    /// variables are usually short, so short ones have their own buckets.
    pub fn into_pieces(self) -> Vec<SecretValue> {
        const SHORT_BUCKETS: usize = 16;
        const MEDIUM_BUCKETS: usize = 4;
        const SHORT_BYTES: usize = 256;
        const LONG_BYTES: usize = 1_024;

        let mut pieces = vec![Self::default(); SHORT_BUCKETS + MEDIUM_BUCKETS];
        for (name, value) in self.env {
            let hash: usize = name.bytes().map(usize::from).sum();
            let index = match value.len() {
                ..SHORT_BYTES => hash % SHORT_BUCKETS,
                SHORT_BYTES..LONG_BYTES => SHORT_BUCKETS + hash % MEDIUM_BUCKETS,
                _ => {
                    pieces.push(Self::default());
                    pieces.len() - 1
                }
            };
            pieces[index].env.insert(name, value);
        }
        pieces.push(Self {
            script: self.script,
            ..Self::default()
        });
        pieces
            .iter()
            .map(Self::pack)
            .filter(|piece| !piece.0.is_empty())
            .collect()
    }

    /// Reverses `pack`. Returns `None` if the payload is empty or encrypted.
    pub fn unpack(SecretValue(bytes): &SecretValue) -> Option<Self> {
        if bytes.is_empty() {
            return None;
        }
        Self::decode(&bytes[..]).ok()
    }
}

convert! { field BatchSpec as v1::Batch }

impl From<&BatchSpec> for v1::Batch {
    fn from(spec: &BatchSpec) -> Self {
        Self {
            held_for: spec.held_for as i32,
            parcel: v1::Parcel::unpack(&spec.payload),
            export: spec.export.clone(),
            signals_script: spec.signals_script,
            submit_host: spec.submit_host.clone(),
            submit_line: spec.submit_line.clone(),
            components: encode_list(&spec.components),
            input: spec.input.clone(),
            deadline_ms: spec.deadline_ms,
            min_time_ms: spec.min_time_ms,
            exact_gpus: spec.exact_gpus,
            options: encode_list(&spec.options),
        }
    }
}

impl TryFrom<v1::Batch> for BatchSpec {
    type Error = DecodeError;

    fn try_from(wire: v1::Batch) -> Result<Self, DecodeError> {
        let held_for = usize::try_from(wire.held_for)
            .ok()
            .and_then(|index| ALLOCATION_KINDS.get(index));
        let is_invalid = |(name, text): (&String, &String)| {
            name.is_empty() || name.contains(['=', '\0']) || text.contains('\0')
        };
        if let Some(payload) = &wire.parcel
            && payload.env.iter().any(is_invalid)
        {
            let hint = "no NUL, and no `=` in a name";
            return Err(DecodeError::new("parcel.env", "an invalid variable", hint));
        }
        Ok(Self {
            held_for: *held_for.ok_or_else(|| DecodeError::unknown("held_for", wire.held_for))?,
            payload: wire
                .parcel
                .map(|payload| payload.pack())
                .unwrap_or_default(),
            export: wire.export,
            signals_script: wire.signals_script,
            submit_host: wire.submit_host,
            submit_line: wire.submit_line,
            components: wire.components.into_iter().map(Into::into).collect(),
            input: wire.input,
            deadline_ms: wire.deadline_ms,
            min_time_ms: wire.min_time_ms,
            exact_gpus: wire.exact_gpus,
            options: wire.options.into_iter().map(Into::into).collect(),
        })
    }
}

convert! { field StepExit as v1::StepExit }

impl From<&StepExit> for v1::StepExit {
    fn from(value: &StepExit) -> Self {
        (*value).into()
    }
}

impl From<StepExit> for v1::StepExit {
    fn from(exit: StepExit) -> Self {
        Self {
            code: exit.code,
            signal: exit.signal,
            timed_out: exit.timed_out,
            cpu_ms: exit.usage.map(|usage| usage.cpu_ms),
            mem_peak_bytes: exit.usage.map_or(0, |usage| usage.mem_peak_bytes),
        }
    }
}

impl From<v1::StepExit> for StepExit {
    fn from(wire: v1::StepExit) -> Self {
        Self {
            code: wire.code,
            signal: wire.signal,
            timed_out: wire.timed_out,
            usage: wire.cpu_ms.map(|cpu_ms| HostUsage {
                cpu_ms,
                mem_peak_bytes: wire.mem_peak_bytes,
            }),
        }
    }
}

convert! {
    StepRecord: From<v1::StepRecord> {
        key, number, epoch as attempt, name, workers, tasks, cpus, gpus, started_ms, ended_ms,
        exit, time_limit_ms, mem_bytes,
    }
}

convert! { EpilogAck: From<v1::Completion> { job, epoch, exit, worst_step } }

impl v1::Signal {
    pub fn new(signal: u8, recipients: SignalTarget) -> Self {
        Self {
            number: signal.into(),
            script: matches!(recipients, SignalTarget::Script | SignalTarget::All),
            all: recipients == SignalTarget::All,
            step: match recipients {
                SignalTarget::Step(number) => Some(number),
                _ => None,
            },
        }
    }

    fn to_signal(self) -> Result<(u8, SignalTarget), DecodeError> {
        let Ok(signal @ 1..=64) = u8::try_from(self.number) else {
            let problem = format!("{} is not a signal", self.number);
            return Err(DecodeError::new("signal.number", problem, "from 1 to 64"));
        };
        let recipients = match self.step {
            Some(number) => SignalTarget::Step(number),
            None if self.script && self.all => SignalTarget::All,
            None if self.script => SignalTarget::Script,
            None => SignalTarget::Steps,
        };
        Ok((signal, recipients))
    }
}

convert! { field SignalDelivery as v1::Delivery }

impl From<&SignalDelivery> for v1::Delivery {
    fn from(delivery: &SignalDelivery) -> Self {
        Self {
            job: delivery.job.0,
            epoch: delivery.epoch.0,
            serial: delivery.serial,
            signal: Some(v1::Signal::new(delivery.signal, delivery.to)),
        }
    }
}

impl TryFrom<v1::Delivery> for SignalDelivery {
    type Error = DecodeError;

    fn try_from(wire: v1::Delivery) -> Result<Self, DecodeError> {
        let (signal, recipients) = wire.signal.unwrap_or_default().to_signal()?;
        Ok(Self {
            job: JobId(wire.job),
            epoch: Epoch(wire.epoch),
            serial: wire.serial,
            signal,
            to: recipients,
        })
    }
}

/// Indexed by protobuf enum value.
const STOP_CAUSES: [StopCause; 5] = [
    StopCause::Cancelled,
    StopCause::TimeLimit,
    StopCause::Requeued,
    StopCause::Preempted,
    StopCause::NodeFailure,
];

convert! { field StopNotice as v1::StopNote }

impl From<&StopNotice> for v1::StopNote {
    fn from(note: &StopNotice) -> Self {
        let index = STOP_CAUSES.iter().position(|cause| *cause == note.cause);
        Self {
            job: note.job.0,
            epoch: note.epoch.0,
            cause: index.unwrap_or(0) as i32,
        }
    }
}

impl From<v1::StopNote> for StopNotice {
    /// An unknown cause from a newer master is tolerated, because rejecting the directive would lose its stop orders.
    fn from(note: v1::StopNote) -> Self {
        let cause = usize::try_from(note.cause)
            .ok()
            .and_then(|i| STOP_CAUSES.get(i));
        Self {
            job: JobId(note.job),
            epoch: Epoch(note.epoch),
            cause: cause.copied().unwrap_or(StopCause::Cancelled),
        }
    }
}

convert! { BatchLaunch: TryFrom<v1::BatchLaunch> { spec: required, sizes, array_step } }

/// `by_admin` is always false here. The master sets it once it has checked the caller's role.
impl TryFrom<Change> for JobChange {
    type Error = DecodeError;

    fn try_from(change: Change) -> Result<Self, DecodeError> {
        Ok(match change {
            Change::Hold(_) => Self::Hold,
            Change::Release(_) => Self::Release,
            Change::Requeue(requeue) => Self::Requeue { hold: requeue.hold },
            Change::Rollback(rollback) => Self::Rollback {
                step: rollback.step,
                hold: rollback.hold,
            },
            Change::Limit(limit) => Self::Limit(limit),
            Change::Step(text) => Self::Step(text),
            Change::TimeLimitMs(limit_ms) => Self::TimeLimit {
                limit_ms,
                by_admin: false,
            },
            Change::Cancel(elements) => Self::CancelElements(decode_indices(elements.indices)),
            Change::BeginStep(step) => Self::BeginStep(Box::new(step.into())),
            Change::EndStep(step) => Self::EndStep(step.key, step.exit.unwrap_or_default().into()),
            Change::Finish(Finish { attempt, exit }) => {
                Self::Finish(Epoch(attempt), exit.unwrap_or_default().into())
            }
            Change::Signal(signal) => {
                let (number, recipients) = signal.to_signal()?;
                Self::Signal(number, recipients)
            }
            Change::Update(update) if update == v1::JobUpdate::default() => {
                let hint = "set at least one field";
                return Err(DecodeError::new("update", "is empty", hint));
            }
            Change::Update(update) => Self::Update(Box::new(JobUpdate {
                anytime: update.amendment.map(Into::into),
                pre_start: optional(update.revision, "revision")?,
                time_limit_ms: update.time_limit_ms,
                array_limit: update.array_limit,
                by_admin: false,
            })),
            Change::Amend(amendment) => Self::Amend(amendment.into()),
            Change::Revise(revision) => Self::Revise(Box::new(revision.try_into()?)),
        })
    }
}

/// An update of one field is sent as the specific change that older masters understand.
impl From<&JobUpdate> for Change {
    fn from(update: &JobUpdate) -> Self {
        let amendment = update.anytime.clone().map(Into::into);
        let revision = update.pre_start.as_ref().map(v1::Revision::from);
        match (
            amendment,
            revision,
            update.time_limit_ms,
            update.array_limit,
        ) {
            (Some(amendment), None, None, None) => Self::Amend(amendment),
            (None, Some(revision), None, None) if revision.other_queues.is_empty() => {
                Self::Revise(revision)
            }
            (None, None, Some(limit_ms), None) => Self::TimeLimitMs(limit_ms),
            (None, None, None, Some(limit)) => Self::Limit(limit),
            (amendment, revision, time_limit_ms, array_limit) => Self::Update(v1::JobUpdate {
                amendment,
                revision,
                time_limit_ms,
                array_limit,
            }),
        }
    }
}

convert! { field OriginalRequest as v1::Requested }

impl From<&OriginalRequest> for v1::Requested {
    fn from(request: &OriginalRequest) -> Self {
        Self {
            queue: request.queue.clone(),
            default_time: request.default_time,
            qos_priority: request.qos_priority,
            signal: request.signal.map_or(0, |signal| signal.signal.into()),
            signal_before_ms: request.signal.map_or(0, |signal| signal.before_ms),
            groups: encode_list(&request.groups),
        }
    }
}

impl From<v1::Requested> for OriginalRequest {
    fn from(wire: v1::Requested) -> Self {
        let signal = u8::try_from(wire.signal).ok().filter(|signal| *signal > 0);
        Self {
            queue: wire.queue,
            default_time: wire.default_time,
            qos_priority: wire.qos_priority,
            signal: signal.map(|signal| TimeLimitSignal {
                signal,
                before_ms: wire.signal_before_ms,
            }),
            groups: wire.groups.into_iter().map(Into::into).collect(),
        }
    }
}
