//! Queues: list them, set and drop their rules.

use serde_json::json;

use crate::args::QueueAction;
use crate::context::Context;
use crate::failure::Outcome;
use crate::show::queue;

/// `berth queues`.
pub(crate) async fn list(context: &Context) -> Outcome {
    let queues = context.client()?.queues().await?;
    let view = queue::list(&context.screen, &queues);
    context.screen.print(&view)?;
    Ok(0)
}

/// `berth queue …`.
pub(crate) async fn run(context: &Context, action: QueueAction) -> Outcome {
    let client = context.client()?;
    let (name, text) = match action {
        QueueAction::List => return list(context).await,
        QueueAction::Set(set) => {
            let text = client.set_queue(&set.name, &set.change()).await?;
            (set.name, text)
        }
        QueueAction::Delete { name } => {
            let text = client.delete_queue(&name).await?;
            (name, text)
        }
    };
    let value = json!({ "name": name, "text": text });
    context.screen.say(&text, value, &name)?;
    Ok(0)
}

/// `berth reservations`.
pub(crate) async fn reservations(context: &Context) -> Outcome {
    let windows = context.client()?.reservations().await?;
    context
        .screen
        .print(&queue::reservations(&context.screen, &windows))?;
    Ok(0)
}
