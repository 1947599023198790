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
/// Keeps an encoded word within the 75 characters of RFC 2047, even at four bytes per character.
const CHARS_PER_WORD: usize = 4;
/// SMTP's line limit, without the line ending.
const MAX_LINE_BYTES: usize = 998;
/// Encodes to MIME's limit of 76 characters.
const BASE64_LINE_BYTES: usize = 57;

/// Builds the subject, as RFC 2047 encoded words unless it is plain ASCII. Control characters become spaces to prevent
/// header injection.
fn subject(text: &str) -> String {
    let printable = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    let mut plain = String::from("Berth: ");
    plain.extend(printable.take(MAX_SUBJECT_CHARS));
    // A mail client would take a literal `=?` for the start of an encoded word.
    if plain.is_ascii() && !plain.contains("=?") {
        return plain;
    }
    let chars: Vec<_> = plain.chars().collect();
    let words = chars.chunks(CHARS_PER_WORD).map(|chunk| {
        let word = String::from_iter(chunk);
        let escaped = String::from_iter(word.bytes().map(|byte| format!("={byte:02X}")));
        format!("=?UTF-8?Q?{escaped}?=")
    });
    Vec::from_iter(words).join("\n ")
}

/// Returns the encoded body and its transfer encoding. A relay may reject 8-bit text and long lines (RFC 5321, sections
/// 2.4 and 4.5.3).
fn encode_body(body: String, transport: &MailTransport) -> (String, &'static str) {
    if matches!(transport, MailTransport::Program(_)) {
        return (body, "8bit");
    }
    if body.is_ascii() && body.lines().all(|line| line.len() < MAX_LINE_BYTES) {
        return (body, "7bit");
    }
    let body = body.replace('\n', "\r\n");
    let lines = body
        .as_bytes()
        .chunks(BASE64_LINE_BYTES)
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
    let to = &notification.message.to;
    let mail = format_mail(notification, transport);
    match transport {
        MailTransport::Program(program) => {
            let from_header = from.map_or_else(String::new, |from| format!("From: {from}\n"));
            run_sendmail(program, to, &(from_header + &mail)).await
        }
        // Unlike sendmail, a relay need not add the headers that are missing.
        MailTransport::Relay(address) => {
            let host = host_name();
            let from = from.map_or_else(|| format!("berth@{host}"), str::to_owned);
            let date = jiff::Timestamp::now().strftime("%a, %d %b %Y %T +0000");
            let text = format!("From: {from}\nDate: {date}\n{mail}");
            smtp::send(address, &host, &from, to, &text).await
        }
    }
}

/// Reads `/etc/hostname`, because the systemd unit hides `/proc/sys`.
fn host_name() -> String {
    let text = std::fs::read_to_string("/etc/hostname").unwrap_or_default();
    let name = text
        .lines()
        .map(str::trim)
        .find(|line| line.starts_with(char::is_alphanumeric));
    name.unwrap_or("localhost").to_owned()
}

async fn run_sendmail(program: &Path, to: &str, text: &str) -> Result<(), DeliveryError> {
    let mut command = Command::new(program);
    // With `-i`, a line with a single dot does not end the mail.
    command.args(["-i", "--", to]);
    // sendmail may deliver in the background, so its process group must outlive it.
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
    let stderr = String::from_utf8_lossy(&finished.stderr);
    let reason = format!("{status}: {}", stderr.trim());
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
        let (wrapped, _) = sent(&"x".repeat(2_000));
        assert!(wrapped.lines().all(|line| line.len() <= 76));
    }

    #[test]
    fn subject_cannot_inject_headers() {
        assert_eq!(subject("a\r\nBcc: b"), "Berth: a  Bcc: b");
        let encoded = subject("größe\nBcc: b");
        assert!(encoded.is_ascii() && encoded.lines().skip(1).all(|line| line.starts_with(" =?")));
    }
}
