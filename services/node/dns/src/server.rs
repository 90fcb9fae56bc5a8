//! Sockets around a zone.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::{DNSClass, Record, RecordType};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use node_network::Subnet;
use node_network::shares::Shares;
use parking_lot::RwLock;
use rand::seq::SliceRandom;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{debug, info, warn};

use crate::cache::Question;
use crate::forward::Forwarder;
use crate::settings::Settings;
use crate::zone::{self, Answer, Zone};

/// What a client without EDNS can take.
const PLAIN_UDP_BYTES: usize = 512;
/// What we send at most over UDP, and say so: fits every path without fragments (DNS flag day 2020).
pub(crate) const EDNS_UDP_BYTES: u16 = 1232;

/// An A record with a compressed name; hardly any is shorter.
const ADDRESS_RECORD_BYTES: usize = 16;

/// Questions being worked on at a time; more are dropped, and asked again by their clients.
const QUESTIONS: usize = 1024;

/// TCP connections at a time.
const CONNECTIONS: usize = 128;
const IDLE: Duration = Duration::from_secs(10);

/// Aliases of aliases followed.
const ALIAS_DEPTH: usize = 8;

#[derive(Debug, Clone)]
pub struct DnsConfig {
    /// `cluster.local`
    pub domain: String,
    /// The cluster's Service and pod addresses, whose reverse names nobody else knows.
    pub ranges: Vec<Subnet>,
    /// Who answers for the rest of the world; may be nobody.
    pub resolvers: Vec<SocketAddr>,
}

/// The DNS server of one node. Clones are handles on the same one: feed it with what the API says.
#[derive(Clone)]
pub struct Dns {
    shared: Arc<Shared>,
}

struct Shared {
    zone: RwLock<Zone>,
    services_complete: AtomicBool,
    slices_complete: AtomicBool,
    forwarder: RwLock<Arc<Forwarder>>,
    questions: Shares,
}

impl Dns {
    pub fn new(config: DnsConfig) -> Dns {
        Dns {
            shared: Arc::new(Shared {
                zone: RwLock::new(Zone::new(&config.domain, config.ranges)),
                services_complete: AtomicBool::new(false),
                slices_complete: AtomicBool::new(false),
                forwarder: RwLock::new(Arc::new(Forwarder::new(config.resolvers, Settings::default()))),
                questions: Shares::new(QUESTIONS),
            }),
        }
    }

    /// Goes by `settings` from now on.
    pub fn configure(&self, settings: Settings) {
        let mut forwarder = self.shared.forwarder.write();
        if forwarder.settings != settings {
            *forwarder = Arc::new(Forwarder::new(forwarder.resolvers.clone(), settings));
        }
    }

    pub fn service(&self, service: &Service) {
        self.shared.zone.write().service(service);
    }
    pub fn service_gone(&self, namespace: &str, name: &str) {
        self.shared.zone.write().service_gone(namespace, name);
    }
    /// All Services have been told; those not in `present` (namespace, name) are gone.
    pub fn services_complete(&self, present: &HashSet<(String, String)>) {
        self.shared.zone.write().retain_services(present);
        self.shared.services_complete.store(true, Ordering::Release);
    }
    pub fn slice(&self, slice: &EndpointSlice) {
        self.shared.zone.write().slice(slice);
    }
    pub fn slice_gone(&self, slice: &EndpointSlice) {
        self.shared.zone.write().slice_gone(slice);
    }
    /// All slices have been told; those not in `present` (namespace, name of the slice) are gone.
    pub fn slices_complete(&self, present: &HashSet<(String, String)>) {
        self.shared.zone.write().retain_slices(present);
        self.shared.slices_complete.store(true, Ordering::Release);
    }

    /// Listens on `address`, over UDP and TCP. A UDP answer leaves from the address its question came to
    /// only if that is bound, so bind each address of the node by itself and not the wildcard.
    pub async fn bind(&self, address: SocketAddr) -> io::Result<BoundDns> {
        let udp = UdpSocket::bind(address).await?;
        // The same port for both, also when any was asked for.
        let tcp = TcpListener::bind(udp.local_addr()?).await?;
        Ok(BoundDns { dns: self.clone(), udp: Arc::new(udp), tcp })
    }

    fn is_complete(&self) -> bool {
        self.shared.services_complete.load(Ordering::Acquire)
            && self.shared.slices_complete.load(Ordering::Acquire)
    }

