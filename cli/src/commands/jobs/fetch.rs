//! `berth fetch`.

use berth_client::fetch::{Fetched, Missed, Options, fetch};
use berth_client::lookup::find;
use serde_json::json;

use crate::args::Fetch;
use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::show::time::bytes;

pub(crate) async fn run(context: &Context, args: &Fetch) -> Outcome {
    let client = context.client()?;
    let job = find(&client, &args.id).await?;
    let options = Options {
        to: args.to.clone(),
        rank: args.rank,
        force: args.force,
    };
    let fetched = fetch(&client, &job, &options, tell_missed).await?;
    for text in &fetched.notes {
        note(&format!("note: {text}"));
    }
    report(context, args, &fetched)
}

fn tell_missed(missed: Missed) {
    note(&match missed {
        Missed::Element(name, error) => format!("{name}: {error}"),
        Missed::Worker(rank, error) => format!("worker {rank}: {error}"),
        Missed::Differs(rank, path) => format!(
            "worker {rank} has a different {}: fetch it with --rank {rank} --to DIRECTORY",
            path.display()
        ),
        Missed::Exists(path) => format!(
            "{} already exists with different content: add --force, or --to DIRECTORY",
            path.display()
        ),
    });
}

fn report(context: &Context, args: &Fetch, fetched: &Fetched) -> Outcome {
    let files: Vec<String> = fetched
        .files
        .iter()
        .map(|file| file.display().to_string())
        .collect();
    let noun = if files.len() == 1 { "file" } else { "files" };
    let text = format!(
        "{} {noun}, {}, in {}",
        files.len(),
        bytes(fetched.bytes),
        args.to.display()
    );
    context.screen.say(
        &text,
        json!({ "files": files, "bytes": fetched.bytes }),
        &files.join(" "),
    )?;
    match fetched.missed {
        0 => Ok(0),
        _ => Err(Failure::local(
            "not everything was fetched",
            "the lines above say what, and why",
        )),
    }
}
