//! What a job file would submit.

use berth_job::json::job_value;
use berth_types::{JobSpec, Workflow};
use serde_json::{Value, json};

use super::read::read_all_file;
use super::{advice, environment};
use crate::args::Validate;
use crate::context::Context;
use crate::failure::Outcome;

/// `berth validate FILE`.
pub(crate) fn validate(context: &Context, args: &Validate) -> Outcome {
    let workflow = read_all_file(&args.file, &args.set, None)?;
    if context.screen.for_people() {
        advice::on_values(&workflow);
        let mut specs = Vec::from_iter(workflow.jobs.iter().map(|job| JobSpec::clone(&job.spec)));
        let submitter = environment::own();
        specs
            .iter_mut()
            .for_each(|spec| environment::pass_on(spec, &submitter));
        environment::warn_of_missing(&specs);
    }
    let jobs = workflow.jobs;
    let file = args.file.display().to_string();
    let names: Vec<&str> = jobs.iter().map(|job| job.spec.name.as_str()).collect();
    let (sentence, value) = match jobs.as_slice() {
        [job] => (
            format!("{file} is valid: {}", workers(&job.spec)),
            json!({ "file": file, "sound": true, "spec": job_value(job) }),
        ),
        jobs => {
            let specs: Vec<Value> = jobs.iter().map(job_value).collect();
            (
                format!("{file} is valid: {} jobs, {}", jobs.len(), names.join(", ")),
                json!({ "file": file, "sound": true, "jobs": specs }),
            )
        }
    };
    context.screen.say(&sentence, value, &names.join(" "))?;
    Ok(0)
}

fn workers(spec: &JobSpec) -> String {
    let most: u64 = spec.groups.iter().map(|g| u64::from(g.max_workers)).sum();
    match u64::from(spec.min_workers()) {
        1 if most == 1 => "1 worker".into(),
        least if least == most => format!("{least} workers"),
        least => format!("{least} to {most} workers"),
    }
}

/// `berth submit --dry-run`.
pub(super) fn show_specs(context: &Context, workflow: &Workflow) -> Outcome {
    let jobs = &workflow.jobs;
    let mut values: Vec<Value> = jobs.iter().map(job_value).collect();
    let value = match values.len() {
        1 => values.remove(0),
        _ => json!({ "jobs": values }),
    };
    let text = berth_job::yaml::to_string(&value);
    let sentence = format!("would submit:\n{}", text.trim_end());
    let names: Vec<&str> = jobs.iter().map(|job| job.spec.name.as_str()).collect();
    context.screen.say(&sentence, value, &names.join(" "))?;
    Ok(0)
}
