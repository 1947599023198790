//! Sends a notification to a webhook, as a JSON POST. Redirects are not followed, since they may lead anywhere.

use std::path::Path;
use std::time::Duration;

use berth_job::timestamp::rfc3339;
use berth_tls::{WebhookSigningKey, connect_public};
use hyper::{Request, Response, Uri, header};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::{DeliveryError, OutgoingNotification, transient};

/// Builds the JSON body for `host`. Slack and Mattermost read `text`, and Discord reads `content`; all three ignore
/// other fields. Google Chat and Teams reject unknown fields.
fn payload(notification: &OutgoingNotification<'_>, host: &str) -> Value {
    let message = notification.message;
    // Zero-width spaces keep a job's name from forming mentions or links.
    let text = message
        .text
        .replace('@', "@\u{200b}")
        .replace("](", "]\u{200b}(");
    let link = notification.link.as_deref().unwrap_or_default();
    let with_link = format!("{text} {link}");
    let escaped = with_link.trim_end();
    if host.ends_with("chat.googleapis.com") {
        return json!({ "text": escaped.replace('<', "<\u{200b}") });
    }
    let is_teams = host.ends_with(".logic.azure.com") || host.ends_with(".powerplatform.com");
    if is_teams {
        let block = json!({ "type": "TextBlock", "text": escaped, "wrap": true });
        let card = json!({ "type": "AdaptiveCard", "version": "1.2", "body": [block] });
        let kind = "application/vnd.microsoft.card.adaptive";
        return json!({ "type": "message", "attachments": [{ "contentType": kind, "content": card }] });
    }
    json!({
        "text": escaped.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"),
        "content": escaped,
        "berth": {
            "id": notification.id,
            "kind": message.kind,
            "at": rfc3339(message.at_ms),
            "user": message.user,
            "job": message.job.map(|job| job.to_string()),
            "text": message.text,
            "link": notification.link,
        },
    })
}

async fn post(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<String>,
) -> hyper::Result<Response<()>> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // hyper makes progress only while the connection is polled.
    let connection = async {
        // A connection error also surfaces in the response.
        let _ = connection.await;
        std::future::pending().await
    };
    tokio::select! {
        response = sender.send_request(request) => Ok(response?.map(drop)),
        never = connection => never,
    }
}

/// Posts the notification, signed if there is a `key`. `extra_ca_certs` are trusted in addition to the system's.
pub(super) async fn send(
    notification: &OutgoingNotification<'_>,
    key: Option<WebhookSigningKey>,
    extra_ca_certs: Option<&Path>,
) -> Result<(), DeliveryError> {
    let invalid_url = || DeliveryError::Permanent("invalid address".to_owned());
    let uri: Uri = notification.message.to.parse().map_err(|_| invalid_url())?;
    let authority = uri.authority().ok_or_else(invalid_url)?;
    // A URL puts an IPv6 address in brackets.
    let host = authority.host().trim_matches(['[', ']']);

    let body = payload(notification, host).to_string();
    let now_s = berth_tls::now_ms() / 1_000;
    let mut request = Request::post(uri.path_and_query().map_or("/", |path| path.as_str()))
        .header(header::HOST, authority.as_str())
        .header(header::USER_AGENT, "berth")
        .header(header::CONTENT_TYPE, "application/json")
        .header("webhook-id", &notification.id)
        .header("webhook-timestamp", now_s);
    if let Some(key) = key {
        let signature = key.sign(&notification.id, now_s, &body);
        request = request.header("webhook-signature", signature);
    }
    let request = request.body(body).map_err(|_| invalid_url())?;

    let is_tls = uri.scheme_str() == Some("https");
    let default_port = if is_tls { 443 } else { 80 };
    let port = authority.port_u16().unwrap_or(default_port);
    let stream = TcpStream::connect((host, port)).await.map_err(transient)?;
    let response = if is_tls {
        let secured = connect_public(stream, host, extra_ca_certs).await;
        post(secured.map_err(transient)?, request).await
    } else {
        post(stream, request).await
    };
    check_status(&response.map_err(transient)?)
}

fn check_status(response: &Response<()>) -> Result<(), DeliveryError> {
    let reason = format!("answered with {}", response.status());
    let retry_after = response
        .headers()
        .get(header::RETRY_AFTER)
        .and_then(|text| text.to_str().ok()?.parse().ok())
        .map_or(Duration::ZERO, Duration::from_secs);
    match response.status().as_u16() {
        200..300 => Ok(()),
        // Request Timeout, Too Early, Too Many Requests, and server errors.
        408 | 425 | 429 | 500.. => Err(DeliveryError::Transient(reason, retry_after)),
        _ => Err(DeliveryError::Permanent(reason)),
    }
}

#[cfg(test)]
mod tests {
    use berth_types::notifications::Notification;

    use super::*;

    #[test]
    fn payload_escapes_mentions_and_omits_extra_fields_for_strict_receivers() {
        let message = Notification {
            text: "<!channel> @everyone [a](https://b)".into(),
            ..Notification::default()
        };
        let notification = OutgoingNotification {
            message: &message,
            id: "m".into(),
            link: None,
        };
        let slack = payload(&notification, "hooks.slack.com");
        let text = slack["text"].as_str().unwrap();
        for markup in ["<", "@e", "]("] {
            assert!(!text.contains(markup), "{text}");
        }
        assert_eq!(slack["berth"]["text"], message.text);
        let google_chat = payload(&notification, "chat.googleapis.com");
        assert_eq!(google_chat.as_object().unwrap().len(), 1);
    }
}
