//! Calls to whichever master answers.
//!
//! Every call here may be repeated: reads change nothing, a submission carries its key, and the others say what is to
//! hold afterwards. So a call that got no answer is simply made again, at the next master.

use std::any::Any;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::{FOR_HEADER, MAX_ANSWER_BYTES, channel, from_status};
use berth_tls::Dialler;
use berth_types::ErrorKind;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, TryFutureExt};
use futures_util::stream::FuturesUnordered;
use tonic::codegen::{Service, http};
use tonic::transport::Channel as Connection;
use tonic::{Response, Status};

use crate::error::Error;

/// How long one master may take before the next is asked. Less if there is no time for that: each gets its turn.
const TRY_TIMEOUT: Duration = Duration::from_secs(6);
/// The least that a master gets, however little time is left.
const MIN_TRY_TIMEOUT: Duration = Duration::from_millis(100);
/// A master that does not take a connection within this time may be off, and the next is dialled as well.
const HEAD_START: Duration = Duration::from_millis(200);
/// How long a cluster of which no process answers at all is taken for one that is just starting.
const NO_MASTER_TIMEOUT: Duration = Duration::from_secs(3);
/// First and longest pause after all masters were tried in vain.
pub(crate) const PAUSE: (Duration, Duration) =
    (Duration::from_millis(20), Duration::from_millis(100));

/// Longest pause of a client that waits out an outage. All running steps do, and must not swamp masters that return.
const OUTAGE_PAUSE: Duration = Duration::from_secs(3);

/// No master takes a connection, for this reason.
struct NoConnection(String);

/// A connection, and for whom calls on it are made.
#[derive(Clone)]
pub(crate) struct Channel(Connection, Option<http::HeaderValue>);

type Call = http::Request<tonic::body::Body>;

impl Service<Call> for Channel {
    type Response = <Connection as Service<Call>>::Response;
    type Error = <Connection as Service<Call>>::Error;
    type Future = <Connection as Service<Call>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Call) -> Self::Future {
        if let Some(person) = &self.1 {
            request.headers_mut().insert(FOR_HEADER, person.clone());
        }
        self.0.call(request)
    }
}

/// The response of any method.
pub(crate) struct Answer(Box<dyn Any + Send + Sync>);

impl Answer {
    pub(crate) fn new<T: Any + Send + Sync>(response: T) -> Self {
        Self(Box::new(response))
    }

    pub(crate) fn into_inner<T: Any>(self) -> T {
        *self
            .0
            .downcast()
            .expect("a call takes out the type that it put in")
    }
}

/// Makes one attempt of a call.
type Attempt<'a> = Box<dyn FnMut(Channel) -> BoxFuture<'a, Result<Answer, Status>> + Send + 'a>;

/// A client of one cluster. Tasks and threads may share it.
pub struct Client {
    addresses: Vec<String>,
    dialler: Dialler,
    channels: Mutex<Vec<Option<Connection>>>,
    /// For whom it calls, if it is a page's.
    person: Option<http::HeaderValue>,
    /// The master that answered last.
    current: AtomicUsize,
    timeout: Duration,
    /// The cluster has at least this version.
    pub(crate) version: AtomicU32,
    /// Set once calls wait for as long as masters are away. It is told of a long wait.
    waits: OnceLock<fn(&Error)>,
    has_told_wait: AtomicBool,
    has_waited: AtomicBool,
    /// Held while dialling, so that the links of a step share one connection.
    dialling: tokio::sync::Mutex<()>,
    /// Names the leader, for when no master of `addresses` is left.
    leader_file: Option<PathBuf>,
}

impl Client {
    /// True if its masters are on this machine.
    pub fn is_on_loopback(&self) -> bool {
        let starts = ["127.", "localhost", "[::1]"];
        self.addresses.iter().any(|own| {
            starts
                .iter()
                .any(|start| own.trim_start_matches("http://").starts_with(start))
        })
    }

    /// A client that dials on first use. A call gives up after `timeout`.
    pub fn new(addresses: Vec<String>, timeout: Duration) -> Self {
        Self {
            channels: Mutex::new(vec![None; addresses.len()]),
            addresses,
            dialler: Dialler::plain(),
            person: None,
            current: AtomicUsize::new(0),
            timeout,
            version: AtomicU32::new(1),
            waits: OnceLock::new(),
            has_told_wait: AtomicBool::new(false),
            has_waited: AtomicBool::new(false),
            dialling: tokio::sync::Mutex::default(),
            leader_file: None,
        }
    }

