//! `berth launchers`: lists the launchers, or prints one's template.

use std::io::Write;
use std::path::Path;

use serde_json::json;

use crate::args::LaunchersAction;
use crate::context::CommandContext;
use crate::failure::{CliError, CliResult};
use crate::show::CommandOutput;
use crate::submitter::{LocalFiles, launchers};

pub(crate) fn run(context: &CommandContext, action: Option<LaunchersAction>) -> CliResult {
    let launchers = launchers();
    if let Some(LaunchersAction::Show { name }) = action {
        let launcher = launchers.find_source(&name, Path::new("."), &LocalFiles);
        let launcher = launcher.map_err(|error| CliError::NotFound {
            message: error.problem,
            hint: error.hint,
        })?;
        std::io::stdout()
            .lock()
            .write_all(launcher.text.as_bytes())?;
        return Ok(0);
    }
    let available = launchers.all(&LocalFiles);
    let mut rows = Vec::new();
    let mut values = Vec::new();
    for launcher in &available {
        let source = launcher.file.as_ref();
        let source = source.map_or("berth".to_owned(), |file| file.display().to_string());
        let about = launcher.description();
        values.push(json!({ "name": launcher.name, "about": about, "from": source }));
        rows.push(vec![launcher.name.clone(), about, source]);
    }
    context.printer.print(&CommandOutput {
        text: context
            .printer
            .table(&["NAME", "STARTS", "FROM"], rows, &[]),
        json: json!({ "launchers": values }),
        names: available
            .into_iter()
            .map(|launcher| launcher.name)
            .collect(),
    })?;
    Ok(0)
}
