//! Checks that a cell rejects untrusted input, logs the reason, and that the cluster keeps working.
//!
//! Not here: a message in an unknown format (see the tests of `cell/server`).

use std::fs;

use anyhow::{Context, Result, ensure};
use base_ids::ClusterId;
use base_net::pki::{Ca, CertificateProfile, YEAR};
use fleet_rpc::peer_client::PeerClient;
use fleet_rpc::{Hello, PeerCall, PeerFrame};
use futures::{StreamExt, stream};
use reqwest::Method;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use crate::faults::WAIT;
use crate::faults::cells::{ALL_CELLS, TestCells, others, with_cells};
use crate::faults::clients::{CONFIG_MAPS, ClientLoad};

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn altered_frames_are_refused() -> Result<()> {
    with_cells(async |cells| {
        let mut load = ClientLoad::start(cells, 0).await?;
        let leader = cells.leader().await?;
        altered_frames(cells, leader, others(leader)[0]).await?;
        load.wait_for_progress(&ALL_CELLS).await?;
        load.check(cells).await.map(drop)
    })
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn foreign_certificates_are_refused() -> Result<()> {
    with_a_failing_follower(foreign_certificates)
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_log_in_an_unknown_format_is_refused() -> Result<()> {
    with_a_failing_follower(async |cells, victim| {
        cells.kill(victim)?;
        unknown_format(cells, victim).await
    })
}

/// Runs `fault` on a follower under load. It leaves the cell stopped, and the cell must then be able to rejoin.
fn with_a_failing_follower(fault: impl AsyncFnOnce(&mut TestCells, usize) -> Result<()>) -> Result<()> {
    with_cells(async |cells| {
        let mut load = ClientLoad::start(cells, 0).await?;
        load.wait_for_progress(&ALL_CELLS).await?;
        let victim = others(cells.leader().await?)[0];
        fault(cells, victim).await?;

        load.wait_for_progress(&others(victim)).await?;
        cells.start(victim)?;
        load.check(cells).await.map(drop)
    })
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_replayed_join_is_refused() -> Result<()> {
    // The join message that the first rebuilt cell sends. Bytes: format, no sender, any recipient, join,
    // membership version 0.
    const JOIN: &[u8] = &[4, 0, 0, 9, 0];
    with_cells(async |cells| {
        let load = ClientLoad::start(cells, 0).await?;
        let wiped = others(cells.leader().await?)[0];
        cells.kill(wiped)?;
        for dir in ["store/log", "store/checkpoints"] {
            fs::remove_dir_all(cells.path(wiped, dir))?;
        }
        cells.start(wiped)?;
        cells.wait_until_serving(wiped).await?;
        let response = WAIT
            .until_ok("a leader that is not busy responds", async || {
                let response = send_peer_message(cells, wiped, cells.leader().await?, JOIN).await?;
                ensure!(
                    !response.contains("refused") || response.contains("is about membership"),
                    "{response}"
                );
                Ok(response)
            })
            .await?;
        ensure!(response.contains("join refused: the request is about membership 0"), "{response:?}");
        load.check(cells).await.map(drop)
    })
}

/// Overwrites two bytes in packets that are long enough to hold an entry. Loopback does not verify checksums.
async fn altered_frames(cells: &TestCells, from: usize, to: usize) -> Result<()> {
    let log_offset = cells.log(to).len();
    cells.filter(from, to, "meta length 200-600 @th,800,16 set 0x5555")?;
    cells.wait_for_log(to, log_offset, &["connection from peer cell failed", "cannot decrypt"]).await?;
    cells.heal_links()
}

/// Starts the cell with wrong certificates. Leaves it stopped, with its own certificate restored.
async fn foreign_certificates(cells: &mut TestCells, cell: usize) -> Result<()> {
    let files = cells.files(cell);
    let peer = others(cell)[0];
    let original = files.credentials()?;
    let id = &files.member_field("id")?;

    let foreign = Ca::generate("another fleet")?.issue(&CertificateProfile {
        common_name: "cell".to_owned(),
        dns_names: vec![format!("{id}.cell.roadstead")],
        server: true,
        client: true,
        lifetime: YEAR,
        ..CertificateProfile::default()
    })?;

    let rows = [
        ((foreign.cert_pem, foreign.key_pem), "UnknownIssuer", "failed to connect to peer cell"),
        (
            cells.files(others(cell)[1]).credentials()?,
            "not valid for name",
            "the client certificate does not belong to that cell",
        ),
    ];

    for (credentials, peer_message, own_message) in rows {
        cells.kill(cell)?;
        let log_offset = ALL_CELLS.map(|cell| cells.log(cell).len());
        files.set_credentials(&credentials)?;
        cells.start(cell)?;

        let name = &format!("cell=cell-{} ", cell + 1);
        cells.wait_for_log(peer, log_offset[peer], &[name, "invalid peer certificate", peer_message]).await?;
        cells.wait_for_log(cell, log_offset[cell], &[own_message]).await?;
        let api = cells.api(cell)?;
        let (code, body) = WAIT
            .until_ok("the cell responds", async || api.call(Method::GET, CONFIG_MAPS, None).await)
            .await?;
        ensure!(matches!(code, 503 | 504), "the cell takes part in the cluster: {code} {body}");
    }

    cells.kill(cell)?;
    files.set_credentials(&original)
}

/// A log from a newer version is not corrupt. The cell must refuse to start and leave the log unchanged.
async fn unknown_format(cells: &mut TestCells, cell: usize) -> Result<()> {
    let log_offset = cells.log(cell).len();
    let mut header = Vec::new();
    let mut checksum = 0;
    let segment = cells.edit_log(cell, |bytes| {
        header = bytes[..32].to_vec();
        bytes[8] = 99;
        let sum = crc32fast::hash(&bytes[..28]);
        bytes[28..32].copy_from_slice(&sum.to_le_bytes());
        checksum = crc32fast::hash(bytes);
    })?;
    cells.start(cell)?;
    cells.wait_for_log(cell, log_offset, &[&segment, "format 99"]).await?;
    WAIT.until_ok("the cell exits", async || {
        cells.has_failed(cell)?.then_some(()).context("it is still running")
    })
    .await?;
    cells.edit_log(cell, |bytes| {
        assert_eq!(crc32fast::hash(bytes), checksum, "the cell wrote to a log that it cannot read");
        bytes[..32].copy_from_slice(&header);
    })?;
    Ok(())
}

/// Sends a message to the replica on `to`, with the certificate of `from`.
async fn send_peer_message(
    cells: &TestCells,
    from: usize,
    to: usize,
    message: &'static [u8],
) -> Result<String> {
    let text = |cell, field| cells.files(cell).member_field(field);
    let (cert_pem, key_pem) = cells.files(from).credentials()?;
    base_net::tls::install_crypto_provider();
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(text(from, "ca_bundle_pem")?))
        .identity(Identity::from_pem(cert_pem, key_pem))
        .domain_name(format!("{}.cell.roadstead", text(to, "id")?));
    let endpoint = Endpoint::from_shared(format!("https://{}", cells.files(to).address("rpc")?))?;
    let mut client = PeerClient::new(endpoint.tls_config(tls)?.connect().await?);
    let hello = Some(Hello { cell_id: text(from, "id")?, ..Hello::default() });
    let cluster_id = cells.cluster.parse::<ClusterId>()?.as_uuid().as_bytes().to_vec().into();
    let calls = vec![PeerCall { id: 1, cluster_id, message: message.into(), ..PeerCall::default() }];
    let frames = [PeerFrame { hello, ..PeerFrame::default() }, PeerFrame { calls, ..PeerFrame::default() }];
    let mut inbound = client.exchange(stream::iter(frames).chain(stream::pending())).await?.into_inner();
    loop {
        if let Some(response) = inbound.message().await?.context("no response")?.answers.pop() {
            return Ok(String::from_utf8_lossy(&response.message).into_owned());
        }
    }
}
