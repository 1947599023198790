//! One mail to a relay (RFC 5321). The master's systemd unit denies the privileges that the sendmail of Exim and Postfix needs.

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::{Failed, for_now};

/// Most that is read of all replies together.
const MAX_REPLY_BYTES: u64 = 64 << 10;

/// `text` has the headers and the body, with any line ends.
pub(super) async fn send(
    relay: &str,
    host: &str,
    (from, to): (&str, &str),
    text: &str,
) -> Result<(), Failed> {
    if to.contains(|c: char| c.is_control() || "<> ".contains(c)) {
        return Err(Failed::ForGood("the address is not valid".to_owned()));
    }
    let failed = |error: std::io::Error| for_now(format!("{relay}: {error}"));
    let (replies, mut out) = TcpStream::connect(relay)
        .await
        .map_err(failed)?
        .into_split();
    let mut replies = BufReader::new(replies.take(MAX_REPLY_BYTES)).lines();
    // The relay speaks first.
    let commands = [
        String::new(),
        format!("EHLO {host}\r\n"),
        format!("MAIL FROM:<{from}>\r\n"),
        format!("RCPT TO:<{to}>\r\n"),
        "DATA\r\n".to_owned(),
        data(text),
    ];
    for command in commands {
        out.write_all(command.as_bytes()).await.map_err(failed)?;
        let reply = loop {
            let line = replies.next_line().await.map_err(failed)?;
            let line = line.ok_or_else(|| for_now(format!("{relay} closed the connection")))?;
            if line.as_bytes().get(3) != Some(&b'-') {
                break line;
            }
        };
        match reply.as_bytes().first() {
            Some(b'2' | b'3') => {}
            Some(b'5') => return Err(Failed::ForGood(format!("{relay}: {reply}"))),
            _ => return Err(for_now(format!("{relay}: {reply}"))),
        }
    }
    // The relay has taken the mail.
    let _ = out.write_all(b"QUIT\r\n").await;
    Ok(())
}

/// No line of a user's can end the mail and go on with commands.
fn data(text: &str) -> String {
    let lines = text.lines().flat_map(|line| line.split('\r'));
    let lines = lines.map(|line| match line.starts_with('.') {
        true => format!(".{line}\r\n"),
        false => format!("{line}\r\n"),
    });
    String::from_iter(lines) + ".\r\n"
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// What a relay with these replies receives, and the outcome.
    async fn talk(replies: &'static str, text: &str) -> (String, Result<(), Failed>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let relay = async {
            let (mut stream, mut heard) = (listener.accept().await.unwrap().0, String::new());
            stream.write_all(replies.as_bytes()).await.unwrap();
            stream.read_to_string(&mut heard).await.unwrap();
            heard
        };
        tokio::join!(relay, send(&address, "m1", ("b@m1", "ada@x"), text))
    }

    #[tokio::test]
    async fn a_dot_in_the_text_stays_text() {
        let replies = "220 x\r\n250-x\r\n250 8BITMIME\r\n250 ok\r\n250 ok\r\n354 go\r\n250 ok\r\n";
        let (heard, sent) = talk(replies, "To: a\n\n.\r.\nQUIT\n").await;
        assert!(sent.is_ok());
        assert_eq!(
            heard,
            "EHLO m1\r\nMAIL FROM:<b@m1>\r\nRCPT TO:<ada@x>\r\nDATA\r\nTo: a\r\n\r\n..\r\n..\r\nQUIT\r\n.\r\nQUIT\r\n"
        );
    }

    #[tokio::test]
    async fn only_a_permanent_refusal_is_final() {
        let (_, sent) = talk("220 x\r\n250 x\r\n250 x\r\n550 no such user\r\n", "").await;
        assert!(matches!(sent, Err(Failed::ForGood(why)) if why.contains("no such user")));
        let (_, sent) = talk("421 busy\r\n", "").await;
        assert!(sent.is_err() && !matches!(sent, Err(Failed::ForGood(_))));
    }
}
