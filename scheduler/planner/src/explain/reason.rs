//! Why jobs wait and why they sit where they sit, in words and codes.

use std::fmt::Write;
use std::sync::Arc;

use berth_types::Counts;
use berth_types::units::duration;
use berth_types::{GroupSpec, JobId, MILLI, NodeId};

use crate::capacity::node::Seat;
use crate::capacity::shape::Shape;
use crate::capacity::{Capacity, Leeway};
use crate::place::{Placed, Spread, workers_that_fit};

/// Most nodes or jobs named in one sentence.
const MAX_NAMED: usize = 4;

/// Machine-readable reason why a job waits. Slurm's name where the meaning is the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitCode {
    /// Does not fit into what is free.
    Resources,
    /// Jobs ahead of it go first.
    Priority,
    /// Its queue has as much as it may have.
    QosGrpGres,
    /// Its user has as many GPUs as its queue allows one.
    QosMaxGresPerUser,
    /// Its user has as many jobs as its queue allows one.
    QosMaxJobsPerUser,
    /// The reservation that it names is not open.
    Reservation,
    /// Not before a time: its back-off.
    BeginTime,
    /// Needs nodes that are lost or out of service.
    ReqNodeNotAvail,
    /// No node that the cluster ever saw can run it.
    BadConstraints,
    /// A lost node may still run it.
    NodeDown,
    /// The policy lets it wait.
    Policy,
    /// Scheduling is stopped by an alarm.
    Alarm,
    /// A setting of its team, its QOS or its queue, by the name that Slurm has for that.
    Team(&'static str),
}

impl WaitCode {
    /// As shown and matched by scripts.
    pub fn as_str(self) -> &'static str {
        match self {
            WaitCode::Resources => "Resources",
            WaitCode::Priority => "Priority",
            WaitCode::QosGrpGres => "QOSGrpGRES",
            WaitCode::QosMaxGresPerUser => "QOSMaxGRESPerUser",
            WaitCode::QosMaxJobsPerUser => "QOSMaxJobsPerUserLimit",
            WaitCode::Reservation => "Reservation",
            WaitCode::BeginTime => "BeginTime",
            WaitCode::ReqNodeNotAvail => "ReqNodeNotAvail",
            WaitCode::BadConstraints => "BadConstraints",
            WaitCode::NodeDown => "NodeDown",
            WaitCode::Policy => "Policy",
            WaitCode::Alarm => "Alarm",
            WaitCode::Team(code) => code,
        }
    }
}

impl std::fmt::Display for WaitCode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Why a job waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitReason {
    /// For scripts.
    pub code: WaitCode,
    /// For people. Shared by jobs that wait for the same.
    pub text: Arc<str>,
}

impl WaitReason {
    pub(crate) fn new(code: WaitCode, text: impl Into<Arc<str>>) -> Self {
        Self {
            code,
            text: text.into(),
        }
    }
}

/// What one group asks for, such as `4 workers of 2 GPUs (a100 or h100) and 8 CPUs`.
pub(crate) fn request(group: &GroupSpec) -> String {
    let r = &group.resources;
    let mut parts = Vec::new();
    if r.milligpu > 0 {
        parts.push(gpus(group));
    }
    // CPUs that come with its GPUs are not what it has asked for.
    if r.millicpu > 0 && !r.cpus_by_gpus {
        let unit = if r.millicpu == 1_000 { "CPU" } else { "CPUs" };
        parts.push(format!("{} {unit}", milli(u64::from(r.millicpu))));
    }
    if r.mem_bytes > 0 {
        parts.push(format!("{} memory", size(r.mem_bytes)));
    }
    parts.extend(r.counted.texts());
    let mut text = if parts.is_empty() {
        "a slot".to_owned()
    } else {
        parts.join(", ")
    };
    if group.min_workers > 1 {
        text = format!("{} workers of {text}", group.min_workers);
    }
    let labels: Vec<String> = (group.node_labels.iter())
        .map(|(k, v)| format!("{k}={v}"))
        .collect();
    if !labels.is_empty() {
        let _ = write!(text, " on nodes with {}", labels.join(", "));
    }
    text
}

