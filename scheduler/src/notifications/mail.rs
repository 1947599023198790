//! A message as mail: to an SMTP relay, or through a program that is called as sendmail is.

use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};
use berth_host::subprocess::{RunError, Stdout, Subprocess};
use tokio::process::Command;

use super::{Failed, Letter, for_now, smtp};
use crate::config::Mail;

/// `EX_DATAERR`, `EX_NOUSER` and `EX_NOHOST` of sysexits.h.
const FOR_GOOD: [i32; 3] = [65, 67, 68];
/// Characters of the text that are the subject.
const SUBJECT: usize = 100;

/// As encoded words (RFC 2047), unless it is plain. A line break of the user's begins no header.
fn subject(text: &str) -> String {
    let flat = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    let flat = Vec::from_iter("Berth: ".chars().chain(flat.take(SUBJECT)));
    let whole = String::from_iter(&flat);
    if whole.is_ascii() && !whole.contains("=?") {
        return whole;
    }
    let words = flat.chunks(4).map(|some| {
        let bytes = String::from_iter(some).into_bytes().into_iter();
        format!(
            "=?UTF-8?Q?{}?=",
            String::from_iter(bytes.map(|byte| format!("={byte:02X}")))
        )
    });
    Vec::from_iter(words).join("\n ")
}

/// A body and its transfer encoding. A relay need take neither 8-bit text nor long lines (RFC 5321, sections 2.4 and 4.5.3).
fn encoded(body: String, way: &Mail) -> (String, &'static str) {
    if matches!(way, Mail::Program(_)) {
        return (body, "8bit");
    }
    if body.is_ascii() && body.lines().all(|line| line.len() < 998) {
        return (body, "7bit");
    }
    let body = body.replace('\n', "\r\n");
    let lines = (body.as_bytes().chunks(57)).map(|bytes| BASE64_STANDARD.encode(bytes) + "\n");
    (lines.collect(), "base64")
}

fn text(letter: &Letter<'_>, way: &Mail) -> String {
    let (message, link) = (letter.message, letter.link.as_deref().unwrap_or_default());
    let (body, encoding) = encoded(format!("{}\n{link}\n", message.text), way);
    format!(
        "To: {}\nSubject: {}\nMessage-ID: <{}@berth>\nAuto-Submitted: auto-generated\nMIME-Version: 1.0\n\
         Content-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: {encoding}\n\n{body}",
        message.to,
        subject(&message.text),
        letter.id,
    )
}

pub(super) async fn send(
    way: &Mail,
    from: Option<&str>,
    letter: &Letter<'_>,
) -> Result<(), Failed> {
    match way {
        Mail::Program(program) => {
            let from = from.map_or_else(String::new, |from| format!("From: {from}\n"));
            through(program, &letter.message.to, &(from + &text(letter, way))).await
        }
        // Unlike sendmail, a relay need not add the headers that are missing.
        Mail::Relay(address) => {
            let host = host_name();
            let from = from.map_or_else(|| format!("berth@{host}"), str::to_owned);
            let date = jiff::Timestamp::now().strftime("%a, %d %b %Y %T +0000");
            let text = format!("From: {from}\nDate: {date}\n{}", text(letter, way));
            smtp::send(address, &host, (&from, &letter.message.to), &text).await
        }
    }
}

/// The unit hides `/proc/sys`.
fn host_name() -> String {
    let name = std::fs::read_to_string("/etc/hostname").unwrap_or_default();
    let name = name
        .lines()
        .map(str::trim)
        .find(|line| line.starts_with(char::is_alphanumeric));
    name.unwrap_or("localhost").to_owned()
}

async fn through(program: &Path, to: &str, text: &str) -> Result<(), Failed> {
    let mut command = Command::new(program);
    command.args(["-i", "--", to]);
    // sendmail may deliver in the background.
    let subprocess = Subprocess {
        timeout: super::TIMEOUT,
        input: text.as_bytes(),
        stdout: Stdout::Discard,
        kill_group: false,
    };
    let finished = subprocess.run(command).await;
    let status = finished.status.map_err(|error| match error {
        RunError::Io(error) => for_now(format!("{}: {error}", program.display())),
        _ => for_now("no answer"),
    })?;
    let why = format!(
        "{status}: {}",
        String::from_utf8_lossy(&finished.stderr).trim()
    );
    match status.code() {
        Some(0) => Ok(()),
        Some(code) if FOR_GOOD.contains(&code) => Err(Failed::ForGood(why)),
        _ => Err(for_now(format!(
            "{why}; under the packaged unit, set `messages.mail` to \"smtp://localhost\""
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relay_gets_short_lines_of_ascii() {
        let sent = |body: &str| encoded(body.into(), &Mail::Relay(String::new()));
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
    fn a_name_begins_no_header() {
        assert_eq!(subject("a\r\nBcc: b"), "Berth: a  Bcc: b");
        let encoded = subject("größe\nBcc: b");
        assert!(encoded.is_ascii() && encoded.lines().skip(1).all(|line| line.starts_with(" =?")));
    }
}
