//! The `[messages]` table: where masters may send notifications.

use std::path::PathBuf;

use berth_config::ConfigSection;
use berth_proto::channel::is_valid_address;
use berth_types::ValidationError;
use berth_types::notifications::{NotifySettings, webhook_origin};

use super::ValueError;

const SMTP_PORT: u16 = 25;

/// With the default values, no notifications are sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NotificationConfig {
    /// Allowed webhook origins: scheme, host and port, in lower case. A host may begin with `*.`.
    pub hosts: Vec<String>,
    pub mail: Option<MailTransport>,
    pub mail_from: Option<String>,
    /// CA certificates to trust in addition to the system's.
    pub authorities: Option<PathBuf>,
    /// URL of the web UI, for links in notifications.
    pub page: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MailTransport {
    /// Path of a sendmail-compatible program.
    Program(PathBuf),
    /// `host:port` of an SMTP relay.
    Relay(String),
}

fn parse_mail_transport(text: &str) -> Result<MailTransport, ValueError> {
    if text.starts_with('/') {
        return Ok(MailTransport::Program(text.into()));
    }
    // `@` would introduce a login, which is not supported.
    if let Some(relay) = text.strip_prefix("smtp://")
        && !relay.contains('@')
    {
        let relay = relay.trim_end_matches('/');
        for address in [relay.to_owned(), format!("{relay}:{SMTP_PORT}")] {
            if is_valid_address(&address) {
                return Ok(MailTransport::Relay(address));
            }
        }
    }
    let message = "is neither an SMTP relay nor an absolute path";
    let hint = "such as \"smtp://localhost:25\"; for TLS or a login, let a local mail server relay";
    Err((message.to_owned(), hint.to_owned()))
}

fn parse_sender(text: String) -> Result<String, ValueError> {
    let is_plain = text
        .chars()
        .all(|c| c.is_ascii_graphic() && !"<>,".contains(c));
    if is_plain && text.contains('@') {
        return Ok(text);
    }
    let hint = "such as \"berth@example.org\"";
    Err((format!("`{text}` is not a mail address"), hint.to_owned()))
}

/// Converts to lower case and drops the scheme's default port, so that equal origins compare equal.
fn normalise_origin(origin: &str) -> String {
    let origin = origin.to_ascii_lowercase();
    let default_port = if origin.starts_with("https:") {
        ":443"
    } else {
        ":80"
    };
    origin
        .strip_suffix(default_port)
        .unwrap_or(&origin)
        .to_owned()
}

/// Parses an entry of `hosts`, which must have no path.
fn parse_origin(host: &str) -> Result<String, ValueError> {
    let scheme = if host.contains("://") { "" } else { "https://" };
    let url = format!("{scheme}{}", host.trim_end_matches('/'));
    if webhook_origin(&url) == Some(url.as_str()) && !url.ends_with('/') {
        return Ok(normalise_origin(&url));
    }
    let hint = "such as \"hooks.slack.com\", \"*.example.org\" or \"http://127.0.0.1:9000\"";
    Err((format!("`{host}` is not a host"), hint.to_owned()))
}

/// Whether `origin` equals `pattern`, in which `*.` stands for any subdomain.
fn origin_matches(origin: &str, pattern: &str) -> bool {
    let Some((scheme, domain)) = pattern.split_once("*.") else {
        return origin == pattern;
    };
    origin
        .strip_prefix(scheme)
        .and_then(|rest| rest.strip_suffix(domain))
        // The wildcard must not match an IPv6 address or a port, as in `evil.example:1.chat.example`.
        .is_some_and(|subdomain| subdomain.ends_with('.') && !subdomain.contains(['[', ':']))
}

pub(super) fn read(mut section: ConfigSection<'_>) -> NotificationConfig {
    let hosts = section.texts("hosts").unwrap_or_default();
    NotificationConfig {
        hosts: hosts
            .iter()
            .filter_map(|host| section.ok_or_report("hosts", parse_origin(host)))
            .collect(),
        mail: section
            .non_empty_text("mail")
            .and_then(|text| section.ok_or_report("mail", parse_mail_transport(&text))),
        mail_from: section
            .non_empty_text("mail_from")
            .and_then(|text| section.ok_or_report("mail_from", parse_sender(text))),
        authorities: section.absolute_path("authorities").map(PathBuf::from),
        page: section.non_empty_text("page"),
    }
}

impl NotificationConfig {
    /// Returns a message and a hint if notifications may not be sent to `to`.
    pub(crate) fn rejection_reason(&self, to: &str) -> Option<(String, &'static str)> {
        let Some(origin) = webhook_origin(to).map(normalise_origin) else {
            // A recipient that is not a webhook URL is a mail address.
            if self.mail.is_some() {
                return None;
            }
            let hint = "use a webhook, or have an admin set `messages.mail` on the masters";
            return Some(("the masters have no mail program".to_owned(), hint));
        };
        if self.hosts.iter().any(|host| origin_matches(&origin, host)) {
            return None;
        }
        let hint =
            "an admin adds it to `messages.hosts` on the masters, or to `berth up --webhooks`";
        Some((format!("the masters may not call {origin}"), hint))
    }

    /// Returns an error for each recipient that is not allowed.
    pub(crate) fn validation_errors(&self, notify: &NotifySettings) -> Vec<ValidationError> {
        let mut errors = Vec::new();
        for (index, to) in notify.to.iter().enumerate() {
            if let Some((message, hint)) = self.rejection_reason(to) {
                let field = format!("notify.to[{index}]");
                errors.push(ValidationError::new(field, message, hint));
            }
        }
        errors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn webhooks_are_limited_to_listed_hosts_schemes_and_ports() {
        let hosts = ["https://hooks.example", "https://*.chat.example"];
        let config = NotificationConfig {
            hosts: hosts.map(str::to_owned).into(),
            ..NotificationConfig::default()
        };
        for (to, is_allowed) in [
            ("https://Hooks.Example:443/a", true),
            ("https://a.b.chat.example/", true),
            ("http://hooks.example/", false),
            ("https://hooks.example:8443/", false),
            ("https://hooks.example.evil.example/", false),
            ("https://evilchat.example/", false),
            ("https://evil.example/.chat.example", false),
            ("https://evil.example:1.chat.example", false),
            ("ada@example.org", false),
        ] {
            assert_eq!(config.rejection_reason(to).is_none(), is_allowed, "{to}");
        }
    }
}