/// The GPUs of one worker, such as `2 a100 GPUs of at least 40 GiB`.
pub(crate) fn gpus(group: &GroupSpec) -> String {
    let count = milli(u64::from(group.resources.milligpu));
    let mut text = gpus_wanted(group);
    if group.resources.milligpu > MILLI {
        text = text.replacen("GPU", "GPUs", 1);
    }
    format!("{count} {text}")
}

/// The kind of GPU, such as `a100 GPU of at least 40 GiB`.
pub(crate) fn gpus_wanted(group: &GroupSpec) -> String {
    let r = &group.resources;
    let mut text = r.gpu_types.join(" or ");
    if !text.is_empty() {
        text.push(' ');
    }
    text.push_str("GPU");
    if r.gpu_mem_bytes > 0 {
        let _ = write!(text, " of at least {}", size(r.gpu_mem_bytes));
    }
    text
}

/// What a job asks for.
pub(crate) fn requests(groups: &[GroupSpec]) -> String {
    let parts: Vec<String> = groups.iter().map(request).collect();
    parts.join(" and ")
}

/// Why a shape does not fit now, such as `needs 4 a100 GPUs; best node n3 has 2 GPUs free`.
pub(crate) fn does_not_fit(capacity: &Capacity, shape: &Shape<'_>) -> String {
    let mut text = format!("needs {}", requests(shape.groups));
    if let [group] = shape.groups
        && group.min_workers > 1
    {
        let fit = workers_that_fit(capacity, shape, 0, Leeway::ALL);
        if fit > 0 {
            let _ = write!(text, "; {fit} of {} workers would fit", group.min_workers);
            if group.resources.per_node > 0 {
                let _ = write!(
                    text,
                    ", with at most {} on a node",
                    group.resources.per_node
                );
            } else if let Some(short) = short_of(capacity, shape) {
                let _ = write!(text, ", the others lack {short}");
            }
            return text;
        }
    }
    let most = shape
        .groups
        .iter()
        .map(|group| group.resources.milligpu)
        .max()
        .unwrap_or(0);
    match best_seat(capacity, shape).filter(|_| most > 0) {
        Some((seat, free)) if u32::from(free) * MILLI >= most => {
            let short = if seat.ports_left > 0 {
                left_of_host(capacity, seat, shape)
            } else {
                "no port".to_owned()
            };
            let gpus = plural("GPU", free);
            let _ = write!(
                text,
                "; best node {} has {free} {gpus} free, but {short}",
                seat.name()
            );
        }
        Some((_, 0)) if most < MILLI => text.push_str("; no GPU has that much free"),
        Some((_, 0)) => text.push_str("; no matching GPU is completely free"),
        Some((seat, free)) => {
            let gpus = plural("GPU", free);
            let _ = write!(text, "; best node {} has {free} {gpus} free", seat.name());
        }
        None => text.push_str("; no matching node has enough free resources"),
    }
    text
}

