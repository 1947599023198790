//! What became of jobs: `wait` and `metrics`.

use berth_client::Client;
use berth_client::fetch::{Options, fetch};
use berth_client::finished_elements::Ends;
use berth_client::follow::{Whose, to_the_end};
use berth_client::lookup::{find, is_hidden};
use berth_job::summary::{label, state_word};
use berth_types::JobView;

use super::list::exit_code;
use crate::args::Wait;
use crate::commands::services;
use crate::console::{note, printable};
use crate::context::Context;
use crate::failure::Outcome;
use crate::show::{Format, View, metrics};

/// `berth wait`.
pub(crate) async fn run(context: &Context, args: &Wait) -> Outcome {
    let (client, mut jobs, mut code) = (context.client()?, Vec::new(), 0);
    for id in &args.ids {
        jobs.push(find(&client, id).await?);
    }
    // The columns of a table are known only at the end.
    let mut rows = Vec::new();
    let mut print = |view: View| match context.screen.format {
        Format::Csv => {
            rows.push(view.value);
            Ok(())
        }
        _ => context.screen.print_item(&view),
    };
    for job in jobs {
        if job.service.is_some() && !job.state.is_final() {
            code = code.max(services::wait(&client, job.id, false).await?);
            continue;
        }
        let mut elements = job
            .array
            .as_ref()
            .filter(|_| args.each)
            .map(|_| Ends::of(&job));
        while let Some(ends) = &mut elements
            && let Some(element) = ends.next(&client).await?
        {
            print(end_of(&client, &element, args).await)?;
        }
        let job = to_the_end(&client, job.id, None::<&mut Vec<u8>>, Whose::First).await?;
        print(end_of(&client, &job, args).await)?;
        code = if code == 0 { exit_code(&job) } else { code };
    }
    if !rows.is_empty() {
        context.screen.say("", rows.into(), "")?;
    }
    Ok(code)
}

async fn end_of(client: &Client, job: &JobView, args: &Wait) -> View {
    let mut value = berth_job::json::summary(job);
    if let Some(folder) = args
        .fetch
        .as_ref()
        .filter(|_| !(args.each && job.array.is_some()))
    {
        let options = Options {
            to: folder.join(label(job)),
            rank: None,
            force: true,
        };
        value["fetched_to"] = options.to.display().to_string().into();
        if let Err(error) = fetch(client, job, &options, drop).await {
            note(&format!("job {}: {error}", label(job)));
            value["fetch_error"] = error.to_string().into();
        }
    }
    let (state, why) = (state_word(job.state), printable(&job.reason_text));
    View {
        text: format!("job {} {state}: {why}\n", label(job)),
        value,
        names: vec![job.id.to_string()],
    }
}

/// `berth metrics`.
pub(crate) async fn metrics(context: &Context, id: &str) -> Outcome {
    let client = context.client()?;
    let job = find(&client, id).await?;
    let all = client.curves(job.id).await?;
    context
        .screen
        .print(&metrics::table(&context.screen, &all))?;
    if all.figures.is_empty() && context.screen.for_people() {
        note(&match (is_hidden(&job), &job.array) {
            (true, _) => "only the job's owner and admins can see its metrics".to_owned(),
            (_, Some(_)) => format!("`berth jobs --array {}` shows the metrics of the array's elements", job.id),
            _ => "the job has reported no metrics; report them with `task.progress(step, accuracy=0.9)` in Python"
                .to_owned(),
        });
    }
    Ok(0)
}
