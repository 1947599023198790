//! `berth ui`: the server of the web UI in `ui/web`. It decides nothing: masters say what each person may see and do.
//!
//! Browsers ask again and again, which passes every proxy and recovers by itself. The leader is asked once for all who ask the same.
//!
//! Must not know: what a role may do. Start reading at `answer`, which routes every request.

mod actions;
mod args;
mod assets;
mod auth;
mod cache;
mod history;
mod logs;
mod nodes;
mod queries;
mod reply;
mod shell;
mod tiles;

use std::io::IsTerminal;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use berth_client::Client;
use berth_frontend::console::note;
use berth_frontend::{context, failure, process, show};
use futures_util::future::LocalBoxFuture;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, Semaphore};

pub use self::args::Ui;
use self::auth::Door;
use self::reply::{Asked, Refusal};
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::process::asked_to_end;

const USUAL_PORT: u16 = 7680;
/// Longer than an election, and short enough that a browser soon tells of a cluster that is gone.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// What all requests share.
struct Page {
    /// With the page's own certificate.
    client: Arc<Client>,
    door: Door,
    /// Without a slash at its end.
    prefix: String,
    cache: cache::Cache,
    tiles: Mutex<tiles::Fresh>,
    history: Mutex<history::History>,
    nodes: Mutex<nodes::NodeList>,
    shells: shell::Shells,
    /// A what-if takes a core, and a copy of the state.
    simulations: Semaphore,
}

async fn answer(page: &Arc<Page>, peer: SocketAddr, request: Request) -> Result<Response, Refusal> {
    let (head, body) = request.into_parts();
    let whole = head.uri.path();
    let path = whole
        .strip_prefix(&page.prefix)
        .filter(|rest| rest.is_empty() || rest.starts_with('/'));
    let Some(path) = path.unwrap_or(whole).strip_prefix('/') else {
        return Ok(Redirect::temporary(&format!("{whole}/")).into_response());
    };
    let Some(call) = path.strip_prefix("api/") else {
        return assets::answer(path, &head.headers);
    };
    auth::check_origin(&head.headers)?;
    let words = Vec::from_iter(call.split('/'));
    if head.method == Method::POST && words == ["session"] {
        let key = page.door.open(&Asked::of_body(body).await?, peer)?;
        return Ok(reply::json(&json!({ "key": key })));
    }
    let person = page.door.admit(&page.client, &head.headers).await?;
    let asked = Asked::of_query(head.uri.query());
    let answer = match (head.method, &words[..]) {
        (Method::GET, ["tiles"]) => tiles::answer(page, &asked).await?,
        (Method::GET, ["jobs", id, "logs"]) => return logs::follow(person, id, &asked).await,
        (Method::GET, _) => {
            // Every role sees the same queues and teams, so all viewers share one cached answer.
            let key = match words[0] {
                "queues" => (String::new(), call.to_owned()),
                "teams" => (String::new(), head.uri.to_string()),
                _ => (person.name.clone(), head.uri.to_string()),
            };
            let events = tiles::fresh(page).await?.last.next_event;
            let read = queries::answer(page, &person, &words, &asked);
            page.cache.get(key, events, read).await?
        }
        (Method::POST, ["jobs", id, "shell"]) => {
            return shell::open(page, person, id, &Asked::of_body(body).await?).await;
        }
        (Method::POST, _) => {
            let done =
                actions::carry_out(page, &person, &words, &Asked::of_body(body).await?).await;
            if words[0] != "shells" {
                page.cache.forget(&person.name);
            }
            return Ok(reply::json(&done?));
        }
        _ => {
            return Err(Refusal::new(
                StatusCode::METHOD_NOT_ALLOWED,
                "method not allowed",
                "",
            ));
        }
    };
    Ok(answer.response(&head.headers))
}

async fn serve(
    State(page): State<Arc<Page>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    request: Request,
) -> Response {
    let answered = answer(&page, peer, request).await;
    reply::guarded(answered.unwrap_or_else(Refusal::response))
}