    /// The same with a certificate.
    pub fn with(mut self, dialler: Dialler) -> Self {
        self.dialler = dialler;
        self
    }

    /// Also dials the address in this file if no master answers: a job may outlive the masters that it was told of.
    pub fn with_leader_file(mut self, file: Option<PathBuf>) -> Self {
        self.leader_file = file;
        self
    }

    /// From now on calls wait for as long as masters are away. `tell` hears once of a call that outlasts the timeout.
    pub fn wait_for_masters(&self, tell: fn(&Error)) {
        self.waits.get_or_init(|| tell);
    }

    /// True if a call has [waited](Self::wait_for_masters) for masters.
    pub fn has_waited(&self) -> bool {
        self.has_waited.load(Ordering::Relaxed)
    }

    /// One like it that calls for this person, which the web UI may do, and an admin to submit a job.
    pub fn for_person(&self, name: &str) -> Result<Self, Error> {
        let person = name
            .parse()
            .map_err(|_| Error::invalid("this is no name", "sign in as somebody else"))?;
        Ok(Self {
            channels: Mutex::new(self.channels().clone()),
            current: AtomicUsize::new(self.current.load(Ordering::Relaxed)),
            person: Some(person),
            ..Self::new(self.addresses.clone(), self.timeout).with(self.dialler())
        })
    }

    /// How it dials.
    pub fn dialler(&self) -> Dialler {
        self.dialler.clone()
    }

    /// A connection to the current master or, if there is none yet, to the first that takes one. Nothing is remembered of
    /// those that do not: they may be back for the next command.
    async fn connect(&self, within: Duration) -> Result<(usize, Connection), NoConnection> {
        let _turn = match self.waits.get() {
            Some(_) => Some(self.dialling.lock().await),
            None => None,
        };
        let first = self.current.load(Ordering::Relaxed);
        if let Some(channel) = self.channels()[first].clone() {
            return Ok((first, channel));
        }
        let masters = self.addresses.len();
        let mut next = (0..masters).map(|turn| (first + turn) % masters);
        let mut dials = FuturesUnordered::new();
        let (mut last, mut left) = (String::new(), masters);
        let end = tokio::time::sleep(within);
        tokio::pin!(end);
        while left > 0 {
            if let Some(master) = next.next() {
                let address = &self.addresses[master];
                dials.push(async move {
                    let dialled = self
                        .dialler
                        .connect(address, channel::CONNECT_TIMEOUT)
                        .await;
                    (master, dialled)
                });
            }
            let is_last = dials.len() == left;
            tokio::select! {
                Some((master, dialled)) = dials.next() => match dialled {
                    Ok(channel) => {
                        self.current.store(master, Ordering::Relaxed);
                        self.channels()[master] = Some(channel.clone());
                        return Ok((master, channel));
                    }
                    Err(error) => {
                        last = berth_tls::why(&error);
                        left -= 1;
                    }
                },
                () = tokio::time::sleep(HEAD_START), if !is_last => {}
                () = &mut end => return Err(NoConnection("no answer".to_owned())),
            }
        }
        Err(NoConnection(last))
    }

    /// Puts a connection to the leader that the file names in the place of the master that is asked next.
    async fn dial_leader(&self) -> Option<()> {
        let address = std::fs::read_to_string(self.leader_file.as_ref()?).ok();
        let address = address.filter(|address| !self.addresses.contains(address))?;
        let channel = self
            .dialler
            .connect(&address, channel::CONNECT_TIMEOUT)
            .await
            .ok()?;
        self.channels()[self.current.load(Ordering::Relaxed)] = Some(channel);
        Some(())
    }

