//! IP families and CIDR ranges.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{input:?} is not an address range such as 10.244.0.0/16")]
pub struct ParseSubnetError {
    input: String,
}

/// IPv4 or IPv6.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IpFamily {
    V4,
    V6,
}

impl IpFamily {
    pub const BOTH: [IpFamily; 2] = [IpFamily::V4, IpFamily::V6];

    pub fn from_address(address: IpAddr) -> IpFamily {
        if address.is_ipv4() { IpFamily::V4 } else { IpFamily::V6 }
    }
    /// 4 or 6.
    pub fn version(self) -> u8 {
        match self {
            IpFamily::V4 => 4,
            IpFamily::V6 => 6,
        }
    }
    /// Returns the nftables keyword for this family's IP header.
    pub fn keyword(self) -> &'static str {
        match self {
            IpFamily::V4 => "ip",
            IpFamily::V6 => "ip6",
        }
    }
    /// Returns the nftables data type for this family's addresses.
    pub fn address_type(self) -> &'static str {
        match self {
            IpFamily::V4 => "ipv4_addr",
            IpFamily::V6 => "ipv6_addr",
        }
    }
}

/// An [`IpNet`] whose host bits are zero, as routes and nftables require.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Subnet(IpNet);

impl Subnet {
    /// Returns the range of length `prefix` that contains `address`, or `None` if the prefix is longer than
    /// the address.
    pub fn new(address: IpAddr, prefix: u8) -> Option<Subnet> {
        IpNet::new(address, prefix).ok().map(|network| Subnet(network.trunc()))
    }
    pub fn base(&self) -> IpAddr {
        self.0.addr()
    }
    pub fn prefix(&self) -> u8 {
        self.0.prefix_len()
    }
    pub fn is_ipv4(&self) -> bool {
        self.0.addr().is_ipv4()
    }
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address)
    }
    pub fn family(&self) -> IpFamily {
        IpFamily::from_address(self.0.addr())
    }
    /// Returns true if this range contains all of `other`.
    pub fn covers(&self, other: &Subnet) -> bool {
        self.0.contains(&other.0)
    }
    /// Returns the sorted ranges that are not contained in another range. nft rejects overlapping ranges in a
    /// set.
    pub fn outermost(ranges: impl IntoIterator<Item = Subnet>) -> Vec<Subnet> {
        let mut ranges = Vec::from_iter(ranges);
        ranges.sort();
        ranges.dedup_by(|next, previous| previous.covers(next));
        ranges
    }
    pub fn overlaps(&self, other: &Subnet) -> bool {
        self.covers(other) || other.covers(self)
    }
    /// Returns the address at `offset` from the start of the range, or `None` if it is outside the range.
    pub fn address_at(&self, offset: u32) -> Option<IpAddr> {
        let address = match self.0.addr() {
            IpAddr::V4(base) => IpAddr::V4(Ipv4Addr::from(u32::from(base).checked_add(offset)?)),
            IpAddr::V6(base) => IpAddr::V6(Ipv6Addr::from(u128::from(base).checked_add(offset.into())?)),
        };
        self.contains(address).then_some(address)
    }
    pub fn last_address(&self) -> IpAddr {
        self.0.broadcast()
    }
    /// Splits this range into all subranges of length `prefix`, in order.
    pub fn subnets(&self, prefix: u8) -> impl Iterator<Item = Subnet> + use<> {
        let prefix = prefix.clamp(self.prefix(), self.0.max_prefix_len());
        self.0.subnets(prefix).into_iter().flatten().map(Subnet)
    }
}

impl From<IpAddr> for Subnet {
    fn from(base: IpAddr) -> Subnet {
        Subnet(base.into())
    }
}
impl FromStr for Subnet {
    type Err = ParseSubnetError;
    fn from_str(input: &str) -> Result<Subnet, ParseSubnetError> {
        // Octets with leading zeros must be rejected, because other programs read them as octal.
        let parsed = input.split_once('/').and_then(|(address, prefix)| {
            let prefix = (!prefix.starts_with('+')).then(|| prefix.parse().ok()).flatten()?;
            Subnet::new(address.parse().ok()?, prefix)
        });
        parsed.ok_or_else(|| ParseSubnetError { input: input.to_owned() })
    }
}
impl TryFrom<String> for Subnet {
    type Error = ParseSubnetError;
    fn try_from(input: String) -> Result<Subnet, ParseSubnetError> {
        input.parse()
    }
}
impl From<Subnet> for String {
    fn from(subnet: Subnet) -> String {
        subnet.to_string()
    }
}
impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_parse_and_contain() {
        for (input, output) in [
            ("10.244.3.7/24", Some("10.244.3.0/24")),
            ("0.0.0.0/0", Some("0.0.0.0/0")),
            ("fd00::7/64", Some("fd00::/64")),
            ("10.0.0.1", None),
            ("010.0.0.0/8", None),
            ("10.0.0.0/33", None),
            ("10.0.0.0/+8", None),
            ("::/129", None),
            ("", None),
        ] {
            let parsed = input.parse::<Subnet>().ok().map(|subnet| subnet.to_string());
            assert_eq!(parsed.as_deref(), output, "{input:?}");
        }

        for (range, address, inside) in [
            ("10.244.0.0/16", "10.244.255.255", true),
            ("10.244.0.0/16", "10.245.0.0", false),
            ("0.0.0.0/0", "1.2.3.4", true),
            ("0.0.0.0/0", "::1", false),
            ("fd00::/8", "fd12::1", true),
        ] {
            let range: Subnet = range.parse().unwrap();
            assert_eq!(range.contains(address.parse().unwrap()), inside, "{range} {address}");
        }

        let range: Subnet = "172.31.240.0/20".parse().unwrap();
        let parts: Vec<String> = range.subnets(24).map(|part| part.to_string()).collect();
        assert_eq!(parts.len(), 16);
        assert_eq!(parts[15], "172.31.255.0/24");
        assert_eq!(range.address_at(1).unwrap().to_string(), "172.31.240.1");
        assert_eq!(range.address_at(4096), None);
    }
}
