//! Validation across the arrays of a workflow: their total size, and the pairing of their elements.

use berth_types::array::MAX_READY_ELEMENTS;
use berth_types::workflow::WorkflowGraph;
use berth_types::{ArraySpec, DependencyKind, ValidationError, WorkflowSpec};

/// Number of elements compared at each end of an array. Different grids already differ there.
const COMPARED_ELEMENTS: u32 = 1_024;

/// Maximum number of elements that a workflow may turn into jobs at once. Every master is blocked meanwhile.
const MAX_READY: u64 = 250_000;

/// Validates a workflow whose individual jobs are valid.
pub fn validate_workflow(workflow: &WorkflowSpec, graph: &WorkflowGraph) -> Vec<ValidationError> {
    let mut errors = check_pairings(workflow, graph);
    errors.extend(check_size(workflow));
    errors
}

fn check_size(workflow: &WorkflowSpec) -> Option<ValidationError> {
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
        u64::from(array.len().min(limit).min(MAX_READY_ELEMENTS))
    });
    let ready: u64 = ready.sum();
    (ready > MAX_READY).then(|| {
        let problem = format!("its arrays could have {ready} elements ready at once");
        let hint = format!(
            "at most {MAX_READY}; an array has up to {MAX_READY_ELEMENTS}, or as many as its limit says, as in \"0-9999%50\""
        );
        ValidationError::new("jobs", problem, hint)
    })
}

/// `each` pairs elements by index, which is only right if equal indices mean equal work.
fn check_pairings(workflow: &WorkflowSpec, graph: &WorkflowGraph) -> Vec<ValidationError> {
    let mut errors = Vec::new();
    for (index, job) in workflow.jobs.iter().enumerate() {
        let pairs = job.after.iter().zip(&graph.edges[index]);
        let paired = pairs.filter(|(after, _)| after.when == DependencyKind::Each);
        let mut mismatches = paired.filter_map(|(after, target)| {
            let other = workflow.jobs[(*target)?].spec.array.as_deref()?;
            mismatch(job.spec.array.as_deref()?, other, &after.name)
        });
        errors.extend(mismatches.next().map(|problem| {
            let hint = "`each` pairs elements by index: give both jobs the same `array` and `parameters`, or use `ok`";
            workflow.qualify_error(index, ValidationError::new("after", problem, hint))
        }));
    }
    errors
}

fn mismatch(array: &ArraySpec, other: &ArraySpec, name: &str) -> Option<String> {
    if array.indices == other.indices && array.axes == other.axes {
        return None;
    }
    let name = name.escape_debug();
    let len = array.len();
    let positions = (0..len.min(COMPARED_ELEMENTS))
        .chain(len.saturating_sub(COMPARED_ELEMENTS).max(COMPARED_ELEMENTS)..len);
    let mut indices = positions.filter_map(|position| array.indices.index_at(position));
    indices.find_map(|index| {
        if other.indices.position(index).is_none() {
            return Some(format!("`{name}` has no element {index} to wait for"));
        }
        let other_values = other.parameters(index);
        array.parameters(index).into_iter().find_map(|(key, value)| {
            let (_, other_value) = other_values.iter().find(|(k, v)| *k == key && *v != value)?;
            Some(format!(
                "element {index} has {key} = {value:?}, and would wait for the one of `{name}` with {other_value:?}"
            ))
        })
    })
}