async fn listen(args: &Ui) -> Result<TcpListener, Failure> {
    let usual = SocketAddr::from((Ipv4Addr::LOCALHOST, USUAL_PORT));
    let address = args.listen.unwrap_or(usual);
    if !address.ip().is_loopback() {
        let hint = "listen on 127.0.0.1, and reach it with `ssh -L`, or through a proxy on this machine that has TLS";
        return Err(Failure::usage(
            format!("cannot listen on {address}: session keys would cross the network without TLS"),
            hint,
        ));
    }
    let may_move = args.listen.is_none() && args.proxy_secret.is_none();
    let listener = match TcpListener::bind(address).await {
        Err(_) if may_move => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await,
        bound => bound,
    };
    listener.map_err(|error| {
        Failure::local(
            format!("cannot listen at {address}: {error}"),
            "name another address with --listen",
        )
    })
}

/// Only on a desktop: in a terminal, a browser would take it over.
fn open_browser(link: &str) {
    let named = std::env::var_os("BROWSER").filter(|name| !name.is_empty());
    let has_desktop = ["DISPLAY", "WAYLAND_DISPLAY"]
        .iter()
        .any(|name| std::env::var_os(name).is_some());
    if let Some(program) = named.or_else(|| has_desktop.then(|| "xdg-open".into())) {
        let mut command = tokio::process::Command::new(program);
        command.arg(link).stdin(Stdio::null()).stdout(Stdio::null());
        // The link is printed, too.
        let _ = command.stderr(Stdio::null()).spawn();
    }
}

/// Prints a link, and another for each line that is typed.
fn give_links(
    context: &Context,
    page: &Arc<Page>,
    address: SocketAddr,
    opens: bool,
) -> Result<(), Failure> {
    let (own, url) = (
        Arc::clone(page),
        format!("http://{address}{}/", page.prefix),
    );
    let link = move || {
        format!(
            "{url}{}",
            own.door
                .new_token()
                .map_or_else(String::new, |token| format!("#token={token}"))
        )
    };
    let first = link();
    context.screen.print_item(&crate::show::View {
        text: format!("{first}\n"),
        value: json!({ "url": first }),
        names: vec![first.clone()],
    })?;
    if !first.contains('#') {
        return Ok(());
    }
    let port = address.port();
    note(&format!(
        "this single-use link opens the web UI with your permissions; from another machine, first run: ssh -L {port}:{address} HOST"
    ));
    if opens {
        open_browser(&first);
    }
    // In the background, reading would stop the process.
    let is_in_front =
        rustix::termios::tcgetpgrp(std::io::stdin()) == Ok(rustix::process::getpgrp());
    if std::io::stdin().is_terminal() && is_in_front {
        note("press Enter for a new link, or Ctrl-C to stop");
        std::thread::spawn(move || {
            std::io::stdin()
                .lines()
                .map_while(Result::ok)
                .for_each(|_| note(&link()))
        });
    }
    Ok(())
}

/// Serves the web UI until a signal ends the process.
pub fn run<'a>(context: &'a Context, args: &'a Ui) -> LocalBoxFuture<'a, Outcome> {
    Box::pin(listen_and_serve(context, args))
}

async fn listen_and_serve(context: &Context, args: &Ui) -> Outcome {
    let (asked, address) = (asked_to_end()?, context.address()?);
    let client = Arc::new(address.client(CALL_TIMEOUT)?);
    let caller = client.caller().await?;
    let listener = listen(args).await?;
    let own = listener.local_addr()?;
    let prefix = format!("/{}", args.prefix.trim_matches('/'));
    let page = Arc::new(Page {
        door: Door::new(args, own, (caller, context.user()))?,
        client: Arc::clone(&client),
        prefix: prefix.trim_end_matches('/').to_owned(),
        cache: cache::Cache::default(),
        tiles: Mutex::default(),
        history: Mutex::default(),
        nodes: Mutex::default(),
        shells: shell::Shells::default(),
        simulations: Semaphore::new(1),
    });
    give_links(context, &page, own, !args.no_open)?;
    let router = Router::new().fallback(serve).with_state(page);
    let listener =
        axum::serve::ListenerExt::tap_io(listener, |stream| drop(stream.set_nodelay(true)));
    let serving = axum::serve(
        listener,
        router.into_make_service_with_connect_info::<SocketAddr>(),
    );
    let renewing = async {
        berth_tls::keep_fresh(client.dialler(), || address.masters.clone()).await;
        std::future::pending().await
    };
    tokio::select! {
        ended = serving => Ok(ended.map(|()| 0)?),
        _ = asked => Ok(0),
        never = renewing => never,
    }
}
