//! Sends the gateway's counters to the leader and receives routes in return, one call at a time.

use std::sync::Arc;
use std::time::Duration;

use berth_api::GatewayReport;
use berth_client::Client;
use berth_host::service::{self, ServiceWatchdog};

use crate::listener::HandoverListener;
use crate::replica::lock;
use crate::server::Gateway;

const REPORT_INTERVAL: Duration = Duration::from_millis(400);
/// The report interval while requests are queued.
const QUEUED_REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// Serves until `shutdown` completes and all requests are answered. `log` receives messages for the operator.
pub async fn run(
    gateway: Arc<Gateway>,
    listener: HandoverListener,
    (client, url): (&Client, &str),
    shutdown: impl Future<Output = ()>,
    log: impl Fn(&str),
) {
    let id = uuid::Uuid::now_v7().as_u64_pair().1;
    let mut serial = 0;
    let mut usage = Vec::new();
    let mut usage_serial = 0;
    // A batch of usage is repeated until a leader has answered it.
    let mut next_report = |is_last, was_answered| {
        serial += 1;
        if was_answered {
            usage = lock(&gateway.table).take_usage();
            usage_serial = serial;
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
        let mut last_error = None;
        loop {
            let report = next_report(false, std::mem::take(&mut was_answered));
            let result = client
                .route(&report)
                .await
                .map(|routes| gateway.set_routes(routes));
            let error = result.err().map(|error| error.to_string());
            match (&last_error, &error) {
                (None, Some(reason)) => log(&format!(
                    "no leader answers, so the last known routes stay in use: {reason}"
                )),
                (Some(_), None) => log("a leader answers"),
                _ => {}
            }
            was_answered = error.is_none();
            last_error = error;
            let has_queued = report.counts.iter().any(|counts| counts.held > 0);
            let interval = if has_queued {
                QUEUED_REPORT_INTERVAL
            } else {
                REPORT_INTERVAL
            };
            let _ = tokio::time::timeout(interval, gateway.report_now.notified()).await;
        }
    };
    // There may be no service manager to notify.
    let _ = service::notify_ready("serving");
    let shutdown = async {
        shutdown.await;
        service::notify_stopping();
    };
    tokio::select! {
        () = Arc::clone(&gateway).serve(listener, shutdown) => {}
        () = link => {}
        () = feed_watchdog() => {}
    }
    // Sign off on a best-effort basis. Failing that, the leader expires this gateway after a while.
    if !was_answered {
        let _ =
            tokio::time::timeout(REPORT_INTERVAL, client.route(&next_report(false, false))).await;
    }
    let _ = tokio::time::timeout(REPORT_INTERVAL, client.route(&next_report(true, true))).await;
}

/// Runs separately from the report loop, because without a leader one call can last as long as the watchdog timeout.
async fn feed_watchdog() {
    let mut watchdog = ServiceWatchdog::from_env();
    loop {
        watchdog.feed();
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}
