//! Sends a notification as mail, through an SMTP relay or a sendmail-compatible program.

use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};
use berth_host::subprocess::{StdoutMode, Subprocess, SubprocessError};
use tokio::process::Command;

use super::{DeliveryError, OutgoingNotification, smtp, transient};
use crate::config::MailTransport;

/// `EX_DATAERR`, `EX_NOUSER` and `EX_NOHOST` of sysexits.h.
const PERMANENT_EXIT_CODES: [i32; 3] = [65, 67, 68];
const MAX_SUBJECT_CHARS: usize = 100;

/// Builds the subject, as RFC 2047 encoded words unless it is plain ASCII. Control characters become spaces to prevent
/// header injection.
fn subject(text: &str) -> String {
    let chars = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    let chars: Vec<_> = "Berth: "
        .chars()
        .chain(chars.take(MAX_SUBJECT_CHARS))
        .collect();
    let plain = String::from_iter(&chars);
    if plain.is_ascii() && !plain.contains("=?") {
        return plain;
    }
    let words = chars.chunks(4).map(|chunk| {
        let bytes = String::from_iter(chunk).into_bytes().into_iter();
        format!(
            "=?UTF-8?Q?{}?=",
            String::from_iter(bytes.map(|byte| format!("={byte:02X}")))
        )
    });
    Vec::from_iter(words).join("\n ")
}

/// Returns the encoded body and its transfer encoding. A relay need take neither 8-bit text nor long lines (RFC 5321, sections 2.4 and 4.5.3).
fn encode_body(body: String, transport: &MailTransport) -> (String, &'static str) {
    if matches!(transport, MailTransport::Program(_)) {
        return (body, "8bit");
    }
    if body.is_ascii() && body.lines().all(|line| line.len() < 998) {
        return (body, "7bit");
    }
    let body = body.replace('\n', "\r\n");
    let lines = body
        .as_bytes()
        .chunks(57)
        .map(|bytes| BASE64_STANDARD.encode(bytes) + "\n");
    (lines.collect(), "base64")
}

fn format_mail(notification: &OutgoingNotification<'_>, transport: &MailTransport) -> String {
    let message = notification.message;
    let link = notification.link.as_deref().unwrap_or_default();
    let (body, encoding) = encode_body(format!("{}\n{link}\n", message.text), transport);
    format!(
        "To: {}\nSubject: {}\nMessage-ID: <{}@berth>\nAuto-Submitted: auto-generated\nMIME-Version: 1.0\n\
         Content-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: {encoding}\n\n{body}",
        message.to,
        subject(&message.text),
        notification.id,
    )
}

pub(super) async fn send(
    transport: &MailTransport,
    from: Option<&str>,
    notification: &OutgoingNotification<'_>,
) -> Result<(), DeliveryError> {
    match transport {
        MailTransport::Program(program) => {
            let from = from.map_or_else(String::new, |from| format!("From: {from}\n"));
            run_sendmail(
                program,
                &notification.message.to,
                &(from + &format_mail(notification, transport)),
            )
            .await
        }
        // Unlike sendmail, a relay need not add the headers that are missing.
        MailTransport::Relay(address) => {
            let host = host_name();
            let from = from.map_or_else(|| format!("berth@{host}"), str::to_owned);
            let date = jiff::Timestamp::now().strftime("%a, %d %b %Y %T +0000");
            let text = format!(
                "From: {from}\nDate: {date}\n{}",
                format_mail(notification, transport)
            );
            smtp::send(address, &host, (&from, &notification.message.to), &text).await
        }
    }
}

/// Reads `/etc/hostname`, because the systemd unit hides `/proc/sys`.
fn host_name() -> String {
    let name = std::fs::read_to_string("/etc/hostname").unwrap_or_default();
    let name = name
        .lines()
        .map(str::trim)
        .find(|line| line.starts_with(char::is_alphanumeric));
    name.unwrap_or("localhost").to_owned()
}

async fn run_sendmail(program: &Path, to: &str, text: &str) -> Result<(), DeliveryError> {
    let mut command = Command::new(program);
    command.args(["-i", "--", to]);
    // sendmail may deliver in the background.
    let subprocess = Subprocess {
        timeout: super::SEND_TIMEOUT,
        input: text.as_bytes(),
        stdout: StdoutMode::Discard,
        kill_group: false,
    };
    let finished = subprocess.run(command).await;
    let status = finished.status.map_err(|error| match error {
        SubprocessError::Io(error) => transient(format!("{}: {error}", program.display())),
        _ => transient("no answer"),
    })?;
    let reason = format!(
        "{status}: {}",
        String::from_utf8_lossy(&finished.stderr).trim()
    );
    match status.code() {
        Some(0) => Ok(()),
        Some(code) if PERMANENT_EXIT_CODES.contains(&code) => Err(DeliveryError::Permanent(reason)),
        _ => Err(transient(format!(
            "{reason}; under the packaged unit, set `messages.mail` to \"smtp://localhost\""
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relay_body_has_short_ascii_lines() {
        let sent = |body: &str| encode_body(body.into(), &MailTransport::Relay(String::new()));
        assert_eq!(sent("done\n"), ("done\n".into(), "7bit"));
        assert_eq!(sent("größe\n"), ("Z3LDtsOfZQ0K\n".into(), "base64"));
        assert!(
            sent(&"x".repeat(2_000))
                .0
                .lines()
                .all(|line| line.len() <= 76)
        );
    }

    #[test]
    fn subject_cannot_inject_headers() {
        assert_eq!(subject("a\r\nBcc: b"), "Berth: a  Bcc: b");
        let encoded = subject("größe\nBcc: b");
        assert!(encoded.is_ascii() && encoded.lines().skip(1).all(|line| line.starts_with(" =?")));
    }
}
