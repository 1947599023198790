//! `berth gateway`.

use std::net::SocketAddr;
use std::time::Duration;

use berth_gateway::{Gateway, Options};
use berth_tls::PublicAcceptor;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::{TcpListener, TcpSocket};

use crate::args;
use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::process::asked_to_end;

/// A report that takes longer is outdated.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const BACKLOG: u32 = 4_096;

fn listen(address: SocketAddr, flag: &str) -> Result<TcpListener, Failure> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    socket.set_reuseaddr(true)?;
    let listener = socket.bind(address).and_then(|()| socket.listen(BACKLOG));
    listener.map_err(|error| {
        Failure::local(
            format!("cannot listen at {address}: {error}"),
            format!("name another address with {flag}"),
        )
    })
}

fn url(address: SocketAddr, has_tls: bool) -> String {
    let scheme = if has_tls { "https" } else { "http" };
    match address.ip().is_unspecified() {
        true => format!(
            "{scheme}://{}:{}",
            rustix::system::uname().nodename().to_string_lossy(),
            address.port()
        ),
        false => format!("{scheme}://{address}"),
    }
}

fn tls(args: &args::Gateway) -> Result<Option<PublicAcceptor>, Failure> {
    let tls = args.cert.as_ref().zip(args.cert_key.as_ref());
    let tls = tls
        .map(|(chain, key)| PublicAcceptor::open(chain, key))
        .transpose();
    let tls = tls.map_err(|why| {
        Failure::usage(
            why,
            "give --cert the chain of certificates and --cert-key its key, both in PEM",
        )
    })?;
    if tls.is_none() && !args.listen.ip().is_loopback() {
        let hint = "add --cert FILE --cert-key FILE; behind a proxy on this machine, listen on 127.0.0.1 with --keys";
        return Err(Failure::usage(
            format!("keys would reach {} without TLS", args.listen),
            hint,
        ));
    }
    Ok(tls)
}

pub(crate) async fn run(context: &Context, args: args::Gateway) -> Outcome {
    let tls = tls(&args)?;
    // Each stream takes two files, and shells allow 1,024.
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    );
    let (asked, address) = (asked_to_end()?, context.address()?);
    let client = address.client(REPORT_TIMEOUT)?;
    let listener = listen(args.listen, "--listen")?;
    let pages = args
        .metrics
        .map(|address| listen(address, "--metrics"))
        .transpose()?;
    let listen = listener.local_addr()?;
    let url = args.url.map_or_else(
        || url(listen, tls.is_some()),
        |url| url.trim_end_matches('/').to_owned(),
    );
    let gateway = Gateway::new(Options {
        listen,
        tls,
        keys: args.keys,
    });
    note(&format!("the gateway listens at {url}"));
    let end = async {
        asked.await;
        note(
            "the gateway is draining, and exits when its open requests finish; a second signal stops it now",
        );
    };
    let at_once = async {
        asked_to_end()?.await;
        asked_to_end()?.await;
        Ok(0)
    };
    let beside = async {
        let show = async {
            if let Some(pages) = pages {
                gateway.serve_pages(pages).await;
            }
        };
        tokio::join!(
            show,
            berth_tls::keep_fresh(client.dialler(), || address.masters.clone())
        );
        std::future::pending().await
    };
    tokio::select! {
        () = berth_gateway::run(gateway.clone(), listener, (&client, &url), end, note) => Ok(0),
        outcome = at_once => outcome,
        never = beside => never,
    }
}
