//! `berth launchers`.

use std::io::Write;
use std::path::Path;

use serde_json::json;

use crate::args::LaunchersAction;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::show::View;
use crate::submitter::{LocalFiles, launchers};

pub(crate) fn run(context: &Context, action: Option<LaunchersAction>) -> Outcome {
    let launchers = launchers();
    if let Some(LaunchersAction::Show { name }) = action {
        let found = launchers.text_of(&name, Path::new("."), &LocalFiles);
        let found = found.map_err(|fault| Failure::Named {
            what: fault.what,
            hint: fault.hint,
        })?;
        std::io::stdout().lock().write_all(found.text.as_bytes())?;
        return Ok(0);
    }
    let all = launchers.all(&LocalFiles);
    let (mut rows, mut values) = (Vec::new(), Vec::new());
    for found in &all {
        let from = found.file.as_ref();
        let from = from.map_or("berth".to_owned(), |file| file.display().to_string());
        let about = found.about();
        values.push(json!({ "name": found.name, "about": about, "from": from }));
        rows.push(vec![found.name.clone(), about, from]);
    }
    context.screen.print(&View {
        text: context.screen.table(&["NAME", "STARTS", "FROM"], rows, &[]),
        value: json!({ "launchers": values }),
        names: all.into_iter().map(|found| found.name).collect(),
    })?;
    Ok(0)
}
