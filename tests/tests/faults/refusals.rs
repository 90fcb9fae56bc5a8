//! What a cell must not believe is refused, the log says why, and the cluster goes on.
//!
//! Not here: a message in an unknown format (`fleet/cell`, `tests`).

use std::fs;

use anyhow::{Context, Result, ensure};
use base_ids::TenantId;
use base_net::pki::{Ca, Profile, YEAR};
use fleet_rpc::peer_client::PeerClient;
use fleet_rpc::{Hello, PeerCall, PeerFrame};
use futures::{StreamExt, stream};
use reqwest::Method;
use serde_json::Value;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use crate::cells::{ALL, Cells, others, with_cells};
use crate::clients::{CONFIG_MAPS, Load};
use crate::eventually;

#[test]
fn altered_frames_foreign_certificates_and_unknown_formats_are_refused() -> Result<()> {
    with_cells(
        "refusals::altered_frames_foreign_certificates_and_unknown_formats_are_refused",
        async |cells| {
            let mut load = Load::start(cells, 0).await?;
            let leader = cells.leader().await?;
            let victim = others(leader)[0];
            altered_frames(cells, leader, victim).await.context("altered frames")?;
            load.progress(&ALL).await?;
            foreign_certificates(cells, victim).await.context("foreign certificates")?;
            unknown_format(cells, victim).await.context("an unknown format")?;
            load.progress(&others(victim)).await?;
            cells.start(victim)?;
            load.check(cells).await.map(drop)
        },
    )
}

#[test]
fn a_replayed_join_is_refused() -> Result<()> {
    // Format, from nobody, to anybody, join, at membership 0: what the first cell to be rebuilt has sent.
    const JOIN: &[u8] = &[3, 0, 0, 9, 0];
    with_cells("refusals::a_replayed_join_is_refused", async |cells| {
        let load = Load::start(cells, 0).await?;
        let wiped = others(cells.leader().await?)[0];
        cells.kill(wiped)?;
        for folder in ["store/log", "store/checkpoints"] {
            fs::remove_dir_all(cells.path(wiped, folder))?;
        }
        cells.start(wiped)?;
        cells.serves(wiped).await?;
        let answer = eventually("a leader that is not busy responds", async || {
            let answer = ask(cells, wiped, cells.leader().await?, JOIN).await?;
            ensure!(!answer.contains("refused") || answer.contains("is about membership"), "{answer}");
            Ok(answer)
        })
        .await?;
        ensure!(answer.contains("join refused: the request is about membership 0"), "{answer:?}");
        load.check(cells).await.map(drop)
    })
}

/// Two bytes are overwritten in packets that are long enough to carry an entry. Loopback checks no sums.
async fn altered_frames(cells: &Cells, from: usize, to: usize) -> Result<()> {
    let logged = cells.log(to).len();
    cells.filter(from, to, "meta length 200-600 @th,800,16 set 0x5555")?;
    cells.says(to, logged, &["connection from peer cell failed", "cannot decrypt"]).await?;
    cells.mend_links()
}

/// Leaves the cell stopped, with its own certificate.
async fn foreign_certificates(cells: &mut Cells, cell: usize) -> Result<()> {
    let (own, peer) = (cells.config(cell)?, others(cell)[0]);
    let id = own["id"].as_str().context("no id")?;
    let foreign = Ca::generate("another fleet")?.issue(&Profile {
        common_name: "cell".to_owned(),
        dns_names: vec![format!("{id}.cell.roadstead")],
        server: true,
        client: true,
        lifetime: YEAR,
        ..Profile::default()
    })?;
    let borrowed = cells.config(others(cell)[1])?;
    let rows: [(Value, Value, &str, &str); 2] = [
        (foreign.cert_pem.into(), foreign.key_pem.into(), "UnknownIssuer", "failed to connect to peer cell"),
        (
            borrowed["cert_pem"].clone(),
            borrowed["key_pem"].clone(),
            "not valid for name",
            "the client certificate does not belong to that cell",
        ),
    ];
    for (certificate, key, peer_says, it_says) in rows {
        cells.kill(cell)?;
        let (mut config, logged) = (own.clone(), ALL.map(|cell| cells.log(cell).len()));
        (config["cert_pem"], config["key_pem"]) = (certificate, key);
        fs::write(cells.path(cell, "config.json"), config.to_string())?;
        cells.start(cell)?;
        cells.says(peer, logged[peer], &[id, "invalid peer certificate", peer_says]).await?;
        cells.says(cell, logged[cell], &[it_says]).await?;
        let api = cells.api(cell)?;
        let (code, body) =
            eventually("the cell responds", async || api.call(Method::GET, CONFIG_MAPS, None).await).await?;
        ensure!(matches!(code, 503 | 504), "the cell takes part in the cluster: {code} {body}");
    }
    cells.kill(cell)?;
    Ok(fs::write(cells.path(cell, "config.json"), own.to_string())?)
}

/// A log that a later version wrote is no damage: the cell does not start, and leaves it as it is.
async fn unknown_format(cells: &mut Cells, cell: usize) -> Result<()> {
    let (logged, mut header, mut left) = (cells.log(cell).len(), Vec::new(), 0);
    let segment = cells.edit_log(cell, |bytes| {
        header = bytes[..32].to_vec();
        bytes[8] = 99;
        let sum = crc32fast::hash(&bytes[..28]);
        bytes[28..32].copy_from_slice(&sum.to_le_bytes());
        left = crc32fast::hash(bytes);
    })?;
    cells.start(cell)?;
    cells.says(cell, logged, &[&segment, "format 99"]).await?;
    eventually("the cell exits", async || {
        cells.has_failed(cell)?.then_some(()).context("it is still running")
    })
    .await?;
    cells.edit_log(cell, |bytes| {
        assert_eq!(crc32fast::hash(bytes), left, "the cell wrote to a log that it cannot read");
        bytes[..32].copy_from_slice(&header);
    })?;
    Ok(())
}

/// Sends a message to the replica on `to`, with the certificate of `from`.
async fn ask(cells: &Cells, from: usize, to: usize, message: &'static [u8]) -> Result<String> {
    let text =
        |cell, field: &'static str| cells.config(cell)?[field].as_str().map(str::to_owned).context(field);
    base_net::tls::install_crypto_provider();
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(text(from, "ca_pem")?))
        .identity(Identity::from_pem(text(from, "cert_pem")?, text(from, "key_pem")?))
        .domain_name(format!("{}.cell.roadstead", text(to, "id")?));
    let endpoint = Endpoint::from_shared(format!("https://{}", cells.address(to, "rpc_listen")?))?;
    let mut client = PeerClient::new(endpoint.tls_config(tls)?.connect().await?);
    let hello = Some(Hello { cell_id: text(from, "id")?, ..Hello::default() });
    let cluster_id = cells.cluster.parse::<TenantId>()?.as_uuid().as_bytes().to_vec().into();
    let calls = vec![PeerCall { id: 1, cluster_id, message: message.into() }];
    let frames = [PeerFrame { hello, ..PeerFrame::default() }, PeerFrame { calls, ..PeerFrame::default() }];
    let mut inbound = client.exchange(stream::iter(frames).chain(stream::pending())).await?.into_inner();
    loop {
        if let Some(answer) = inbound.message().await?.context("no response")?.answers.pop() {
            return Ok(String::from_utf8_lossy(&answer.message).into_owned());
        }
    }
}