    /// A master is of no use now. Of several calls that find this out, only the first moves on to the next.
    fn leave(&self, master: usize) {
        self.channels()[master] = None;
        let next = (master + 1) % self.addresses.len();
        let _ = self
            .current
            .compare_exchange(master, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    fn channels(&self) -> MutexGuard<'_, Vec<Option<Connection>>> {
        self.channels.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn check_addresses(&self) -> Result<(), Error> {
        if self.addresses.is_empty() {
            return Err(Error::invalid("no master is named", "give host:port"));
        }
        for address in &self.addresses {
            channel::endpoint(address).map_err(|e| {
                Error::invalid(
                    format!("`{address}` is not an address: {e}"),
                    "give host:port",
                )
            })?;
        }
        Ok(())
    }

    /// Opens a stream at one master after the other until one answers.
    pub(crate) fn call<'a, T, F>(
        &'a self,
        mut make: impl FnMut(Channel) -> F + Send + 'a,
    ) -> BoxFuture<'a, Result<T, Error>>
    where
        T: Any + Send + Sync,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'a,
    {
        let erase = |response: Response<T>| Answer::new(response.into_inner());
        let answer = self.retry(Box::new(move |channel| {
            Box::pin(make(channel).map_ok(erase))
        }));
        Box::pin(answer.map_ok(Answer::into_inner))
    }

    /// Boxed, because an `async fn` is compiled again in every crate that awaits it.
    pub(crate) fn retry<'a>(&'a self, make: Attempt<'a>) -> BoxFuture<'a, Result<Answer, Error>> {
        Box::pin(self.call_through_outages(make))
    }

    async fn call_through_outages(&self, mut make: Attempt<'_>) -> Result<Answer, Error> {
        let start = Instant::now();
        loop {
            let (error, tell) = match (self.call_in_time(&mut make).await, self.waits.get()) {
                (Err(error), Some(tell)) if error.is_outage() => (error, tell),
                (result, _) => return result,
            };
            self.has_waited.store(true, Ordering::Relaxed);
            if start.elapsed() >= self.timeout && !self.has_told_wait.swap(true, Ordering::Relaxed)
            {
                tell(&error);
            }
            tokio::time::sleep((start.elapsed() / 4).clamp(PAUSE.1, OUTAGE_PAUSE)).await;
        }
    }

    /// The error to give if this client's certificate has expired, which no master would let in.
    fn own_expiry(&self) -> Option<berth_types::ApiError> {
        let leaf = self.dialler.leaf()?;
        (leaf.until_ms <= berth_tls::now_ms()).then(|| {
            berth_types::ApiError::new(
                ErrorKind::Unauthenticated,
                "CERTIFICATE_EXPIRED",
                format!("the certificate of {} has expired", leaf.identity),
                "`berth join` with a new token from an admin; if no admin is left, see docs/operate/repairs.md",
            )
        })
    }

    async fn call_in_time(&self, make: &mut Attempt<'_>) -> Result<Answer, Error> {
        self.check_addresses()?;
        let start = Instant::now();
        let mut pause = PAUSE.0;
        // A master that says that it cannot answer now is a sign of life.
        let mut alive = false;
        loop {
            let mut last = String::new();
            let mut refusal = None;
            for left in (1..=u32::try_from(self.addresses.len()).unwrap_or(1)).rev() {
                let remaining = || self.timeout.saturating_sub(start.elapsed());
                let (master, channel) = match self.connect(remaining().max(MIN_TRY_TIMEOUT)).await {
                    Ok(connected) => connected,
                    Err(NoConnection(why)) => {
                        // All of them were tried.
                        last = why;
                        break;
                    }
                };
                let turn = (remaining() / left).clamp(MIN_TRY_TIMEOUT, TRY_TIMEOUT);
                match tokio::time::timeout(turn, make(Channel(channel, self.person.clone()))).await
                {
                    Ok(Ok(answer)) => return Ok(answer),
                    Ok(Err(status)) => {
                        let error = from_status(&status);
                        // The leader has answered, so another connection would not help.
                        let is_node =
                            self.waits.get().is_some() && error.reason == "NODE_UNREACHABLE";
                        if is_node || error.kind != ErrorKind::Unavailable {
                            return Err(error.into());
                        }
                        last = error.message.clone();
                        if !status.details().is_empty() {
                            alive = true;
                            refusal = Some(error);
                        }
                    }
                    Err(_) => {
                        alive = true;
                        last = format!("no answer within {:.1} s", turn.as_secs_f64());
                    }
                }
                self.leave(master);
            }
            if !alive && let Some(expired) = self.own_expiry() {
                return Err(expired.into());
            }
            self.dial_leader().await;
            let limit = if alive {
                self.timeout
            } else {
                self.timeout.min(NO_MASTER_TIMEOUT)
            };
            if self.waits.get().is_some() || start.elapsed() + pause > limit {
                let addresses = self.addresses.clone();
                let unreachable = Error::Unreachable {
                    addresses,
                    last,
                    alive,
                };
                return Err(refusal.map_or(unreachable, Error::from));
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE.1);
        }
    }
}

pub(crate) fn jobs(channel: Channel) -> JobsClient<Channel> {
    JobsClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)
}
