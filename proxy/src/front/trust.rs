//! `--trusted-proxies`: the peers that may say for whom they forward a request.

use std::net::IpAddr;

/// A range of addresses, in the notation of CIDR.
#[derive(Clone, Copy, Debug)]
pub(super) struct Network {
    address: IpAddr,
    prefix_bits: u32,
}

/// The bits of an address, and how many it has.
fn bits(address: IpAddr) -> (u128, u32) {
    match address {
        IpAddr::V4(address) => (address.to_bits().into(), 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    }
}

impl Network {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let invalid = || "expected an IP address or a range, such as 10.0.0.0/8".to_owned();
        let (address, prefix) = text.split_once('/').unzip();
        let address: IpAddr = address.unwrap_or(text).parse().map_err(|_| invalid())?;
        let (_, all_bits) = bits(address);
        let prefix_bits = prefix.map_or(Some(all_bits), |prefix| prefix.parse().ok());
        let prefix_bits = prefix_bits.filter(|bits| *bits <= all_bits);
        Ok(Self {
            address,
            prefix_bits: prefix_bits.ok_or_else(invalid)?,
        })
    }

    pub(super) fn contains(self, peer: IpAddr) -> bool {
        let ((own, own_bits), (peer, peer_bits)) = (bits(self.address), bits(peer));
        let difference = (own ^ peer).checked_shr(own_bits - self.prefix_bits);
        own_bits == peer_bits && difference.unwrap_or(0) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_contains_the_addresses_with_its_prefix() {
        for (range, peer, is_contained) in [
            ("10.1.2.3", "10.1.2.3", true),
            ("10.1.2.3", "10.1.2.2", false),
            ("172.16.0.0/12", "172.31.255.255", true),
            ("172.16.0.0/12", "172.32.0.0", false),
            ("0.0.0.0/0", "192.0.2.1", true),
            ("0.0.0.0/0", "::1", false),
            ("fd00::/8", "fdff::1", true),
            ("fd00::/8", "fc00::1", false),
            ("::/0", "2001:db8::1", true),
        ] {
            let found = Network::parse(range)
                .unwrap()
                .contains(peer.parse().unwrap());
            assert_eq!(found, is_contained, "{range} {peer}");
        }
        for invalid in ["", "balancer", "10.0.0.0/", "10.0.0.0/33", "::/129"] {
            assert!(Network::parse(invalid).is_err(), "{invalid}");
        }
    }
}
