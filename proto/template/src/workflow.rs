//! What is wrong with the arrays of a workflow together.

use berth_types::array::READY_ELEMENTS;
use berth_types::workflow::Graph;
use berth_types::{ArraySpec, Fault, When, Workflow};

/// Elements that are compared from each end of an array; grids that differ do so there.
const COMPARED: u32 = 1_024;

/// Most elements that a workflow may turn into jobs at once. Every master stands still meanwhile.
const MAX_READY: u64 = 250_000;

/// Faults of a workflow whose jobs are sound.
pub fn workflow_faults(workflow: &Workflow, graph: &Graph) -> Vec<Fault> {
    let mut faults = pairing_faults(workflow, graph);
    faults.extend(size_fault(workflow));
    faults
}

fn size_fault(workflow: &Workflow) -> Option<Fault> {
    let arrays = workflow
        .jobs
        .iter()
        .filter_map(|job| job.spec.array.as_ref());
    let ready = arrays.map(|array| {
        let limit = if array.limit > 0 {
            array.limit
        } else {
            u32::MAX
        };
        u64::from(array.len().min(limit).min(READY_ELEMENTS))
    });
    let ready: u64 = ready.sum();
    (ready > MAX_READY).then(|| {
        let what = format!("its arrays could have {ready} elements ready at once");
        let hint = format!(
            "at most {MAX_READY}; an array has up to {READY_ELEMENTS}, or as many as its limit says, as in \"0-9999%50\""
        );
        Fault::new("jobs", what, hint)
    })
}

/// `each` pairs elements by index, which is only right if equal indices mean equal work.
fn pairing_faults(workflow: &Workflow, graph: &Graph) -> Vec<Fault> {
    let mut faults = Vec::new();
    for (index, job) in workflow.jobs.iter().enumerate() {
        let pairs = job.after.iter().zip(&graph.meant[index]);
        let wrong = pairs.filter(|(after, _)| after.when == When::Each);
        let mut wrong = wrong.filter_map(|(after, meant)| {
            let other = workflow.jobs[(*meant)?].spec.array.as_deref()?;
            mismatch(job.spec.array.as_deref()?, other, &after.name)
        });
        faults.extend(wrong.next().map(|what| {
            let hint = "`each` pairs elements by index: give both jobs the same `array` and `parameters`, or use `ok`";
            workflow.fault_of(index, Fault::new("after", what, hint))
        }));
    }
    faults
}

fn mismatch(own: &ArraySpec, other: &ArraySpec, name: &str) -> Option<String> {
    if own.indices == other.indices && own.axes == other.axes {
        return None;
    }
    let (name, len) = (name.escape_debug(), own.len());
    let positions = (0..len.min(COMPARED)).chain(len.saturating_sub(COMPARED).max(COMPARED)..len);
    let mut indices = positions.filter_map(|position| own.indices.at(position));
    indices.find_map(|index| {
        if other.indices.position(index).is_none() {
            return Some(format!("`{name}` has no element {index} to wait for"));
        }
        let theirs = other.parameters(index);
        own.parameters(index).into_iter().find_map(|(key, value)| {
            let (_, their) = theirs.iter().find(|(k, v)| *k == key && *v != value)?;
            Some(format!(
                "element {index} has {key} = {value:?}, and would wait for the one of `{name}` with {their:?}"
            ))
        })
    })
}
