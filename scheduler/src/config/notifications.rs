//! `[messages]`: where masters may send them.

use std::path::PathBuf;

use berth_config::Section;
use berth_types::Fault;
use berth_types::notifications::{Notify, origin_of};

/// Without any of it, nothing is sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Messages {
    /// Each as scheme, host and port, in lower case. A host may begin with `*.`.
    pub hosts: Vec<String>,
    /// The way out for mail.
    pub mail: Option<Mail>,
    /// The sender's address.
    pub mail_from: Option<String>,
    /// Authorities that are trusted beside the system's.
    pub authorities: Option<PathBuf>,
    /// The address of the team's page, for links.
    pub page: Option<String>,
}

/// The way out for mail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mail {
    /// A program that is called as sendmail is.
    Program(PathBuf),
    /// `host:port` of an SMTP relay.
    Relay(String),
}

fn mail(text: &str) -> Result<Mail, (String, String)> {
    if text.starts_with('/') {
        return Ok(Mail::Program(text.into()));
    }
    let relay = text
        .strip_prefix("smtp://")
        .filter(|rest| !rest.contains('@'));
    let relay = relay.and_then(|rest| {
        let rest = rest.trim_end_matches('/');
        let mut addresses = [rest.to_owned(), format!("{rest}:25")].into_iter();
        addresses.find(|address| berth_proto::channel::is_address(address))
    });
    relay.map(Mail::Relay).ok_or_else(|| {
        let hint =
            "such as \"smtp://localhost:25\"; for TLS or a login, let a local mail server relay";
        let what = "is neither an SMTP relay nor an absolute path";
        (what.to_owned(), hint.to_owned())
    })
}

fn sender(text: String) -> Result<String, (String, String)> {
    let is_plain = text
        .chars()
        .all(|c| c.is_ascii_graphic() && !"<>,".contains(c));
    match is_plain && text.contains('@') {
        true => Ok(text),
        false => Err((
            format!("`{text}` is not a mail address"),
            "such as \"berth@example.org\"".to_owned(),
        )),
    }
}

fn normal(origin: &str) -> String {
    let origin = origin.to_ascii_lowercase();
    let usual = if origin.starts_with("https:") {
        ":443"
    } else {
        ":80"
    };
    origin.strip_suffix(usual).unwrap_or(&origin).to_owned()
}

pub(super) fn read(mut section: Section<'_>) -> Messages {
    let hosts = section.texts("hosts").unwrap_or_default();
    let hosts = hosts.iter().filter_map(|host| {
        let scheme = if host.contains("://") { "" } else { "https://" };
        let whole = format!("{scheme}{}", host.trim_end_matches('/'));
        let origin = origin_of(&whole).filter(|origin| *origin == whole && !origin.ends_with('/'));
        let hint = "such as \"hooks.slack.com\", \"*.example.org\" or \"http://127.0.0.1:9000\"";
        let wrong = || (format!("`{host}` is not a host"), hint.to_owned());
        section.checked("hosts", origin.map(normal).ok_or_else(wrong))
    });
    Messages {
        hosts: hosts.collect(),
        mail: (section.filled("mail")).and_then(|text| section.checked("mail", mail(&text))),
        mail_from: (section.filled("mail_from"))
            .and_then(|text| section.checked("mail_from", sender(text))),
        authorities: section.absolute("authorities").map(PathBuf::from),
        page: section.filled("page"),
    }
}

impl Messages {
    /// Why nothing may be sent to an address, and what to do.
    pub(crate) fn refusal(&self, to: &str) -> Option<(String, &'static str)> {
        let Some(origin) = origin_of(to).map(normal) else {
            let hint = "use a webhook, or have an admin set `messages.mail` on the masters";
            let what = || ("the masters have no mail program".to_owned(), hint);
            return self.mail.is_none().then(what);
        };
        let allows = |host: &String| match host.split_once("*.") {
            Some((scheme, domain)) => (origin.strip_prefix(scheme))
                .and_then(|rest| rest.strip_suffix(domain))
                .is_some_and(|own| own.ends_with('.') && !own.contains(['[', ':'])),
            None => *host == origin,
        };
        let hint =
            "an admin adds it to `messages.hosts` on the masters, or to `berth up --webhooks`";
        (!self.hosts.iter().any(allows))
            .then(|| (format!("the masters may not call {origin}"), hint))
    }

    /// For the addresses of a wish.
    pub(crate) fn faults(&self, notify: &Notify) -> Vec<Fault> {
        let all = notify.to.iter().enumerate();
        all.filter_map(|(at, to)| {
            let (what, hint) = self.refusal(to)?;
            Some(Fault::new(format!("notify.to[{at}]"), what, hint))
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_hosts_schemes_and_ports_that_are_named_are_called() {
        let hosts = ["https://hooks.example", "https://*.chat.example"];
        let allowed = Messages {
            hosts: hosts.map(str::to_owned).into(),
            ..Messages::default()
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
            assert_eq!(allowed.refusal(to).is_none(), is_allowed, "{to}");
        }
    }
}
