//! `berth status` and `berth report`.

use crate::args::Report;
use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::show::{cluster, ledger, team};

pub(crate) async fn status(context: &Context) -> Outcome {
    let client = context.client()?;
    let (status, policy) = (client.status().await?, client.policy().await?);
    let view = cluster::status(&context.screen, &status, &policy);
    context.screen.print(&view)?;
    Ok(0)
}

pub(crate) async fn report(context: &Context, args: &Report) -> Outcome {
    let (client, until_ms) = (context.client()?, args.until.map(|until| until.at_ms));
    let view = match (args.by.as_str(), until_ms) {
        ("queue", None) => ledger::report(
            &context.screen,
            &client.report(args.since.ago.unwrap_or_default()).await?,
        ),
        ("queue", _) => {
            return Err(Failure::usage(
                "the report by queue ends now",
                "add --by team, or drop --until",
            ));
        }
        (_, Some(until_ms)) if until_ms <= args.since.at_ms => {
            return Err(Failure::usage(
                "--until is not after --since",
                "give an earlier --since, which is 24h ago by default",
            ));
        }
        _ => {
            let ((config, _), usage) = tokio::try_join!(
                client.config(),
                client.team_usage(args.since.at_ms, until_ms)
            )?;
            if config.teams.is_empty() && config.qos.is_empty() {
                note("usage by team is recorded only while there are teams or QOS");
            }
            team::usage(&context.screen, &config, &usage)
        }
    };
    context.screen.print(&view)?;
    Ok(0)
}
