//! Reads a script with `#SBATCH` lines for `Jobs.SubmitFile`, from the request alone.

use std::sync::Arc;

use berth_job::jobfile::SubmitterContext;
use berth_proto::v1;
use berth_slurm::environment::{self, EnvMap};
use berth_slurm::job::CallerContext;
use berth_slurm::options::SlurmOptions;
use berth_slurm::script_job::{self, ScriptDirectives, ScriptDraft, ScriptError};
use berth_slurm::{SlurmError, values};
use berth_types::ValidationError;
use berth_types::job::{MAX_GROUPS, MAX_ITEMS};
use jiff::tz::TimeZone;

use super::file_limits::at_most;
use super::job_files::{FileJobs, ReadResult};

const MAX_DIRECTIVE_BYTES: usize = 32 << 10;
const DIRECTIVES: [&str; 4] = ["#SBATCH", "#BERTH", "#PBS", "#BSUB"];
const DEFAULT_UMASK: u32 = 0o022;

fn invalid(error: SlurmError) -> Vec<ValidationError> {
    vec![ValidationError::new(
        "text",
        error.text,
        "correct the script's directives",
    )]
}

fn needs_host(option: &str) -> Vec<ValidationError> {
    let message = format!("--{option} reads from the submitting host");
    vec![ValidationError::new(
        "text",
        message,
        "write the values into the script, or use `sbatch`",
    )]
}

fn check_component(options: &SlurmOptions) -> ReadResult<()> {
    if let Some((name, _)) = options.last_of(&["nodefile", "export-file"]) {
        return Err(needs_host(name));
    }
    if options
        .get("propagate")
        .is_some_and(|list| !list.eq_ignore_ascii_case("none"))
    {
        return Err(needs_host("propagate"));
    }
    for name in ["nodelist", "exclude"] {
        let list = options.get(name).unwrap_or_default();
        if list.contains('/') {
            return Err(needs_host(name));
        }
        at_most(
            name,
            values::nodes(list).unwrap_or_default().len(),
            MAX_ITEMS,
            "nodes",
        )?;
    }
    Ok(())
}

pub(super) fn read(
    request: &v1::SubmitFileRequest,
    env: &EnvMap,
    context: &SubmitterContext<'_>,
) -> ReadResult<FileJobs> {
    let is_directive = |line: &&str| DIRECTIVES.iter().any(|word| line.starts_with(word));
    let bytes = request
        .text
        .lines()
        .filter(is_directive)
        .map(str::len)
        .sum();
    at_most("text", bytes, MAX_DIRECTIVE_BYTES, "bytes of directives")?;
    let directives =
        ScriptDirectives::read(request.text.as_bytes(), &[], &|_| None).map_err(invalid)?;
    at_most(
        "text",
        directives.components.len(),
        MAX_GROUPS,
        "components",
    )?;
    for options in &directives.components {
        check_component(options)?;
    }

    let zone = env.get("TZ").and_then(|name| context.files.time_zone(name));
    let caller = CallerContext {
        user: context.user.clone(),
        host: String::new(),
        directory: context.directory.display().to_string(),
        umask: DEFAULT_UMASK,
        command_line: Vec::new(),
        now_ms: context.now.as_millis() as u64,
        zone: zone.unwrap_or(TimeZone::UTC),
    };
    let command = [context.job_name.clone()];
    let ScriptDraft {
        mut draft,
        mut after,
    } = match directives.draft(&request.overrides, &command, &caller, context) {
        Ok(drafted) => drafted,
        Err(ScriptError::Options(error)) => return Err(invalid(error)),
        Err(ScriptError::Keys(errors)) => return Err(errors),
    };
    let options = script_job::job_wide_options(&directives.components);
    let payload = v1::Parcel {
        script: request.text.clone().into_bytes().into(),
        env: environment::for_script(&options, env.clone(), EnvMap::new()),
    };
    if let Some(batch) = &mut draft.spec.batch {
        Arc::make_mut(batch).payload = payload.pack();
    }
    after.extend(script_job::dependencies(&draft));
    Ok(FileJobs {
        workflow: script_job::single_job_workflow(draft.spec, after),
        warnings: [draft.warnings, draft.caveats].concat(),
    })
}
