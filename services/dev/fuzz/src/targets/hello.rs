//! Fuzzes the gateway's reader of the TLS ClientHello, which selects the cluster. The reader must keep the
//! bytes that it consumed.

use futures::executor::block_on;

use crate::hello;

pub(super) fn seeds() -> [Vec<u8>; 1] {
    let ca = base_net::pki::Ca::generate("ca").expect("an authority");
    let config = base_net::tls::client(ca.cert_pem(), None, &["h2"]).expect("a client");
    let name = "a.example.com".try_into().expect("a name");
    let mut sent = Vec::new();
    let mut client = rustls::ClientConnection::new(config, name).expect("a connection");
    client.write_tls(&mut sent).expect("memory has room");
    [sent]
}

pub(super) fn run(data: &[u8]) {
    if let Ok(hello) = block_on(hello::read(&mut &*data)) {
        assert!(data.starts_with(&hello.bytes));
        assert_ne!(hello.server_name.as_deref(), Some(""));
    }
}
