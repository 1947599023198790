//! A minimal SMTP client that sends one mail to a relay (RFC 5321). The master's systemd unit denies the privileges
//! that the sendmail of Exim and Postfix needs.

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::{DeliveryError, transient};

/// Limit on the total size of the relay's replies.
const MAX_REPLY_BYTES: u64 = 64 << 10;

/// Sends one mail. `text` holds the headers and the body, with any line endings.
pub(super) async fn send(
    relay: &str,
    host: &str,
    from: &str,
    to: &str,
    text: &str,
) -> Result<(), DeliveryError> {
    // These characters would let an address break out of the `RCPT TO` command.
    if to.contains(|c: char| c.is_control() || "<> ".contains(c)) {
        return Err(DeliveryError::Permanent("the address is not valid".into()));
    }
    let io_error = |error: std::io::Error| transient(format!("{relay}: {error}"));
    let stream = TcpStream::connect(relay).await.map_err(io_error)?;
    let (reader, mut writer) = stream.into_split();
    let mut replies = BufReader::new(reader.take(MAX_REPLY_BYTES)).lines();

    // The empty first command waits for the relay's greeting.
    let commands = [
        String::new(),
        format!("EHLO {host}\r\n"),
        format!("MAIL FROM:<{from}>\r\n"),
        format!("RCPT TO:<{to}>\r\n"),
        "DATA\r\n".to_owned(),
        dot_stuff(text),
    ];
    for command in commands {
        writer
            .write_all(command.as_bytes())
            .await
            .map_err(io_error)?;
        let reply = loop {
            let line = replies.next_line().await.map_err(io_error)?;
            let line = line.ok_or_else(|| transient(format!("{relay} closed the connection")))?;
            // A hyphen after the three-digit code means that the reply continues.
            if line.as_bytes().get(3) != Some(&b'-') {
                break line;
            }
        };
        // 2xx means done, 3xx continue, 4xx try again later, and 5xx rejected.
        match reply.as_bytes().first() {
            Some(b'2' | b'3') => {}
            Some(b'5') => return Err(DeliveryError::Permanent(format!("{relay}: {reply}"))),
            _ => return Err(transient(format!("{relay}: {reply}"))),
        }
    }
    // The relay has accepted the mail, so errors no longer matter.
    let _ = writer.write_all(b"QUIT\r\n").await;
    Ok(())
}

/// Encodes `text` for the DATA command, so that no line of it can end the mail and inject commands.
fn dot_stuff(text: &str) -> String {
    let mut data = String::new();
    for line in text.lines().flat_map(|line| line.split('\r')) {
        if line.starts_with('.') {
            data.push('.');
        }
        data.push_str(line);
        data.push_str("\r\n");
    }
    data + ".\r\n"
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Sends `text` to a mock relay with scripted `replies`. Returns what the relay received, and the result.
    async fn send_to_mock(
        replies: &'static str,
        text: &str,
    ) -> (String, Result<(), DeliveryError>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let relay = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut received = String::new();
            stream.write_all(replies.as_bytes()).await.unwrap();
            stream.read_to_string(&mut received).await.unwrap();
            received
        };
        tokio::join!(relay, send(&address, "m1", "b@m1", "ada@x", text))
    }

    #[tokio::test]
    async fn leading_dots_are_escaped() {
        let replies = "220 x\r\n250-x\r\n250 8BITMIME\r\n250 ok\r\n250 ok\r\n354 go\r\n250 ok\r\n";
        let (received, sent) = send_to_mock(replies, "To: a\n\n.\r.\nQUIT\n").await;
        assert!(sent.is_ok());
        assert_eq!(
            received,
            "EHLO m1\r\nMAIL FROM:<b@m1>\r\nRCPT TO:<ada@x>\r\nDATA\r\nTo: a\r\n\r\n..\r\n..\r\nQUIT\r\n.\r\nQUIT\r\n"
        );
    }

    #[tokio::test]
    async fn only_5xx_replies_are_permanent_failures() {
        let (_, sent) = send_to_mock("220 x\r\n250 x\r\n250 x\r\n550 no such user\r\n", "").await;
        assert!(
            matches!(sent, Err(DeliveryError::Permanent(reason)) if reason.contains("no such user"))
        );
        let (_, sent) = send_to_mock("421 busy\r\n", "").await;
        assert!(matches!(sent, Err(DeliveryError::Transient(..))));
    }
}
