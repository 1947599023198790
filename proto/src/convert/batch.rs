//! Protobuf conversions for Slurm-style batch jobs: layouts, scripts, steps and signals.

use berth_agent_protocol::EpilogAck;
use berth_types::slurm_job::RecordedOption;
use berth_types::{
    AllocationKind, BatchLaunch, BatchSpec, ComponentNames, Epoch, HostUsage, JobAccounting,
    JobAmendment, JobChange, JobId, JobUpdate, OriginalRequest, RequestedGroup, SecretValue,
    SignalDelivery, SignalTarget, SlurmLayout, StepExit, StepRecord, StopCause, StopNotice,
    TimeLimitSignal,
};
use prost::Message;

use super::{DecodeError, optional};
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

convert! { JobAmendment: From<v1::Amendment> { name, comment, priority } }

/// Indexed by protobuf enum value.
const HELD_FOR: [AllocationKind; 3] = [
    AllocationKind::Script,
    AllocationKind::Step,
    AllocationKind::Caller,
];

impl v1::Parcel {
    /// Encodes the script payload in the form that [`BatchSpec::payload`] stores.
    pub fn pack(&self) -> SecretValue {
        SecretValue(self.encode_to_vec())
    }

    /// Splits the payload into pieces whose concatenation decodes to it: the script, each long variable, and the other
    /// variables bucketed by name. Jobs that differ in a variable or two thus share most pieces. The differing
    /// variables are usually short, so short ones have their own buckets.
    pub fn into_pieces(self) -> Vec<SecretValue> {
        const SHORT_GROUPS: usize = 16;
        const OTHER_GROUPS: usize = 4;
        let mut pieces = vec![Self::default(); SHORT_GROUPS + OTHER_GROUPS];
        for (name, value) in self.env {
            let sum: usize = name.bytes().map(usize::from).sum();
            let index = match value.len() {
                ..256 => sum % SHORT_GROUPS,
                256..1_024 => SHORT_GROUPS + sum % OTHER_GROUPS,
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
    pub fn unpack(payload: &SecretValue) -> Option<Self> {
        Self::decode(&payload.0[..])
            .ok()
            .filter(|_| !payload.0.is_empty())
    }
}

convert! { field BatchSpec as v1::Batch }

impl From<&BatchSpec> for v1::Batch {
    fn from(b: &BatchSpec) -> Self {
        Self {
            held_for: b.held_for as i32,
            parcel: v1::Parcel::unpack(&b.payload),
            export: b.export.clone(),
            signals_script: b.signals_script,
            submit_host: b.submit_host.clone(),
            submit_line: b.submit_line.clone(),
            components: b.components.iter().cloned().map(Into::into).collect(),
            input: b.input.clone(),
            deadline_ms: b.deadline_ms,
            min_time_ms: b.min_time_ms,
            exact_gpus: b.exact_gpus,
            options: b.options.iter().cloned().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::Batch> for BatchSpec {
    type Error = DecodeError;

    fn try_from(b: v1::Batch) -> Result<Self, DecodeError> {
        let held_for = usize::try_from(b.held_for)
            .ok()
            .and_then(|index| HELD_FOR.get(index));
        let mut variables = b.parcel.iter().flat_map(|payload| &payload.env);
        if variables.any(|(name, value)| {
            name.is_empty() || name.contains(['=', '\0']) || value.contains('\0')
        }) {
            let hint = "no NUL, and no `=` in a name";
            return Err(DecodeError::new("parcel.env", "an invalid variable", hint));
        }
        Ok(Self {
            held_for: *held_for.ok_or_else(|| DecodeError::unknown("held_for", b.held_for))?,
            payload: b.parcel.map(|payload| payload.pack()).unwrap_or_default(),
            export: b.export,
            signals_script: b.signals_script,
            submit_host: b.submit_host,
            submit_line: b.submit_line,
            components: b.components.into_iter().map(Into::into).collect(),
            input: b.input,
            deadline_ms: b.deadline_ms,
            min_time_ms: b.min_time_ms,
            exact_gpus: b.exact_gpus,
            options: b.options.into_iter().map(Into::into).collect(),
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
    fn from(e: StepExit) -> Self {
        Self {
            code: e.code,
            signal: e.signal,
            timed_out: e.timed_out,
            cpu_ms: e.usage.map(|usage| usage.cpu_ms),
            mem_peak_bytes: e.usage.map_or(0, |usage| usage.mem_peak_bytes),
        }
    }
}

impl From<v1::StepExit> for StepExit {
    fn from(e: v1::StepExit) -> Self {
        Self {
            code: e.code,
            signal: e.signal,
            timed_out: e.timed_out,
            usage: e.cpu_ms.map(|cpu_ms| HostUsage {
                cpu_ms,
                mem_peak_bytes: e.mem_peak_bytes,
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
        let signal = u8::try_from(self.number)
            .ok()
            .filter(|number| (1..=64).contains(number));
        let invalid = || {
            DecodeError::new(
                "signal.number",
                format!("{} is no signal", self.number),
                "from 1 to 64",
            )
        };
        let recipients = match (self.step, self.script, self.all) {
            (Some(number), ..) => SignalTarget::Step(number),
            (None, true, true) => SignalTarget::All,
            (None, true, false) => SignalTarget::Script,
            (None, false, _) => SignalTarget::Steps,
        };
        Ok((signal.ok_or_else(invalid)?, recipients))
    }
}

convert! { field SignalDelivery as v1::Delivery }

impl From<&SignalDelivery> for v1::Delivery {
    fn from(d: &SignalDelivery) -> Self {
        Self {
            job: d.job.0,
            epoch: d.epoch.0,
            serial: d.serial,
            signal: Some(v1::Signal::new(d.signal, d.to)),
        }
    }
}

impl TryFrom<v1::Delivery> for SignalDelivery {
    type Error = DecodeError;

    fn try_from(d: v1::Delivery) -> Result<Self, DecodeError> {
        let (signal, recipients) = d.signal.unwrap_or_default().to_signal()?;
        Ok(Self {
            job: JobId(d.job),
            epoch: Epoch(d.epoch),
            serial: d.serial,
            signal,
            to: recipients,
        })
    }
}

/// Indexed by protobuf enum value.
const CAUSES: [StopCause; 5] = [
    StopCause::Cancelled,
    StopCause::TimeLimit,
    StopCause::Requeued,
    StopCause::Preempted,
    StopCause::NodeFailure,
];

convert! { field StopNotice as v1::StopNote }

impl From<&StopNotice> for v1::StopNote {
    fn from(note: &StopNotice) -> Self {
        let number = (0..).zip(CAUSES).find(|(_, cause)| *cause == note.cause);
        Self {
            job: note.job.0,
            epoch: note.epoch.0,
            cause: number.map_or(0, |(number, _)| number),
        }
    }
}

impl From<v1::StopNote> for StopNotice {
    /// An unknown cause from a newer master is no error, because rejecting the directive would lose its tombstones.
    fn from(note: v1::StopNote) -> Self {
        let entry = (0..).zip(CAUSES).find(|(number, _)| *number == note.cause);
        Self {
            job: JobId(note.job),
            epoch: Epoch(note.epoch),
            cause: entry.map_or(StopCause::Cancelled, |(_, cause)| cause),
        }
    }
}

convert! { BatchLaunch: TryFrom<v1::BatchLaunch> { spec: required, sizes, array_step } }

impl TryFrom<Change> for JobChange {
    type Error = DecodeError;

    fn try_from(change: Change) -> Result<Self, DecodeError> {
        Ok(match change {
            Change::Hold(_) => Self::Hold,
            Change::Release(_) => Self::Release,
            Change::Requeue(requeue) => Self::Requeue { hold: requeue.hold },
            Change::Limit(limit) => Self::Limit(limit),
            Change::Step(text) => Self::Step(text),
            Change::TimeLimitMs(limit_ms) => Self::TimeLimit {
                limit_ms,
                by_admin: false,
            },
            Change::Cancel(elements) => {
                Self::CancelElements(super::rules::decode_indices(elements.indices))
            }
            Change::BeginStep(step) => Self::BeginStep(Box::new(step.into())),
            Change::EndStep(step) => Self::EndStep(step.key, step.exit.unwrap_or_default().into()),
            Change::Finish(Finish { attempt, exit }) => {
                Self::Finish(Epoch(attempt), exit.unwrap_or_default().into())
            }
            Change::Signal(signal) => signal
                .to_signal()
                .map(|(signal, recipients)| Self::Signal(signal, recipients))?,
            Change::Update(update) if update == v1::JobUpdate::default() => {
                return Err(DecodeError::new(
                    "update",
                    "is empty",
                    "set at least one field",
                ));
            }
            Change::Update(update) => Self::Update(Box::new(JobUpdate {
                amendment: update.amendment.map(Into::into),
                revision: optional(update.revision, "revision")?,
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
        let amendment = update.amendment.clone().map(Into::into);
        let revision = update.revision.as_ref().map(v1::Revision::from);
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
    fn from(r: &OriginalRequest) -> Self {
        Self {
            queue: r.queue.clone(),
            default_time: r.default_time,
            qos_priority: r.qos_priority,
            signal: r.signal.map_or(0, |signal| signal.signal.into()),
            signal_before_ms: r.signal.map_or(0, |signal| signal.before_ms),
            groups: r.groups.iter().cloned().map(Into::into).collect(),
        }
    }
}

impl From<v1::Requested> for OriginalRequest {
    fn from(r: v1::Requested) -> Self {
        let signal = u8::try_from(r.signal).ok().filter(|signal| *signal > 0);
        Self {
            queue: r.queue,
            default_time: r.default_time,
            qos_priority: r.qos_priority,
            signal: signal.map(|signal| TimeLimitSignal {
                signal,
                before_ms: r.signal_before_ms,
            }),
            groups: r.groups.into_iter().map(Into::into).collect(),
        }
    }
}
