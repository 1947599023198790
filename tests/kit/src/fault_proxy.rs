//! An HTTP proxy on loopback that injects faults. It serves one request per connection.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread;

use crate::wait::DEADLINE;

/// Is in the body of every injected error, which no client may show.
pub const ERROR_DETAIL: &str = "private-detail-of-the-response";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyFault {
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

impl ProxyFault {
    pub const TRANSIENT: [Self; 4] = [
        Self::Unavailable,
        Self::CutRequest,
        Self::CutResponse,
        Self::LoseResponse,
    ];
}

/// Gets the number of requests since it was set, and the head of this one.
type FaultRule = Box<dyn Fn(usize, &str) -> Option<ProxyFault> + Send>;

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
    pub fn fail_nth(&self, n: usize, fault: ProxyFault) {
        self.set_rule(Box::new(move |index, _| (index == n).then_some(fault)));
    }

    /// Begins an outage after `n` more requests.
    pub fn fail_from(&self, n: usize, fault: ProxyFault) {
        self.set_rule(Box::new(move |index, _| (index >= n).then_some(fault)));
    }

    /// Fails the requests that have `text` in their first line or headers.
    pub fn fail_matching(&self, text: &str, fault: ProxyFault) {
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
            let fault = ProxyFault::TRANSIENT[(draw / 100) as usize % ProxyFault::TRANSIENT.len()];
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
    fn record(&mut self, head: &str) -> Option<ProxyFault> {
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
    let head = read_head(&mut reader)?;
    let fault = lock(state).record(&head);
    let request = read_message(&mut reader, &head)?;
    match fault {
        Some(ProxyFault::Unavailable) => return refuse(client, 503, "SlowDown"),
        Some(ProxyFault::Refuse { status, code }) => return refuse(client, status, code),
        Some(ProxyFault::Hold) => {
            let (sender, released) = mpsc::channel();
            lock(state).held.push(sender);
            let _ = released.recv_timeout(DEADLINE);
        }
        _ => {}
    }
    let mut server = TcpStream::connect(upstream)?;
    server.set_read_timeout(Some(DEADLINE))?;
    if fault == Some(ProxyFault::CutRequest) {
        return server.write_all(&request[..request.len() / 2]);
    }
    // A server may refuse a request and hang up without reading its body.
    let _ = server.write_all(&request);
    // The response is parsed, since SeaweedFS can be slow to hang up.
    let mut reader = BufReader::new(&server);
    let response_head = read_head(&mut reader)?;
    let response = if head.starts_with("HEAD ") {
        response_head.into_bytes()
    } else {
        read_message(&mut reader, &response_head)?
    };
    match fault {
        Some(ProxyFault::LoseResponse) => Ok(()),
        Some(ProxyFault::CutResponse) => client.write_all(&response[..response.len() / 2]),
        _ => client.write_all(&response),
    }
}

fn read_line(reader: &mut dyn BufRead) -> io::Result<String> {
    let mut line = String::new();
    if reader.read_line(&mut line)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(line)
}

/// Reads a message's head, and changes it to end the connection after one plain exchange.
pub(crate) fn read_head(reader: &mut dyn BufRead) -> io::Result<String> {
    let mut head = String::new();
    loop {
        let line = read_line(reader)?;
        match line.to_ascii_lowercase().split_once(':') {
            None if line == "\r\n" => return Ok(head + "Connection: close\r\n\r\n"),
            Some(("connection" | "expect", _)) => {}
            _ => head += &line,
        }
    }
}

/// Reads the body that follows `head`, and returns both.
fn read_message(reader: &mut dyn BufRead, head: &str) -> io::Result<Vec<u8>> {
    let mut message = head.as_bytes().to_vec();
    for line in head.to_ascii_lowercase().lines() {
        if let Some(length) = line.strip_prefix("content-length:") {
            append(
                reader,
                length.trim().parse().map_err(io::Error::other)?,
                &mut message,
            )?;
        } else if line == "transfer-encoding: chunked" {
            loop {
                let line = read_line(reader)?;
                let length = u64::from_str_radix(line.trim(), 16).map_err(io::Error::other)?;
                message.extend_from_slice(line.as_bytes());
                append(reader, length + "\r\n".len() as u64, &mut message)?;
                if length == 0 {
                    break;
                }
            }
        }
    }
    Ok(message)
}

fn append(reader: &mut dyn BufRead, bytes: u64, message: &mut Vec<u8>) -> io::Result<()> {
    if reader.take(bytes).read_to_end(message)? as u64 != bytes {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(())
}

fn refuse(mut client: &TcpStream, status: u16, code: &str) -> io::Result<()> {
    let body = format!("<Error><Code>{code}</Code><Message>{ERROR_DETAIL}</Message></Error>");
    let length = body.len();
    let response = format!(
        "HTTP/1.1 {status} Fault\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    client.write_all(response.as_bytes())
}