    /// The answer to a message, as bytes; `None` for what deserves none.
    async fn respond(&self, client: IpAddr, bytes: &[u8], over_tcp: bool) -> Option<Vec<u8>> {
        let request = match Message::from_vec(bytes) {
            Ok(request) => request,
            Err(error) => {
                debug!(%error, "failed to parse DNS message");
                let id = u16::from_be_bytes([*bytes.first()?, *bytes.get(1)?]);
                // An answer to what may itself be an answer would let two servers shout at each other.
                let is_query = bytes.get(2)? & 0x80 == 0;
                return is_query
                    .then(|| Message::error_msg(id, OpCode::Query, ResponseCode::FormErr).to_vec().ok())
                    .flatten();
            }
        };
        if request.metadata.message_type != MessageType::Query {
            return None;
        }
        let question = match (request.metadata.op_code, request.queries.as_slice()) {
            (OpCode::Query, [question]) => question.clone(),
            (OpCode::Query, _) => {
                return encode(&request, failure(&request, ResponseCode::FormErr), over_tcp);
            }
            _ => return encode(&request, failure(&request, ResponseCode::NotImp), over_tcp),
        };
        if question.query_class() != DNSClass::IN
            || matches!(question.query_type(), RecordType::AXFR | RecordType::IXFR)
        {
            return encode(&request, failure(&request, ResponseCode::Refused), over_tcp);
        }
        if request.edns.as_ref().is_some_and(|edns| edns.version() > 0) {
            return encode(&request, failure(&request, ResponseCode::BADVERS), over_tcp);
        }
        let question = Question {
            name: question.name().clone(),
            kind: question.query_type(),
            dnssec_ok: request.edns.as_ref().map(|edns| edns.flags().dnssec_ok),
            checking_disabled: request.metadata.checking_disabled,
        };
        let mut response = failure(&request, ResponseCode::NoError);
        response.metadata.response_code = self.resolve(client, question, &mut response).await;
        encode(&request, response, over_tcp)
    }

    /// Fills `response` and returns its code. Aliases are followed, since stub resolvers do not ask again.
    async fn resolve(&self, client: IpAddr, mut question: Question, response: &mut Message) -> ResponseCode {
        let forwarder = self.shared.forwarder.read().clone();
        let settings = &forwarder.settings;
        let timed = |mut record: Record| {
            record.ttl = settings.ttl_seconds;
            record
        };
        for depth in 0..ALIAS_DEPTH {
            // An ExternalName exists whatever becomes of its target, as with CoreDNS.
            let unless_alias = |code| if depth == 0 { code } else { ResponseCode::NoError };
            let complete = self.is_complete();
            let answer = match settings.hosts.get(&question.name) {
                Some(addresses) => zone::addresses(&question.name, addresses.iter().copied(), question.kind),
                None => self.shared.zone.read().answer(&question.name, question.kind),
            };
            response.metadata.authoritative |= answer != Answer::NotOurs;
            match answer {
                Answer::NotOurs => {
                    let Some(answer) = forwarder.ask(client, question).await else {
                        return unless_alias(ResponseCode::ServFail);
                    };
                    response.metadata.truncation = answer.metadata.truncation;
                    response.metadata.authentic_data = depth == 0 && answer.metadata.authentic_data;
                    response.answers.extend(answer.answers);
                    (response.authorities, response.additionals) = (answer.authorities, answer.additionals);
                    return unless_alias(answer.metadata.response_code);
                }
                // "No such name" would be kept by the client; this makes it ask again.
                _ if !complete => return ResponseCode::ServFail,
                Answer::NoSuchName | Answer::NoData => {
                    response.add_authority(timed(self.shared.zone.read().soa()));
                    return unless_alias(if answer == Answer::NoData {
                        ResponseCode::NoError
                    } else {
                        ResponseCode::NXDomain
                    });
                }
                Answer::Records { mut answers, additionals } => {
                    // Clients take the first; let that be another one each time.
                    answers.shuffle(&mut rand::rng());
                    response.add_answers(answers.into_iter().map(timed));
                    response.add_additionals(additionals.into_iter().map(timed));
                    return ResponseCode::NoError;
                }
                Answer::Alias { cname, target } => {
                    response.add_answer(timed(*cname));
                    if matches!(question.kind, RecordType::CNAME | RecordType::ANY) {
                        return ResponseCode::NoError;
                    }
                    question.name = target;
                }
            }
        }
        response.answers.clear();
        ResponseCode::ServFail
    }
}

