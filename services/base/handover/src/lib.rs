//! Gives an accepted TCP connection to another process of this machine, which from then on talks to the client
//! itself: no byte is copied on the way, and none wakes the process that accepted.
//!
//! Who takes connections opens a [`Door`] beside the TCP address that it listens at; who has one finds that door with
//! [`knock`] and [gives](Hand::give) it. The socket travels as `SCM_RIGHTS` (unix(7)) through a socket in the abstract
//! namespace, which every network namespace has of its own: where the two are on different machines, or in different
//! containers, nobody opens, and the connection has to be made over TCP.
//!
//! Both stay tied to it. The giver hears when the taker is through ([`Given::ended`]) and can end the connection under
//! a taker that hangs ([`Given::cut`]). The taker does not mind when its giver is gone.
//!
//! Not here: which connections go where.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpStream, UnixListener, UnixStream};

/// Ancillary data travels with ordinary bytes only; this one says nothing.
const CARRIER: &[u8] = &[0];

fn name(address: SocketAddr) -> String {
    format!("\0roadstead/{address}")
}

/// Only processes of one user hand over, root's included. Both ends ask the same, so that a giver whom the taker would
/// turn away finds no door, and dials.
fn is_ours(stream: &UnixStream) -> io::Result<()> {
    match stream.peer_cred()?.uid() {
        uid if uid == rustix::process::geteuid().as_raw() => Ok(()),
        uid => Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!("the peer process belongs to another user (uid {uid})"),
        )),
    }
}

/// Where a process takes connections that others have accepted for it.
#[derive(Debug)]
pub struct Door(UnixListener);

impl Door {
    /// Beside the TCP listener at `address`.
    pub fn open(address: SocketAddr) -> io::Result<Door> {
        UnixListener::bind(name(address)).map(Door)
    }

    /// Somebody with a connection to give, who may take their time with it.
    pub async fn accept(&self) -> io::Result<Giver> {
        Ok(Giver(self.0.accept().await?.0))
    }
}

/// Somebody who has found the door.
#[derive(Debug)]
pub struct Giver(UnixStream);

impl Giver {
    pub async fn take(self) -> io::Result<Taken> {
        is_ours(&self.0)?;
        let client = self.0.async_io(Interest::READABLE, || receive(&self.0)).await?;
        let client = std::net::TcpStream::from(client);
        client.set_nonblocking(true)?;
        Ok(Taken { client: TcpStream::from_std(client)?, _tie: self.0 })
    }
}

fn receive(from: &UnixStream) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut carrier = [0; CARRIER.len()];
    recvmsg(from, &mut [IoSliceMut::new(&mut carrier)], &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;
    let mut sockets = ancillary.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(sockets) => Some(sockets),
        _ => None,
    });
    sockets.next().and_then(|mut sockets| sockets.next()).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// A connection that somebody else has accepted. They hear when it is dropped.
#[derive(Debug)]
pub struct Taken {
    client: TcpStream,
    _tie: UnixStream,
}

impl AsyncRead for Taken {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.client).poll_read(cx, buf)
    }
}

impl AsyncWrite for Taken {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.client).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.client).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.client.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.client).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.client).poll_shutdown(cx)
    }
}

/// Finds who takes connections for `address` on this machine. Never waits: a door with a crowd before it is no door.
pub async fn knock(address: SocketAddr) -> io::Result<Hand> {
    let tie = UnixStream::connect(name(address)).await?;
    is_ours(&tie)?;
    Ok(Hand(tie))
}

/// Somebody who would take a connection.
#[derive(Debug)]
pub struct Hand(UnixStream);

impl Hand {
    /// Nothing may have been read from `client`, or the taker would miss it.
    pub async fn give(self, client: TcpStream) -> io::Result<Given> {
        // Out of this process's hands also for epoll, which would go on telling it of every packet.
        let client = client.into_std()?;
        self.0.async_io(Interest::WRITABLE, || send(&self.0, &client)).await?;
        Ok(Given { client, tie: self.0 })
    }
}

fn send(to: &UnixStream, client: &std::net::TcpStream) -> io::Result<()> {
    let sockets = [client.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !ancillary.push(SendAncillaryMessage::ScmRights(&sockets)) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    sendmsg(to, &[IoSlice::new(CARRIER)], &mut ancillary, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// A connection that another process serves now.
#[derive(Debug)]
pub struct Given {
    client: std::net::TcpStream,
    tie: UnixStream,
}

impl Given {
    /// Resolves when the taker is through with it, or gone.
    pub async fn ended(&mut self) {
        // Nothing is ever said.
        let _ = self.tie.read(&mut [0; 1]).await;
    }

    /// Ends the connection, whatever the taker does.
    pub fn cut(&self) {
        // An error says that it has ended.
        let _ = self.client.shutdown(Shutdown::Both);
    }

    /// The connection itself, which is open for as long as somebody has it.
    pub fn back(self) -> io::Result<TcpStream> {
        TcpStream::from_std(self.client)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    const SOON: Duration = Duration::from_secs(5);

    /// client, given, taken
    async fn given() -> (TcpStream, Given, Taken) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).await.unwrap();
        let accepted = listener.accept().await.unwrap().0;
        let door = Door::open(address).unwrap();
        let giving = async { knock(address).await.unwrap().give(accepted).await.unwrap() };
        let taking = async { door.accept().await.unwrap().take().await.unwrap() };
        let (given, taken) =
            tokio::time::timeout(SOON, async { tokio::join!(giving, taking) }).await.unwrap();
        (client, given, taken)
    }

    #[tokio::test]
    async fn the_taker_talks_to_the_client_and_the_giver_hears_the_end() {
        let (mut client, mut given, mut taken) = given().await;
        client.write_all(b"ask").await.unwrap();
        let mut asked = [0; 3];
        taken.read_exact(&mut asked).await.unwrap();
        taken.write_all(b"answer").await.unwrap();
        assert!(
            tokio::time::timeout(Duration::from_millis(50), given.ended()).await.is_err(),
            "the connection is still in use"
        );
        drop(taken);
        tokio::time::timeout(SOON, given.ended()).await.expect("the receiver closed the connection");
        given.back().unwrap().shutdown().await.unwrap();
        let mut answered = Vec::new();
        client.read_to_end(&mut answered).await.unwrap();
        assert_eq!((&asked, answered.as_slice()), (b"ask", b"answer".as_slice()));
    }

    #[tokio::test]
    async fn a_taker_outlives_its_giver_and_not_a_cut() {
        let (mut client, given, mut taken) = given().await;
        drop(given);
        taken.write_all(b"still here").await.unwrap();
        let mut heard = [0; 10];
        client.read_exact(&mut heard).await.unwrap();
        let (mut client, given, _hangs) = self::given().await;
        given.cut();
        let read = tokio::time::timeout(SOON, client.read(&mut heard)).await;
        assert_eq!(read.expect("it ended").unwrap(), 0);
    }

    #[tokio::test]
    async fn where_nobody_takes_there_is_no_door() {
        assert!(knock("127.0.0.1:1".parse().unwrap()).await.is_err());
    }
}
