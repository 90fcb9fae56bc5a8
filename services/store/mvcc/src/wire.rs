//! Reads and writes the primitives of the store's binary formats.
//!
//! Lengths are checked against the remaining input before allocating, so that invalid input causes an error
//! and never a large allocation. Bodies are copied, because a slice would keep a whole log entry or
//! checkpoint alive.

use bytes::Bytes;

/// The reason why bytes could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("input is truncated at byte {at}")]
    Truncated { at: usize },
    #[error("format {found} is unknown, this build reads {known}")]
    Version { found: u8, known: u8 },
    #[error("invalid data at byte {at}: {detail}")]
    Invalid { at: usize, detail: &'static str },
}

/// Appends primitives to a buffer.
#[derive(Debug, Default)]
pub struct WireWriter(Vec<u8>);

impl WireWriter {
    pub fn with_capacity(capacity: usize) -> WireWriter {
        WireWriter(Vec::with_capacity(capacity))
    }
    pub fn byte(&mut self, value: u8) {
        self.0.push(value);
    }
    /// Writes a LEB128 varint: seven bits per byte, lowest bits first. Most numbers are small.
    pub fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }
    /// Writes a zigzag-encoded varint, so that small negative numbers are short too.
    pub fn signed(&mut self, value: i64) {
        self.varint(((value << 1) ^ (value >> 63)) as u64);
    }
    pub fn bytes(&mut self, value: &[u8]) {
        self.varint(value.len() as u64);
        self.0.extend_from_slice(value);
    }
    pub fn raw(&mut self, value: &[u8]) {
        self.0.extend_from_slice(value);
    }
    pub fn optional_signed(&mut self, value: Option<i64>) {
        match value {
            None => self.byte(0),
            Some(value) => {
                self.byte(1);
                self.signed(value);
            }
        }
    }
    /// If at least `min_bytes` are buffered, passes them to `sink` and clears the buffer.
    pub(crate) fn flush_to<E>(
        &mut self,
        min_bytes: usize,
        sink: &mut impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.0.len() >= min_bytes {
            sink(&self.0)?;
            self.0.clear();
        }
        Ok(())
    }
    /// Returns the number of bytes written so far.
    pub fn offset(&self) -> usize {
        self.0.len()
    }
    pub fn finish(self) -> Vec<u8> {
        self.0
    }
}

/// Reads primitives from a slice, with a bounds check on every read.
#[derive(Debug, Clone)]
pub struct WireReader<'a> {
    input: &'a [u8],
    offset: usize,
}

impl<'a> WireReader<'a> {
    pub fn new(input: &'a [u8]) -> WireReader<'a> {
        WireReader { input, offset: 0 }
    }
    pub fn remaining(&self) -> usize {
        self.input.len() - self.offset
    }
    pub fn invalid(&self, detail: &'static str) -> DecodeError {
        DecodeError::Invalid { at: self.offset, detail }
    }
    pub fn take(&mut self, length: usize) -> Result<&'a [u8], DecodeError> {
        if length > self.remaining() {
            return Err(DecodeError::Truncated { at: self.input.len() });
        }
        let bytes = &self.input[self.offset..self.offset + length];
        self.offset += length;
        Ok(bytes)
    }
    pub fn byte(&mut self) -> Result<u8, DecodeError> {
        Ok(self.take(1)?[0])
    }
    pub fn varint(&mut self) -> Result<u64, DecodeError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                break;
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(self.invalid("a number longer than 64 bits"))
    }
    pub fn signed(&mut self) -> Result<i64, DecodeError> {
        let zigzag = self.varint()?;
        Ok((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
    }
    pub fn optional_signed(&mut self) -> Result<Option<i64>, DecodeError> {
        match self.byte()? {
            0 => Ok(None),
            1 => Ok(Some(self.signed()?)),
            _ => Err(self.invalid("option tag")),
        }
    }
    /// Reads the number of items that follow, each at least `min_item_bytes` long. Fails if that many cannot
    /// fit into the remaining input.
    pub fn count(&mut self, min_item_bytes: usize) -> Result<usize, DecodeError> {
        let count = self.varint()?;
        if count > (self.remaining() / min_item_bytes.max(1)) as u64 {
            return Err(self.invalid("more items than bytes"));
        }
        Ok(count as usize)
    }
    pub fn slice(&mut self) -> Result<&'a [u8], DecodeError> {
        let length = self.count(1)?;
        self.take(length)
    }
    pub fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        Ok(Bytes::copy_from_slice(self.slice()?))
    }
    pub fn text(&mut self) -> Result<&'a str, DecodeError> {
        let slice = self.slice()?;
        std::str::from_utf8(slice).map_err(|_| self.invalid("text that is not UTF-8"))
    }
    pub fn expect_format(&mut self, known: u8) -> Result<(), DecodeError> {
        let found = self.byte()?;
        if found == known { Ok(()) } else { Err(DecodeError::Version { found, known }) }
    }
    pub fn expect_end(&self) -> Result<(), DecodeError> {
        if self.remaining() == 0 { Ok(()) } else { Err(self.invalid("bytes after the end")) }
    }
}
