//! Refuses a message that would take too much memory once it is decoded.
//!
//! An empty list element has two bytes on the wire and hundreds in memory, so a limit on a message's length does not
//! protect a manager or a peer from a cell that was taken over. All generated clients and servers use [`BoundedCodec`],
//! which adds up the sizes of the elements before it allocates them.

use std::marker::PhantomData;

use prost::Message;
use prost::bytes::Buf;
use prost::encoding::{WireType, decode_key, decode_varint};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::{ProstDecoder, ProstEncoder};

/// Maximum memory of a decoded message's lists. It fits the inventory of 70,000 replicas.
const MAX_DECODED_BYTES: usize = 64 << 20;

/// Implemented for every message by `build.rs`.
pub trait MessageLayout {
    /// The fields that are lists, maps or messages.
    const FIELDS: &[FieldLayout];
}

include!(concat!(env!("OUT_DIR"), "/layouts.rs"));

pub struct FieldLayout {
    number: u32,
    /// 0 unless the field is a list or a map.
    element_bytes: usize,
    fields: &'static [FieldLayout],
}

impl FieldLayout {
    const fn message<M: MessageLayout>(number: u32) -> FieldLayout {
        FieldLayout { number, element_bytes: 0, fields: M::FIELDS }
    }

    const fn messages<M: MessageLayout>(number: u32) -> FieldLayout {
        FieldLayout { number, element_bytes: size_of::<M>(), fields: M::FIELDS }
    }

    const fn scalars<T>(number: u32) -> FieldLayout {
        FieldLayout { number, element_bytes: size_of::<T>(), fields: &[] }
    }
}

/// Returns an upper bound for the memory of the lists in `encoded`, or `None` if it is malformed.
fn list_bytes(mut encoded: &[u8], fields: &[FieldLayout]) -> Option<usize> {
    let mut total = 0;
    let mut previous_number = 0;
    while !encoded.is_empty() && !fields.is_empty() && total <= MAX_DECODED_BYTES {
        let (number, wire_type) = decode_key(&mut encoded).ok()?;
        let length = match wire_type {
            WireType::Varint => decode_varint(&mut encoded).map(|_| 0).ok()?,
            WireType::ThirtyTwoBit => 4,
            WireType::SixtyFourBit => 8,
            WireType::LengthDelimited => usize::try_from(decode_varint(&mut encoded).ok()?).ok()?,
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        let (value, rest) = encoded.split_at_checked(length)?;
        encoded = rest;

        if let Some(field) = fields.iter().find(|field| field.number == number) {
            // A vector starts with room for four elements, and then doubles.
            let slots = if number == previous_number { 2 } else { 4 };
            total += slots * field.element_bytes + list_bytes(value, field.fields)?;
        }
        previous_number = number;
    }
    Some(total)
}

fn check(encoded: &[u8], fields: &[FieldLayout]) -> Result<(), Status> {
    match list_bytes(encoded, fields) {
        Some(0..=MAX_DECODED_BYTES) => Ok(()),
        Some(_) => Err(Status::resource_exhausted(format!(
            "the message would take more than {} MiB of memory",
            MAX_DECODED_BYTES >> 20
        ))),
        None => Err(Status::internal("the message is not valid protobuf")),
    }
}

pub struct BoundedCodec<E, D>(PhantomData<(E, D)>);

impl<E, D> Default for BoundedCodec<E, D> {
    fn default() -> BoundedCodec<E, D> {
        BoundedCodec(PhantomData)
    }
}

impl<E, D> Codec for BoundedCodec<E, D>
where
    E: Message + Send + 'static,
    D: Message + MessageLayout + Default + Send + 'static,
{
    type Encode = E;
    type Decode = D;
    type Encoder = ProstEncoder<E>;
    type Decoder = BoundedDecoder<D>;

    fn encoder(&mut self) -> ProstEncoder<E> {
        ProstEncoder::new(BufferSettings::default())
    }

    fn decoder(&mut self) -> BoundedDecoder<D> {
        BoundedDecoder(ProstDecoder::new(BufferSettings::default()))
    }
}

pub struct BoundedDecoder<D>(ProstDecoder<D>);

impl<D: Message + MessageLayout + Default> Decoder for BoundedDecoder<D> {
    type Item = D;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<D>, Status> {
        // tonic has collected the whole message in one chunk.
        check(buffer.chunk(), D::FIELDS)?;
        self.0.decode(buffer)
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::{CloudReport, ClusterReport, NodePoolReport, ReportResponse};

    fn check_report(report: &ReportResponse) -> Code {
        check(&report.encode_to_vec(), ReportResponse::FIELDS)
            .map_or_else(|status| status.code(), |()| Code::Ok)
    }

    #[test]
    fn lists_are_bounded_at_every_depth() {
        let report = |cluster: ClusterReport, count| ReportResponse {
            clusters: vec![cluster; count],
            ..ReportResponse::default()
        };
        let with_pools = |count| ClusterReport {
            cloud: Some(CloudReport {
                node_pools: vec![NodePoolReport::default(); count],
                ..Default::default()
            }),
            ..ClusterReport::default()
        };

        assert_eq!(check_report(&report(ClusterReport::default(), 70_000)), Code::Ok);
        assert_eq!(check_report(&report(ClusterReport::default(), 400_000)), Code::ResourceExhausted);
        assert_eq!(check_report(&report(with_pools(400_000), 1)), Code::ResourceExhausted);
        assert_eq!(check_report(&report(with_pools(1_000), 400)), Code::ResourceExhausted);
    }

    #[test]
    fn a_message_that_cannot_be_measured_is_refused() {
        for encoded in [&[0x0a, 5, 0][..], &[0x0b, 0x0c], &[0x80]] {
            assert!(check(encoded, ReportResponse::FIELDS).is_err(), "{encoded:?}");
        }
    }
}
