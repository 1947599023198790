//! Protobuf conversions for job specs. Decoding fills in the defaults of absent fields.

use std::sync::Arc;

use berth_types::inheritance::CheckpointInheritance;
use berth_types::{
    AdmissionNeeds, CheckpointSpec, GroupSpec, JobId, JobSpec, LostNodePolicy, RestartSpec,
    WorkerResources,
};

use crate::v1;

convert! {
    enum LostNodePolicy as v1::LostNodeRule { Restart, Fence, Wait }
    Unspecified => Some(Self::default())
}

convert! {
    WorkerResources: From<v1::Resources> |value, wire| {
        milligpu, millicpu, mem_bytes, gpu_types, gpu_mem_bytes, ports, cpus_by_gpus,
        slice_milligpu, per_node,
    }
    encode { counted: value.counted.as_map().clone() }
    decode { counted: wire.counted.into_iter().collect() }
}

convert! {
    GroupSpec: TryFrom<v1::GroupSpec> |value, wire| {
        name, command, min_workers,
        max_workers: or(wire.min_workers),
        sizes, role,
        gang: or(true),
        resources: or_default,
        node_labels, nodes, exclude_nodes, within, layout,
    }
    // The masters derive this.
    decode { needs: AdmissionNeeds::default() }
}

convert! {
    CheckpointSpec: From<v1::CheckpointSpec> |value, wire| {
        dir,
        keep: or(CheckpointSpec::default().keep),
        every_ms, grace_ms, copies, watch, resume, from as from_url,
    }
    encode {
        from_jobs: value.inherits.as_ref().map_or_else(Vec::new, |inherits| inherits.from_jobs.to_wire()),
        from_step: value.inherits.as_ref().and_then(|inherits| inherits.chosen_step),
    }
    decode { inherits: decode_inheritance(wire.from_jobs, wire.from_step) }
}

fn decode_inheritance(
    from_jobs: Vec<u64>,
    chosen_step: Option<u64>,
) -> Option<Arc<CheckpointInheritance>> {
    if from_jobs.is_empty() {
        return None;
    }
    Some(Arc::new(CheckpointInheritance {
        from_jobs: from_jobs.into_iter().map(JobId).collect(),
        chosen_step,
        // The rest is looked up by the master that receives the submission.
        ..CheckpointInheritance::default()
    }))
}

convert! {
    RestartSpec: TryFrom<v1::RestartSpec> {
        max_restarts: or(Self::default().max_restarts),
        backoff_ms: or(Self::default().backoff_ms),
        on_lost_node, hang_timeout_ms, cure_slow, after_time_limit, standby, requeue,
        change_gpu_type,
    }
}

convert! {
    JobSpec: TryFrom<v1::JobSpec> |value, wire| {
        name, user,
        queue = if wire.queue.is_empty() { Self::default().queue } else { wire.queue },
        priority, groups, env, work_dir,
        checkpoint: or_default,
        restart: or_default,
        time_limit_ms, expected_ms,
        grace_ms: or(Self::default().grace_ms),
        start_now, speculation, share_gpus, service, borrow, preemptible, requested,
        gradient_compression, notify, array,
        starts: omit_default,
        ends_with,
        tasks: omit_default,
        setup, launcher, origin, batch, accounting as booking, pods, dashboard, spot, finish_by_ms,
        idle_timeout_ms,
    }
    // Release 0.1.0 keeps some settings in labels, so they are sent in both forms and accepted in either.
    encode { labels: value.labels_with_legacy().collect() }
    // `authorization` holds what the masters have verified, so it is never taken from a client.
    decode { labels: wire.labels.into(), authorization: None }
    then migrate_legacy_labels
}