/// Sockets that are open and not served yet.
pub struct BoundDns {
    dns: Dns,
    udp: Arc<UdpSocket>,
    tcp: TcpListener,
}

impl BoundDns {
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    /// Answers until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let tasks = TaskTracker::new();
        if let Ok(address) = self.local_addr() {
            info!(%address, "cluster DNS is listening");
        }
        tokio::select! {
            () = stop.cancelled() => {}
            () = serve_udp(&self.dns, &self.udp, &tasks) => {}
            () = serve_tcp(&self.dns, &self.tcp, &tasks, &stop) => {}
        }
        tasks.close();
        // Whoever waits for a resolver is told nothing more.
        let _ = tokio::time::timeout(Duration::from_millis(100), tasks.wait()).await;
    }
}

async fn serve_udp(dns: &Dns, socket: &Arc<UdpSocket>, tasks: &TaskTracker) {
    let mut buffer = vec![0; 4096];
    loop {
        let (len, from) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            // What a client's ICMP error leaves on the socket; the socket itself is fine.
            Err(error) => {
                debug!(%error, "failed to receive DNS query");
                tokio::time::sleep(Duration::from_millis(1)).await;
                continue;
            }
        };
        let Some(slot) = dns.shared.questions.take(from.ip()) else { continue };
        let (dns, socket, question) = (dns.clone(), socket.clone(), buffer[..len].to_vec());
        tasks.spawn(async move {
            if let Some(answer) = dns.respond(from.ip(), &question, false).await
                && let Err(error) = socket.send_to(&answer, from).await
            {
                debug!(%error, %from, "failed to send DNS response");
            }
            drop(slot);
        });
    }
}

async fn serve_tcp(dns: &Dns, listener: &TcpListener, tasks: &TaskTracker, stop: &CancellationToken) {
    let connections = Shares::new(CONNECTIONS);
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(%error, "failed to accept DNS connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let Some(slot) = connections.take(from.ip()) else { continue };
        let (dns, stop) = (dns.clone(), stop.clone());
        tasks.spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                _ = serve_connection(&dns, from.ip(), stream) => {}
            }
            drop(slot);
        });
    }
}

/// One question after the other until the client leaves or falls silent.
async fn serve_connection(dns: &Dns, client: IpAddr, mut stream: TcpStream) -> io::Result<()> {
    loop {
        let read = async {
            let len = stream.read_u16().await?;
            let mut question = vec![0; usize::from(len)];
            stream.read_exact(&mut question).await.map(|_| question)
        };
        let question = tokio::time::timeout(IDLE, read).await.map_err(|_| io::ErrorKind::TimedOut)??;
        let Some(answer) = dns.respond(client, &question, true).await else { return Ok(()) };
        let len = u16::try_from(answer.len()).map_err(|_| io::ErrorKind::InvalidData)?;
        let framed = [&len.to_be_bytes()[..], &answer].concat();
        tokio::time::timeout(IDLE, stream.write_all(&framed)).await??;
    }
}

/// A response without records.
fn failure(request: &Message, code: ResponseCode) -> Message {
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata.recursion_desired = request.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    response.metadata.response_code = code;
    response.add_queries(request.queries.iter().cloned());
    if let Some(asked) = &request.edns {
        let mut edns = Edns::new();
        edns.set_max_payload(EDNS_UDP_BYTES).set_dnssec_ok(asked.flags().dnssec_ok);
        response.set_edns(edns);
    }
    response
}

fn encode(request: &Message, mut response: Message, over_tcp: bool) -> Option<Vec<u8>> {
    let limit = match (&request.edns, over_tcp) {
        (_, true) => usize::from(u16::MAX),
        (None, false) => PLAIN_UDP_BYTES,
        (Some(edns), false) => usize::from(edns.max_payload().min(EDNS_UDP_BYTES)).max(PLAIN_UDP_BYTES),
    };
    loop {
        let bytes = response.to_vec().ok()?;
        if bytes.len() <= limit {
            return Some(bytes);
        }
        // Additional records are a courtesy; without them it may fit.
        if !std::mem::take(&mut response.additionals).is_empty() {
            continue;
        }
        if response.answers.is_empty() && response.authorities.is_empty() {
            return None;
        }
        // What fits stays, for clients that never ask again over TCP (musl before 1.2.4).
        response.metadata.truncation = true;
        response.authorities.clear();
        response.answers.truncate((response.answers.len() * 7 / 8).min(limit / ADDRESS_RECORD_BYTES));
    }
}
