//! The gateway's word with the leader: its counts for the routes, one call at a time.

use std::sync::Arc;
use std::time::Duration;

use berth_api::GatewayReport;
use berth_client::Client;
use berth_host::service::{self, Watchdog};

use crate::listener::Listener;
use crate::replica::lock;
use crate::server::Gateway;

/// Between two reports, and the same while a request waits.
const EVERY: (Duration, Duration) = (Duration::from_millis(400), Duration::from_millis(100));

/// Serves until `end` and the last answer. `tell` gets what an operator should know.
pub async fn run(
    gateway: Arc<Gateway>,
    listener: Listener,
    (client, url): (&Client, &str),
    end: impl Future<Output = ()>,
    tell: impl Fn(&str),
) {
    let (id, mut serial) = (uuid::Uuid::now_v7().as_u64_pair().1, 0);
    let (mut usage, mut usage_serial) = (Vec::new(), 0);
    // A batch of usage is repeated until a leader has answered it.
    let mut next = |is_last, was_answered| {
        serial += 1;
        if was_answered {
            (usage, usage_serial) = (lock(&gateway.table).take_usage(), serial);
        }
        GatewayReport {
            gateway: id,
            serial,
            url: url.to_owned(),
            is_last,
            usage: usage.clone(),
            usage_serial,
            ..gateway.report()
        }
    };
    let mut was_answered = true;
    let link = async {
        let mut trouble = None;
        loop {
            let report = next(false, std::mem::take(&mut was_answered));
            let answer = client
                .route(&report)
                .await
                .map(|routes| gateway.route(routes));
            let now = answer.err().map(|error| error.to_string());
            match (&trouble, &now) {
                (None, Some(why)) => tell(&format!(
                    "no leader answers, so the last known routes stay in use: {why}"
                )),
                (Some(_), None) => tell("a leader answers"),
                _ => {}
            }
            (was_answered, trouble) = (now.is_none(), now);
            let holds = report.counts.iter().any(|counts| counts.held > 0);
            let _ = tokio::time::timeout(
                if holds { EVERY.1 } else { EVERY.0 },
                gateway.urgent.notified(),
            )
            .await;
        }
    };
    // Without a service manager there is nobody to tell.
    let _ = service::ready("serving");
    let end = async {
        end.await;
        service::stopping();
    };
    tokio::select! {
        () = Arc::clone(&gateway).serve(listener, end) => {}
        () = link => {}
        () = feed_watchdog() => {}
    }
    // Otherwise the leader forgets it after a while.
    if !was_answered {
        let _ = tokio::time::timeout(EVERY.0, client.route(&next(false, false))).await;
    }
    let _ = tokio::time::timeout(EVERY.0, client.route(&next(true, true))).await;
}

/// Apart from the reports: without a leader, one call takes as long as the service manager waits.
async fn feed_watchdog() {
    let mut watchdog = Watchdog::of_service_manager();
    loop {
        watchdog.turned();
        tokio::time::sleep(EVERY.0).await;
    }
}