/// What more of would let all workers of the only group fit, if it is not GPUs.
fn short_of(capacity: &Capacity, shape: &Shape<'_>) -> Option<&'static str> {
    let fit_without = |cpus: bool, memory: bool| {
        let mut groups = shape.groups.to_vec();
        let needs = &mut groups[0].resources;
        if !cpus && !memory {
            needs.counted = Counts::default();
        }
        needs.millicpu *= u32::from(!cpus);
        needs.mem_bytes *= u64::from(!memory);
        let less = shape.with(&groups);
        workers_that_fit(capacity, &less, 0, Leeway::ALL) >= groups[0].min_workers
    };
    let counted = shape.groups[0].resources.counted.as_map();
    if !counted.is_empty() && fit_without(false, false) {
        Some(
            match Vec::from_iter(counted.keys().map(String::as_str))[..] {
                [berth_types::custom_resources::SCRATCH] => "scratch space",
                [berth_types::custom_resources::BANDWIDTH] => "bandwidth",
                _ => "counted resources",
            },
        )
    } else if fit_without(true, false) {
        Some("CPUs")
    } else if fit_without(false, true) {
        Some("memory")
    } else {
        fit_without(true, true).then_some("CPUs and memory")
    }
}

/// What a node has left for a worker that its GPUs would suit, such as `only 2 CPUs`.
fn left_of_host(capacity: &Capacity, seat: &Seat, shape: &Shape<'_>) -> String {
    let amounts = &capacity.now.amounts;
    let index = capacity.seat_of(seat.node.id).map_or(0, |i| i as usize);
    let left = |free: &[i64]| {
        free.get(index)
            .map_or(0, |free| free.max(&0).unsigned_abs())
    };
    let (cpu, mem) = (left(&amounts.cpu), left(&amounts.mem));
    let needs = || shape.groups.iter().map(|group| &group.resources);
    let mut short = Vec::new();
    if needs().any(|r| u64::from(r.millicpu) > cpu) {
        short.push(format!("{} CPUs", milli(cpu)));
    }
    if needs().any(|r| r.mem_bytes > mem) {
        short.push(format!("{} of memory", size(mem)));
    }
    let mut free = seat.node.spec.counted.clone();
    free.remove(amounts.counted(index as u32));
    let lacking = needs().find_map(|r| r.counted.beyond(std::iter::once(&free)));
    short.extend(lacking.map(|(name, free)| berth_types::custom_resources::text(name, free)));
    let is_accepted = |gpu: &berth_types::GpuInfo| {
        (shape.groups.iter())
            .all(|group| group.constraints().accepts_gpu(&gpu.model, gpu.mem_bytes))
    };
    match short.is_empty() {
        true if shape.groups.len() > 1 => "there is no room for all workers at once".to_owned(),
        true if seat.node.spec.gpus.iter().any(|gpu| !is_accepted(gpu)) => {
            "too few of them are of a model that it accepts".to_owned()
        }
        true => "not the CPUs or memory".to_owned(),
        false => format!("only {}", short.join(" and ")),
    }
}

/// The node with most free GPUs among those that suit the largest workers, and how many.
pub(crate) fn best_seat<'c>(capacity: &'c Capacity, shape: &Shape<'_>) -> Option<(&'c Seat, u16)> {
    let best = (shape.classes())
        .filter(|&class| shape.suits_class(class))
        .filter_map(|class| {
            let by_whole = &capacity.now.by_whole[class as usize];
            let most = by_whole.last()?.0;
            by_whole.range((most, 0)..).next().copied()
        })
        .max_by_key(|&(whole, seat)| (whole, std::cmp::Reverse(seat)))?;
    Some((&capacity.seats[best.1 as usize], best.0))
}

/// Why a job was put where it is, such as `best fit: 2 GPUs on n1, whole gang on one node`.
pub(crate) fn because(capacity: &Capacity, groups: &[GroupSpec], placed: &Placed) -> String {
    let mut seats: Vec<u32> = (placed.tasks.iter())
        .filter_map(|t| capacity.seat_of(t.node))
        .collect();
    seats.dedup();
    seats.sort_unstable();
    seats.dedup();
    let milligpu: u64 = (placed.tasks.iter())
        .flat_map(|task| task.gpus.iter())
        .map(|share| u64::from(share.milligpu))
        .sum();
    let what = match milligpu {
        0 => format!(
            "{} {}",
            placed.tasks.len(),
            plural("task", placed.tasks.len() as u64)
        ),
        MILLI_1..=MILLI_MAX => format!("{} GPU", milli(milligpu)),
        _ => format!("{} GPUs", milli(milligpu)),
    };
    let names = names(
        seats
            .iter()
            .map(|&seat| capacity.seats[seat as usize].name()),
    );
    let mut text = match placed.spread {
        Spread::Node => one_node(capacity, placed, &what, &names),
        Spread::Below(layer) => {
            let first = seats
                .first()
                .map(|&seat| &capacity.seats[seat as usize].node);
            let domain = first.and_then(|node| node.spec.domain(layer));
            format!(
                "best fit: {what} over {} nodes of {} {} ({names})",
                seats.len(),
                layer.name(),
                domain.unwrap_or_default()
            )
        }
        Spread::Wide => {
            let count = seats.len();
            format!("best fit: {what} over {count} nodes ({names}), the fewest with room")
        }
    };
    for (group, size) in groups.iter().zip(&placed.sizes) {
        if *size < group.max_workers {
            let _ = write!(text, "; {size} of at most {} workers", group.max_workers);
        }
    }
    text
}

