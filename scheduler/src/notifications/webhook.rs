//! A message as one POST of JSON. Redirects are not followed, since they may lead anywhere.

use std::path::Path;
use std::time::Duration;

use berth_job::timestamp::rfc3339;
use berth_tls::{SigningKey, connect_public};
use hyper::{Request, Response, Uri, header};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::{Failed, Letter, for_now};

/// Slack and Mattermost read `text`, and Discord `content`; all three pass over the rest. Google Chat and Teams refuse that.
fn body(letter: &Letter<'_>, host: &str) -> Value {
    let message = letter.message;
    // A job's name is to mention nobody and link nowhere.
    let inert = (message.text.replace('@', "@\u{200b}")).replace("](", "]\u{200b}(");
    let inert = format!("{inert} {}", letter.link.as_deref().unwrap_or_default());
    let inert = inert.trim_end();
    let is_of = |domains: &[&str]| domains.iter().any(|domain| host.ends_with(domain));
    if is_of(&["chat.googleapis.com"]) {
        return json!({ "text": inert.replace('<', "<\u{200b}") });
    }
    if is_of(&[".logic.azure.com", ".powerplatform.com"]) {
        let block = json!({ "type": "TextBlock", "text": inert, "wrap": true });
        let card = json!({ "type": "AdaptiveCard", "version": "1.2", "body": [block] });
        let kind = "application/vnd.microsoft.card.adaptive";
        return json!({ "type": "message", "attachments": [{ "contentType": kind, "content": card }] });
    }
    json!({
        "text": inert.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"),
        "content": inert,
        "berth": {
            "id": letter.id,
            "kind": message.kind,
            "at": rfc3339(message.at_ms),
            "user": message.user,
            "job": message.job.map(|job| job.to_string()),
            "text": message.text,
            "link": letter.link,
        },
    })
}

async fn post(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<String>,
) -> hyper::Result<Response<()>> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let connection = async {
        // How it has ended, the answer tells.
        let _ = connection.await;
        std::future::pending().await
    };
    tokio::select! {
        answer = sender.send_request(request) => Ok(answer?.map(drop)),
        never = connection => never,
    }
}

pub(super) async fn send(
    letter: &Letter<'_>,
    key: Option<SigningKey>,
    authorities: Option<&Path>,
) -> Result<(), Failed> {
    let no_address = || Failed::ForGood("invalid address".to_owned());
    let uri: Uri = letter.message.to.parse().map_err(|_| no_address())?;
    let authority = uri.authority().ok_or_else(no_address)?;
    let (host, is_tls) = (
        authority.host().trim_matches(['[', ']']),
        uri.scheme_str() == Some("https"),
    );
    let (body, now_s) = (body(letter, host).to_string(), berth_tls::now_ms() / 1_000);
    let mut request = Request::post(uri.path_and_query().map_or("/", |path| path.as_str()))
        .header(header::HOST, authority.as_str())
        .header(header::USER_AGENT, "berth")
        .header(header::CONTENT_TYPE, "application/json")
        .header("webhook-id", &letter.id)
        .header("webhook-timestamp", now_s);
    if let Some(key) = key {
        request = request.header("webhook-signature", key.sign(&letter.id, now_s, &body));
    }
    let request = request.body(body).map_err(|_| no_address())?;
    let port = authority
        .port_u16()
        .unwrap_or(if is_tls { 443 } else { 80 });
    let stream = TcpStream::connect((host, port)).await.map_err(for_now)?;
    let answer = match is_tls {
        true => {
            post(
                connect_public(stream, host, authorities)
                    .await
                    .map_err(for_now)?,
                request,
            )
            .await
        }
        false => post(stream, request).await,
    };
    let answer = answer.map_err(for_now)?;
    let why = format!("answered with {}", answer.status());
    let seconds = answer.headers().get(header::RETRY_AFTER);
    let seconds = seconds.and_then(|text| text.to_str().ok()?.parse().ok());
    match answer.status().as_u16() {
        200..300 => Ok(()),
        408 | 425 | 429 | 500.. => Err(Failed::ForNow(
            why,
            Duration::from_secs(seconds.unwrap_or(0)),
        )),
        _ => Err(Failed::ForGood(why)),
    }
}

#[cfg(test)]
mod tests {
    use berth_types::notifications::Message;

    use super::*;

    #[test]
    fn a_name_mentions_nobody_and_strict_receivers_get_nothing_else() {
        let message = Message {
            text: "<!channel> @everyone [a](https://b)".into(),
            ..Message::default()
        };
        let letter = Letter {
            message: &message,
            id: "m".into(),
            link: None,
        };
        let slack = body(&letter, "hooks.slack.com");
        let text = slack["text"].as_str().unwrap();
        assert!(
            ["<", "@e", "]("].iter().all(|live| !text.contains(live)),
            "{text}"
        );
        assert_eq!(slack["berth"]["text"], message.text);
        assert_eq!(
            body(&letter, "chat.googleapis.com")
                .as_object()
                .unwrap()
                .len(),
            1
        );
    }
}
