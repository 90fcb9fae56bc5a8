//! Questions that are not the cluster's, asked of other resolvers.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use node_network::shares::Shares;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use crate::cache::{Cache, Question};
use crate::server::EDNS_UDP_BYTES;
use crate::settings::Settings;

/// Questions on their way at a time. Each holds a socket; a node full of pods with a dead resolver would
/// otherwise run out of descriptors.
const IN_FLIGHT: usize = 256;

/// For one resolver; clients give up after five seconds by default.
const PATIENCE: Duration = Duration::from_secs(2);

/// Largest answer taken over UDP.
const UDP_BYTES: usize = 4096;

const HEADER_BYTES: usize = 12;

/// How long a resolver that was silent is asked last.
const DISTRUST: Duration = Duration::from_secs(30);

/// For one state of the settings: what the resolvers of another said goes with it.
pub(crate) struct Forwarder {
    pub settings: Settings,
    /// The machine's.
    pub resolvers: Vec<SocketAddr>,
    slots: Shares,
    cache: Mutex<Cache>,
    silent: Mutex<HashMap<SocketAddr, Instant>>,
}

impl Forwarder {
    pub fn new(resolvers: Vec<SocketAddr>, settings: Settings) -> Forwarder {
        Forwarder {
            settings,
            resolvers,
            slots: Shares::new(IN_FLIGHT),
            cache: Mutex::default(),
            silent: Mutex::default(),
        }
    }

    /// `None` if nobody answers, or `client` has its share of questions on their way.
    pub async fn ask(&self, client: IpAddr, question: Question) -> Option<Message> {
        if let Some(answer) = self.cache.lock().get(&question, Instant::now()) {
            return Some(answer);
        }
        let _slot = self.slots.take(client)?;
        let query = query(&question).to_vec().ok()?;
        let mut resolvers = self.settings.resolvers_of(&question.name).unwrap_or(&self.resolvers).to_vec();
        resolvers.sort_by_cached_key(|resolver| {
            self.silent.lock().get(resolver).copied().filter(|since| since.elapsed() < DISTRUST)
        });
        let mut failure = None;
        for resolver in resolvers {
            let Ok(Ok(answer)) = tokio::time::timeout(PATIENCE, exchange(resolver, &query)).await else {
                self.silent.lock().insert(resolver, Instant::now());
                continue;
            };
            if matches!(answer.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain) {
                self.cache.lock().put(question, &answer, self.settings.cache_seconds, Instant::now());
                return Some(answer);
            }
            failure = Some(answer);
        }
        failure
    }
}

fn query(question: &Question) -> Message {
    // An id of our own: the client's is known to whoever sits beside it.
    let mut query = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.metadata.checking_disabled = question.checking_disabled;
    query.add_query(Query::query(question.name.clone(), question.kind));
    if let Some(dnssec_ok) = question.dnssec_ok {
        let mut edns = Edns::new();
        edns.set_max_payload(EDNS_UDP_BYTES).set_dnssec_ok(dnssec_ok);
        query.set_edns(edns);
    }
    query
}

async fn exchange(resolver: SocketAddr, query: &[u8]) -> io::Result<Message> {
    let mut answer = ask_udp(resolver, query).await?;
    let is_truncated = answer[2] & 0x02 != 0;
    if is_truncated {
        answer = ask_tcp(resolver, query).await.unwrap_or(answer);
    }
    Message::from_vec(&answer).map_err(io::Error::other)
}

async fn ask_udp(resolver: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = match resolver {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(resolver).await?;
    socket.send(question).await?;
    let mut buffer = vec![0; UDP_BYTES];
    loop {
        let len = socket.recv(&mut buffer).await?;
        if belongs(&buffer[..len], question) {
            buffer.truncate(len);
            return Ok(buffer);
        }
    }
}

async fn ask_tcp(resolver: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(resolver).await?;
    let len = u16::try_from(question.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    stream.write_all(&[&len.to_be_bytes(), question].concat()).await?;
    let mut buffer = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut buffer).await?;
    if belongs(&buffer, question) { Ok(buffer) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// Same id, a response, and the question repeated (compared up to letter case, which some resolvers change).
fn belongs(answer: &[u8], question: &[u8]) -> bool {
    let end = question_end(question);
    answer.len() >= HEADER_BYTES
        && answer[..2] == question[..2]
        && answer[2] & 0x80 != 0
        // A refusal may come without the question. What would be kept (no error, no such name) may not: one forged
        // packet would fit whatever is being asked.
        && ((answer[4..8] == [0; 4] && !matches!(answer[3] & 0x0f, 0 | 3))
            || end.is_some_and(|end| {
                answer.len() >= end && answer[HEADER_BYTES..end].eq_ignore_ascii_case(&question[HEADER_BYTES..end])
            }))
}

/// Where the first question of a message ends.
fn question_end(message: &[u8]) -> Option<usize> {
    let mut at = HEADER_BYTES;
    loop {
        let len = usize::from(*message.get(at)?);
        match len {
            0 => break,
            1..=63 => at += 1 + len,
            _ => return None, // no compression in a question
        }
    }
    (message.len() >= at + 5).then_some(at + 5)
}
