//! The GPUs of a cluster on this machine: the real ones, or pretended ones.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use berth_api::diagnosis::GpusSeen;
use berth_types::NodeView;

use super::daemons::AGENT;
use crate::console::note;
use crate::failure::Failure;
use crate::process::find_program;

/// True if NVIDIA's driver lists a GPU.
pub(crate) fn has_real() -> Result<bool, Failure> {
    let program = find_program(AGENT)?;
    let asked = Command::new(&program)
        .args(["doctor", "--gpus"])
        .stderr(Stdio::null())
        .output();
    let told = asked.map_err(|e| Failure::file(&program, e))?.stdout;
    let seen: GpusSeen = serde_json::from_slice(&told).unwrap_or_default();
    if let Some(why) = seen
        .failure
        .filter(|_| seen.on_bus > 0 || std::path::Path::new("/dev/nvidiactl").exists())
    {
        note(&format!(
            "note: NVIDIA's driver cannot be used ({why}); `berth doctor --local` says more"
        ));
    }
    Ok(seen.listed > 0)
}

/// True if its GPUs stand in its configuration, and no driver has told of them.
pub(crate) fn are_declared(node: &NodeView) -> bool {
    node.spec
        .gpus
        .iter()
        .any(|gpu| gpu.uuid.starts_with("SIM-"))
}

/// Such as `8 GPUs (h100)`.
pub(crate) fn told(nodes: &[NodeView]) -> String {
    let gpus = Vec::from_iter(nodes.iter().flat_map(|node| &node.spec.gpus));
    let noun = if gpus.len() == 1 { "GPU" } else { "GPUs" };
    match gpus.first() {
        None => "no GPUs".to_owned(),
        Some(_) if nodes.iter().any(are_declared) => {
            format!("{} simulated {noun} (not visible to CUDA)", gpus.len())
        }
        Some(_) => {
            let models = BTreeSet::from_iter(gpus.iter().map(|gpu| gpu.model.as_str()));
            let models = Vec::from_iter(models).join(", ");
            format!("this machine's {} {noun} ({models})", gpus.len())
        }
    }
}

/// Says so if this process may use only some GPUs, since the cluster hands out all.
pub(crate) fn tell_if_narrowed(nodes: &[NodeView]) {
    let (Ok(named), [node]) = (std::env::var("CUDA_VISIBLE_DEVICES"), nodes) else {
        return;
    };
    let count = named.split(',').filter(|name| !name.is_empty()).count();
    if !are_declared(node) && count < node.spec.gpus.len() {
        note(&format!(
            "note: CUDA_VISIBLE_DEVICES is ignored, and jobs may get any GPU; `berth node quarantine {} --gpu N` excludes one",
            node.spec.name
        ));
    }
}
