//! Files with several jobs: `[jobs.NAME]`, and the keys beside them that hold for all.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::workflow::{MAX_WORKFLOW_BYTES, MAX_WORKFLOW_JOBS, count_fault};
use berth_types::{After, Dependency, Fault, JobId, Workflow, WorkflowJob};
use serde_json::{Map, Value};

use super::{Document, Submitter, read_job};

/// So many jobs with faults end the reading: the others have the same ones, most likely.
const MAX_WRONG_JOBS: usize = 100;
/// Keys beside `jobs` that are not passed on, and how those begin that only hold what others refer to.
const OF_THE_FILE: ([&str; 2], [&str; 2]) = (["jobs", "name"], ["x-", "."]);
/// A job that says one of these has nothing from the shared ones of the other.
const SIZES: [&[&str]; 2] = [&["workers"], &["min_workers", "max_workers"]];

/// Reads all jobs of a document, each behind those of them that it names. A file without `jobs` has one job, with an empty key, and
/// gives a workflow without a name.
///
/// # Errors
/// The faults of the document, with the line and the path of each key.
pub fn read_all(document: &Document, submitter: &Submitter<'_>) -> Result<Workflow, Vec<Fault>> {
    let located = |faults: Vec<Fault>| -> Vec<Fault> {
        faults.into_iter().map(|f| document.located(f)).collect()
    };
    let jobs = match (document.value.as_object(), document.value.get("jobs")) {
        (Some(shared), Some(jobs)) => read_jobs(shared, jobs, submitter),
        _ => read_job(&document.value, "", submitter).map(|job| vec![linked(job, &Map::new())]),
    };
    let jobs = jobs.map_err(located)?;
    let name = match jobs.len() {
        1 => String::new(),
        _ => submitter.job_name.clone(),
    };
    let mut workflow = Workflow { name, jobs };
    let graph = workflow.graph().map_err(located)?;
    let faults = berth_template::workflow_faults(&workflow, &graph);
    if !faults.is_empty() {
        return Err(located(faults));
    }
    let order = graph.order;
    let mut jobs = std::mem::take(&mut workflow.jobs);
    let in_order = order.into_iter().map(|at| std::mem::take(&mut jobs[at]));
    workflow.jobs = in_order.collect();
    Ok(workflow)
}

fn read_jobs(
    file: &Map<String, Value>,
    jobs: &Value,
    submitter: &Submitter<'_>,
) -> Result<Vec<WorkflowJob>, Vec<Fault>> {
    let Some(jobs) = jobs.as_object().filter(|jobs| !jobs.is_empty()) else {
        let hint = "a table for each job: [jobs.prepare], [jobs.train]";
        return Err(vec![Fault::new("jobs", "no table of jobs", hint)]);
    };
    if jobs.len() > MAX_WORKFLOW_JOBS {
        return Err(vec![count_fault(jobs.len())]);
    }
    let is_shared = |key: &str| {
        !OF_THE_FILE.0.contains(&key) && !OF_THE_FILE.1.iter().any(|start| key.starts_with(start))
    };
    let shared = file.iter().filter(|(key, _)| is_shared(key));
    let shared: Map<String, Value> = shared.map(|(k, v)| (k.clone(), v.clone())).collect();
    let (mut read, mut faults, mut told) = (Vec::new(), Vec::new(), BTreeSet::new());
    let (mut bytes, mut wrong_jobs) = (0, 0);
    for (key, own) in jobs {
        match merged(&shared, own, key).and_then(|value| read_job(&value, key, submitter)) {
            Ok(job) => {
                bytes += job.spec.text_bytes()
                    + job.after.iter().map(|a| a.name.len() + 2).sum::<usize>();
                read.push(linked(job, jobs));
            }
            Err(wrong) => {
                wrong_jobs += 1;
                let wrong = wrong.into_iter().map(|f| placed(f, &shared, (key, own)));
                faults.extend(wrong.filter(|fault| told.insert(fault.to_string())));
            }
        }
        if bytes > MAX_WORKFLOW_BYTES {
            let what = format!("the first {} take {bytes} bytes", read.len());
            let hint =
                format!("at most {MAX_WORKFLOW_BYTES} for all; an array holds its texts once");
            faults.push(Fault::new("jobs", what, hint));
        }
        if bytes > MAX_WORKFLOW_BYTES || wrong_jobs >= MAX_WRONG_JOBS {
            break;
        }
    }
    if faults.is_empty() {
        Ok(read)
    } else {
        Err(faults)
    }
}

/// A job's own keys over the shared ones. Tables are joined key by key, and an empty one takes nothing from the shared one.
fn merged(shared: &Map<String, Value>, own: &Value, key: &str) -> Result<Value, Vec<Fault>> {
    let Some(own) = own.as_object().filter(|own| !own.contains_key("jobs")) else {
        let what = if own.is_object() {
            "has `jobs` of its own"
        } else {
            "is no table"
        };
        let hint = format!("write its keys below [jobs.{key}]; jobs are not nested");
        return Err(vec![Fault::new("", what, hint)]);
    };
    let mut all = shared.clone();
    for [said, dropped] in [SIZES, [SIZES[1], SIZES[0]]] {
        if said.iter().any(|key| own.contains_key(*key)) {
            all.retain(|key, _| !dropped.contains(&key.as_str()));
        }
    }
    for (key, value) in own {
        match (all.get_mut(key), value) {
            (Some(Value::Object(table)), Value::Object(own))
                if !own.is_empty() && key != "begin" =>
            {
                table.extend(own.clone());
            }
            _ => _ = all.insert(key.clone(), value.clone()),
        }
    }
    Ok(Value::Object(all))
}

/// A fault with the path at which it was written: among the shared keys, or in the job.
fn placed(mut fault: Fault, shared: &Map<String, Value>, (key, own): (&str, &Value)) -> Fault {
    let mut parts = fault.field.split(['.', '[']);
    let (first, second) = (parts.next().unwrap_or_default(), parts.next());
    let is_in = |table: Option<&Value>| match (table, second) {
        (Some(Value::Object(table)), Some(second)) => table.contains_key(second),
        (table, _) => table.is_some(),
    };
    if fault.field.is_empty() {
        fault.field = format!("jobs.{key}");
    } else if is_in(own.get(first)) || !is_in(shared.get(first)) {
        fault = fault.within(&format!("jobs.{key}"));
    }
    fault
}

/// A number in `after` is the id of a job, unless the file has a job with that key.
fn linked(mut job: WorkflowJob, keys: &Map<String, Value>) -> WorkflowJob {
    let spec = Arc::make_mut(&mut job.spec);
    job.after.retain(|After { name, when }| {
        let id = name.parse().ok().filter(|_| !keys.contains_key(name));
        let dependency = |id| Dependency {
            job: JobId(id),
            when: *when,
        };
        spec.starts.after.extend(id.map(dependency));
        id.is_none()
    });
    job
}
