//! The probe's output: one JSON message per line. [`ProbeMessage::Driver`] precedes the GPU data; otherwise the order
//! is arbitrary.

use berth_agent_core::telemetry::{GpuIdentity, GpuPath, GpuReading, GpuXid};
use serde::{Deserialize, Serialize};

/// The command on the probe's stdin that requests readings at once. It is followed by an increasing poll number.
pub const POLL_COMMAND: &str = "look";
/// Large enough for a reading that lists all of a machine's processes on one GPU.
pub const MAX_LINE_BYTES: usize = 4 << 20;

/// A message from the probe to the agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum ProbeMessage {
    /// The library is loaded and the driver responds.
    Driver(DriverInfo),
    /// A GPU was identified.
    Gpu(GpuIdentity),
    /// The topology of the identified GPUs.
    Paths {
        /// One entry per pair of GPUs.
        paths: Vec<GpuPath>,
    },
    /// One GPU's telemetry.
    Reading {
        /// The latest poll request received before this reading began.
        #[serde(rename = "look")]
        poll: u64,
        reading: Box<GpuReading>,
    },
    /// The driver reported an XID error.
    Xid(GpuXid),
    /// The result of the CUDA test, if one was requested.
    Cuda { fault: Option<String> },
    /// The driver lists other GPUs now, so the probe must be replaced.
    Outdated,
    /// The probe is alive. Sent by a thread that never calls the driver.
    #[serde(rename = "beat")]
    Heartbeat(ProbeHeartbeat),
    /// The library or the driver cannot be used; the probe exits.
    Failed {
        #[serde(rename = "why")]
        reason: String,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DriverInfo {
    pub version: Option<String>,
    pub nvml_version: Option<String>,
    /// The supported CUDA version, as `1000 * major + 10 * minor`.
    pub cuda_version: Option<i32>,
    /// The number of GPUs that the driver lists.
    pub gpus: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeHeartbeat {
    /// The node's wall-clock time.
    pub at_ms: u64,
    /// The driver calls in progress, from which the agent detects hangs.
    pub waiting: Vec<PendingCall>,
}

/// A driver call that has not returned yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingCall {
    /// The GPU's driver index; `None` for calls that concern no single GPU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<u16>,
    /// The name of the driver function.
    pub call: String,
    /// How long the call has been running.
    pub for_ms: u64,
}

impl ProbeMessage {
    /// Encodes the message as a newline-terminated line of JSON.
    pub fn encode(&self) -> String {
        let mut text = serde_json::to_string(self).expect("probe messages always serialise");
        text.push('\n');
        text
    }

    pub fn decode(text: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(text)
    }
}
