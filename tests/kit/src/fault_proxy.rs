//! An HTTP proxy on loopback that injects faults. It serves one request per connection, whose body must have a
//! `Content-Length`.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread;

use crate::wait::DEADLINE;

/// Is in the body of every injected error, which no client may show.
pub const ERROR_DETAIL: &str = "private-detail-of-the-response";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Answers 503, as S3 does when it throttles.
    Unavailable,
    /// The server gets half of the request.
    CutRequest,
    /// The client gets half of the response.
    CutResponse,
    /// The server carries out the request, and the client gets nothing.
    LoseResponse,
    /// The server gets the request only after [`FaultProxy::release`], even if the client has died by then.
    Hold,
    /// Answers with an S3 error.
    Refuse { status: u16, code: &'static str },
}

impl Fault {
    pub const TRANSIENT: [Self; 4] = [
        Self::Unavailable,
        Self::CutRequest,
        Self::CutResponse,
        Self::LoseResponse,
    ];
}

/// Gets the number of requests since it was set, and the head of this one.
type FaultRule = Box<dyn Fn(usize, &str) -> Option<Fault> + Send>;

#[derive(Default)]
struct ProxyState {
    requests: Vec<String>,
    rule: Option<FaultRule>,
    requests_before_rule: usize,
    /// Dropping a sender releases its request.
    held: Vec<mpsc::Sender<()>>,
    is_stopped: bool,
}

/// Each `fail_` method replaces the previous rule.
pub struct FaultProxy {
    address: SocketAddr,
    state: Arc<Mutex<ProxyState>>,
}

impl FaultProxy {
    pub fn start(upstream: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port should be free");
        let proxy = Self {
            address: listener.local_addr().expect("it should be bound"),
            state: Arc::default(),
        };
        let state = proxy.state.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if lock(&state).is_stopped {
                    return;
                }
                let state = state.clone();
                thread::spawn(move || serve(&client, upstream, &state));
            }
        });
        proxy
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// All requests so far, like `PUT /bucket/key?query`.
    pub fn requests(&self) -> Vec<String> {
        lock(&self.state).requests.clone()
    }

    /// Fails one request. The next is number 0.
    pub fn fail_nth(&self, n: usize, fault: Fault) {
        self.set_rule(Box::new(move |index, _| (index == n).then_some(fault)));
    }

    /// Begins an outage after `n` more requests.
    pub fn fail_from(&self, n: usize, fault: Fault) {
        self.set_rule(Box::new(move |index, _| (index >= n).then_some(fault)));
    }

    /// Fails the requests that have `text` in their first line or headers.
    pub fn fail_matching(&self, text: &str, fault: Fault) {
        let text = text.to_owned();
        self.set_rule(Box::new(move |_, head| {
            head.contains(&text).then_some(fault)
        }));
    }

    /// Gives `percent` of the requests a transient fault.
    pub fn fail_randomly(&self, seed: u64, percent: u64) {
        self.set_rule(Box::new(move |index, _| {
            let mut hasher = DefaultHasher::new();
            (seed, index).hash(&mut hasher);
            let draw = hasher.finish();
            let fault = Fault::TRANSIENT[(draw / 100) as usize % Fault::TRANSIENT.len()];
            (draw % 100 < percent).then_some(fault)
        }));
    }

    pub fn heal(&self) {
        lock(&self.state).rule = None;
    }

    pub fn is_holding(&self) -> bool {
        !lock(&self.state).held.is_empty()
    }

    /// Heals, and forwards the held requests.
    pub fn release(&self) {
        self.heal();
        lock(&self.state).held.clear();
    }

    fn set_rule(&self, rule: FaultRule) {
        let mut state = lock(&self.state);
        state.requests_before_rule = state.requests.len();
        state.rule = Some(rule);
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        let mut state = lock(&self.state);
        state.is_stopped = true;
        state.held.clear();
        // Wakes the listener.
        let _ = TcpStream::connect_timeout(&self.address, DEADLINE);
    }
}

fn lock(state: &Mutex<ProxyState>) -> MutexGuard<'_, ProxyState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ProxyState {
    fn record(&mut self, head: &str) -> Option<Fault> {
        let index = self.requests.len() - self.requests_before_rule;
        let request = head.split(" HTTP/").next().unwrap_or_default();
        self.requests.push(request.to_owned());
        self.rule.as_ref()?(index, head)
    }
}

fn serve(
    mut client: &TcpStream,
    upstream: SocketAddr,
    state: &Mutex<ProxyState>,
) -> io::Result<()> {
    client.set_read_timeout(Some(DEADLINE))?;
    let mut reader = BufReader::new(client);
    let mut head = String::new();
    let mut body_bytes = 0;
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Ok(());
        }
        match line.to_ascii_lowercase().split_once(':') {
            None if line == "\r\n" => break,
            Some(("connection", _)) => continue,
            Some(("content-length", value)) => {
                body_bytes = value.trim().parse().map_err(io::Error::other)?
            }
            _ => {}
        }
        head += &line;
    }
    let fault = lock(state).record(&head);
    let mut request = format!("{head}Connection: close\r\n\r\n").into_bytes();
    if reader.take(body_bytes).read_to_end(&mut request)? as u64 != body_bytes {
        return Ok(());
    }
    match fault {
        Some(Fault::Unavailable) => return refuse(client, 503, "SlowDown"),
        Some(Fault::Refuse { status, code }) => return refuse(client, status, code),
        Some(Fault::Hold) => {
            let (sender, released) = mpsc::channel();
            lock(state).held.push(sender);
            let _ = released.recv_timeout(DEADLINE);
        }
        _ => {}
    }
    let mut server = TcpStream::connect(upstream)?;
    server.set_read_timeout(Some(DEADLINE))?;
    if fault == Some(Fault::CutRequest) {
        return server.write_all(&request[..request.len() / 2]);
    }
    // A server may refuse a request and hang up without reading its body.
    let _ = server.write_all(&request);
    let mut response = Vec::new();
    let _ = server.read_to_end(&mut response);
    match fault {
        Some(Fault::LoseResponse) => Ok(()),
        Some(Fault::CutResponse) => client.write_all(&response[..response.len() / 2]),
        _ => client.write_all(&response),
    }
}

fn refuse(mut client: &TcpStream, status: u16, code: &str) -> io::Result<()> {
    let body = format!("<Error><Code>{code}</Code><Message>{ERROR_DETAIL}</Message></Error>");
    let length = body.len();
    let response = format!(
        "HTTP/1.1 {status} Fault\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    client.write_all(response.as_bytes())
}
