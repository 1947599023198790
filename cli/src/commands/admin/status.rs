//! `berth status` and `berth report`.

use crate::context::Context;
use crate::failure::Outcome;
use crate::show::{ledger, other};

pub(crate) async fn status(context: &Context) -> Outcome {
    let client = context.client()?;
    let (status, policy) = (client.status().await?, client.policy().await?);
    let view = other::status(&context.screen, &status, &policy);
    context.screen.print(&view)?;
    Ok(0)
}

pub(crate) async fn report(context: &Context, since: std::time::Duration) -> Outcome {
    let report = context.client()?.report(since).await?;
    let view = ledger::report(&context.screen, &report);
    context.screen.print(&view)?;
    Ok(0)
}
