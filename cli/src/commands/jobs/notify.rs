//! `berth notify`: what a user is told of all their jobs.

use std::time::Duration;

use berth_client::Client;
use berth_job::json::notify_value;
use berth_job::timestamp::rfc3339;
use berth_proto::v1::Subscription;
use berth_types::notifications::{Notify, Occasion, origin_of};
use berth_types::units::exact_duration;
use serde_json::json;

use crate::args::NotifyAction;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::show::{View, facts};

/// A test is waited for so many times so long.
const LOOKS: (u32, Duration) = (100, Duration::from_millis(250));

fn wish(own: &Subscription) -> Result<Option<Notify>, Failure> {
    let wish = own.notify.clone().map(Notify::try_from).transpose();
    Ok(wish.map_err(berth_client::Error::from)?)
}

pub(crate) async fn run(context: &Context, action: Option<NotifyAction>) -> Outcome {
    let (client, user) = (context.client()?, context.user());
    let own = client.subscription(&user).await?;
    let text = match action {
        None => return context.screen.print(&view(&own)?).map(|()| 0),
        Some(NotifyAction::Set { on, to, wait, idle }) => {
            let before = wish(&own)?.unwrap_or_default();
            let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
            let notify = Notify {
                on: on.unwrap_or(before.on),
                to: to.unwrap_or(before.to),
                wait_ms: wait.map_or(before.wait_ms, ms),
                idle_ms: idle.map_or(before.idle_ms, ms),
            };
            client.subscribe(&user, Some(&notify)).await?
                + "; `berth notify test` sends a test notification"
        }
        Some(NotifyAction::Off) => client.subscribe(&user, None).await?,
        Some(NotifyAction::Test) => test(&client, &user, &own).await?,
        Some(NotifyAction::Key) if own.signing_key.is_empty() => {
            let hint = "an admin sets `secret_keys` on the masters";
            return Err(Failure::local(
                "notifications are not signed, because the masters have no key",
                hint,
            ));
        }
        Some(NotifyAction::Key) => own.signing_key,
    };
    context.screen.say(&text, json!({ "text": text }), &text)?;
    Ok(0)
}

async fn test(client: &Client, user: &str, before: &Subscription) -> Result<String, Failure> {
    client.test_messages(user).await?;
    for _ in 0..LOOKS.0 {
        tokio::time::sleep(LOOKS.1).await;
        let now = client.subscription(user).await?;
        if now.failed_ms != before.failed_ms {
            return Err(Failure::local(
                now.error,
                "correct it with `berth notify set --to`",
            ));
        } else if now.waiting == 0 {
            return Ok("the test notification was delivered".to_owned());
        }
    }
    let hint = "delivery is retried for a day; the leader's log says what fails";
    Err(Failure::local(
        "the test notification has not been delivered yet",
        hint,
    ))
}

fn view(own: &Subscription) -> Result<View, Failure> {
    let wish = wish(own)?;
    let occasion = |wish: &Notify, one: &Occasion| match one {
        Occasion::Wait => format!("wait (after {})", exact_duration(wish.wait_ms)),
        Occasion::Idle => format!("idle (after {})", exact_duration(wish.idle_ms)),
        _ => one.name().to_owned(),
    };
    let on = wish
        .iter()
        .flat_map(|wish| wish.on.iter().map(move |one| occasion(wish, one)));
    let on = Some(Vec::from_iter(on).join(", ")).filter(|on| !on.is_empty());
    let to = wish.iter().flat_map(|wish| &wish.to);
    let to = Vec::from_iter(to.map(|to| origin_of(to).unwrap_or(to).to_owned()));
    let failed = own
        .failed_ms
        .map(|ms| format!("{}: {}", rfc3339(ms), own.error));
    Ok(View {
        text: facts(&[
            (
                "on",
                on.unwrap_or_else(|| {
                    "nothing; `berth notify set --to ADDRESS` turns notifications on".into()
                }),
            ),
            ("to", to.join(", ")),
            ("waiting", own.waiting.to_string()),
            (
                "last delivery",
                own.arrived_ms.map(rfc3339).unwrap_or_default(),
            ),
            ("last failure", failed.unwrap_or_default()),
        ]),
        value: json!({
            "notify": wish.as_ref().map(notify_value),
            "waiting": own.waiting,
            "arrived_at": own.arrived_ms.map(rfc3339),
            "failed_at": own.failed_ms.map(rfc3339),
            "error": own.error,
        }),
        names: to,
    })
}
