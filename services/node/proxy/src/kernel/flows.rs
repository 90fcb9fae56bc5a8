//! Forgets tracked UDP flows that lead to no endpoint of their Service.
//!
//! A flow outlives the rule that translated it, for as long as its client keeps sending; TCP needs no such
//! help, since its connections end. The numbers are those of `linux/netfilter/nfnetlink_conntrack.h`.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use node_network::Family;

use super::{NLM_F_ACK, Netlink, attribute, find, message, nested};
use crate::compile::{DatagramTarget, Datagrams};

const IPCTNL_MSG_CT_GET: u16 = 0x101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x102;
const NLM_F_DUMP: u16 = 0x300;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_ZONE: u16 = 18;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
const IPPROTO_UDP: u8 = 17;

/// The attributes of one end of a tuple: `CTA_IP_V4_*`, `CTA_IP_V6_*`, `CTA_PROTO_*_PORT`.
type End = [u16; 3];
const SOURCE: End = [1, 3, 2];
const DESTINATION: End = [2, 4, 3];

/// Deletes the flows to `targets` that none of the target's endpoints answers. Reads the whole table, and blocks.
pub(crate) fn forget_stale(targets: &Datagrams) -> io::Result<()> {
    let netlink = Netlink::open()?;
    let mut deletions = Vec::new();
    let dump = message(IPCTNL_MSG_CT_GET, NLM_F_DUMP, 0, 0, &[]);
    netlink.exchange(&dump, |flow| deletions.extend(deletion(flow, targets)))?;
    for deletion in deletions {
        match netlink.exchange(&deletion, |_| {}) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {} // it timed out meanwhile
            other => other?,
        }
    }
    Ok(())
}

/// The request that deletes `flow`, if it is stale.
fn deletion(flow: &[u8], targets: &Datagrams) -> Option<Vec<u8>> {
    let ([family, ..], attributes) = flow.split_first_chunk::<4>()?;
    let original = find(attributes, CTA_TUPLE_ORIG)?;
    let asked = udp_end(original, DESTINATION)?;
    let answering = udp_end(find(attributes, CTA_TUPLE_REPLY)?, SOURCE)?;
    let of = |address| {
        targets.get(&DatagramTarget { family: Family::of(asked.ip()), address, port: asked.port() })
    };
    // A node port's number may as well be the port of somebody far away.
    let is_ours = || UdpSocket::bind((asked.ip(), 0)).is_ok();
    let stale = match of(Some(asked.ip())) {
        Some(endpoints) => !endpoints.contains(&answering),
        None => !of(None)?.contains(&answering) && is_ours(),
    };
    stale.then(|| {
        let zone = find(attributes, CTA_ZONE).map(|zone| attribute(CTA_ZONE, zone)).unwrap_or_default();
        message(
            IPCTNL_MSG_CT_DELETE,
            NLM_F_ACK,
            *family,
            0,
            &[nested(CTA_TUPLE_ORIG, original), zone].concat(),
        )
    })
}

fn udp_end(tuple: &[u8], [v4, v6, port]: End) -> Option<SocketAddr> {
    let (addresses, transport) = (find(tuple, CTA_TUPLE_IP)?, find(tuple, CTA_TUPLE_PROTO)?);
    if find(transport, CTA_PROTO_NUM)? != [IPPROTO_UDP] {
        return None;
    }
    let address = match find(addresses, v4) {
        Some(bytes) => IpAddr::from(*bytes.first_chunk::<4>()?),
        None => IpAddr::from(*find(addresses, v6)?.first_chunk::<16>()?),
    };
    Some(SocketAddr::new(address, u16::from_be_bytes(*find(transport, port)?.first_chunk()?)))
}
