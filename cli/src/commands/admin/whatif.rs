//! `berth what-if`: the simulator answers from a snapshot of the cluster.

use berth_frontend::whatif::{SIMULATOR, WhatIf, simulator};
use berth_types::JobSpec;

use crate::commands::jobs::read::read_file;
use crate::context::Context;
use crate::failure::{Failure, Outcome, exit};
use crate::show::Format;

/// `berth what-if`: nothing of the cluster changes.
pub(crate) async fn ask(context: &Context, args: &WhatIf) -> Outcome {
    let output = match context.global.output {
        Format::Table | Format::Wide => "table",
        Format::Json => "json",
        Format::Yaml | Format::Name | Format::Csv => {
            return Err(Failure::usage(
                "what-if answers with a table or JSON",
                "use -o table or -o json",
            ));
        }
    };
    let client = args
        .backup
        .is_none()
        .then(|| context.client())
        .transpose()?;
    let jobs = args.submit.iter().map(|path| read_file(path, &[]));
    let jobs: Vec<JobSpec> = jobs.collect::<Result<_, _>>()?;
    let (mut command, _scratch) = simulator(client.as_ref(), args, &jobs, output).await?;
    let status = command.status().await;
    let code = status.map_err(|e| Failure::file(SIMULATOR, e))?.code();
    Ok(code
        .and_then(|c| u8::try_from(c).ok())
        .unwrap_or(exit::FAILED))
}