const MILLI_1: u64 = 1;
const MILLI_MAX: u64 = MILLI as u64;

fn one_node(capacity: &Capacity, placed: &Placed, what: &str, name: &str) -> String {
    let seat = placed
        .tasks
        .first()
        .and_then(|task| capacity.seat_of(task.node));
    let free = seat.map_or(0, |seat| capacity.now.whole[seat as usize]);
    let gang = if placed.tasks.len() > 1 {
        ", whole gang on one node"
    } else {
        ""
    };
    let shared =
        (placed.tasks.iter()).any(|task| task.gpus.iter().any(|share| share.milligpu < MILLI));
    let none = placed.tasks.iter().all(|task| task.gpus.is_empty());
    if none {
        format!("best fit: {what} on {name}{gang}")
    } else if shared {
        format!("best fit: {what} on {name}, sharing GPUs{gang}")
    } else {
        let what = what.split(' ').next().unwrap_or(what);
        format!(
            "best fit: {what} of {free} free {} on {name}{gang}",
            plural("GPU", free)
        )
    }
}

/// A list of names, shortened.
pub(crate) fn names<'n>(names: impl Iterator<Item = &'n str>) -> String {
    let mut text = String::new();
    let mut count = 0;
    for name in names {
        count += 1;
        if count <= MAX_NAMED {
            if count > 1 {
                text.push_str(", ");
            }
            text.push_str(name);
        }
    }
    if count > MAX_NAMED {
        let _ = write!(text, " and {} more", count - MAX_NAMED);
    }
    text
}

/// `job 17` or `jobs 17, 18 and 3 more`.
pub(crate) fn jobs(jobs: &[JobId]) -> String {
    let ids: Vec<String> = jobs
        .iter()
        .take(MAX_NAMED + 1)
        .map(ToString::to_string)
        .collect();
    let list = names(ids.iter().map(String::as_str));
    let hidden = jobs.len().saturating_sub(MAX_NAMED);
    match jobs.len() {
        1 => format!("job {list}"),
        n if n > MAX_NAMED + 1 => {
            let shown = ids[..MAX_NAMED].join(", ");
            format!("jobs {shown} and {hidden} more")
        }
        _ => format!("jobs {list}"),
    }
}

/// Names of nodes, shortened.
pub(crate) fn node_names(capacity: &Capacity, nodes: &[NodeId]) -> String {
    names((nodes.iter()).map(|&node| {
        let seat = capacity.seat_of(node);
        seat.map_or("?", |seat| capacity.seats[seat as usize].name())
    }))
}

/// Thousandths as a decimal number: `2`, `0.25`.
pub(crate) fn milli(milli: u64) -> String {
    let one = u64::from(MILLI);
    match milli % one {
        0 => (milli / one).to_string(),
        rest => format!(
            "{}.{}",
            milli / one,
            format!("{rest:03}").trim_end_matches('0')
        ),
    }
}

/// Bytes with a unit, rounded down: `40 GiB`.
pub(crate) fn size(bytes: u64) -> String {
    const UNITS: [(&str, u64); 3] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    for (unit, one) in UNITS {
        if bytes >= one {
            return format!("{} {unit}", bytes / one);
        }
    }
    format!("{bytes} bytes")
}

/// A duration for people: `about 5 min`.
pub(crate) fn about(ms: u64) -> String {
    format!("about {}", duration(ms))
}

pub(crate) fn plural<N: Into<u64>>(word: &str, count: N) -> String {
    if count.into() == 1 {
        word.to_owned()
    } else {
        format!("{word}s")
    }
}
