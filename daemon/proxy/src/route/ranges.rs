//! Sets of IP address ranges, with logarithmic lookup.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;
use isochrone_config::{AddressRanges, PRIVATE_RANGES};

/// A set of addresses. An IPv4 address and its IPv4-mapped IPv6 form are equal.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct AddressSet {
    /// The first and last address of each range. Ranges are sorted and disjoint.
    ranges: Box<[(u128, u128)]>,
}

impl AddressSet {
    /// Parses networks, single addresses and `@private`. Invalid ones are reported to `report` and left out.
    pub(crate) fn parse(texts: &[String], report: &mut impl FnMut(String)) -> Self {
        let mut nets = Vec::new();
        for text in texts {
            match AddressRanges::try_from(vec![text.clone()]) {
                Ok(ranges) => nets.extend_from_slice(ranges.nets()),
                Err(error) => report(error.to_string()),
            }
        }
        nets.into_iter().collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        let number = number_of(address);
        let next = self.ranges.partition_point(|(first, _)| *first <= number);
        next > 0 && number <= self.ranges[next - 1].1
    }

    fn of_ranges(mut ranges: Vec<(u128, u128)>) -> Self {
        ranges.sort_unstable();
        let mut joined: Vec<(u128, u128)> = Vec::new();
        for (first, last) in ranges {
            match joined.last_mut() {
                Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
                _ => joined.push((first, last)),
            }
        }
        Self { ranges: joined.into() }
    }

    /// The union of both sets.
    pub(super) fn joined(&self, other: &Self) -> Self {
        Self::of_ranges(self.ranges.iter().chain(&other.ranges).copied().collect())
    }

    /// Whether it contains private addresses other than loopback.
    pub(super) fn has_private(&self) -> bool {
        let nets = PRIVATE_RANGES.iter().filter_map(|range| range.parse::<IpNet>().ok()).filter(|net| !net.addr().is_loopback());
        let private: Self = nets.collect();
        self.ranges.iter().any(|(first, last)| private.ranges.iter().any(|(from, to)| first <= to && from <= last))
    }

    /// Whether all addresses of the other set are in this one.
    pub(super) fn covers(&self, other: &Self) -> bool {
        other.ranges.iter().all(|(first, last)| self.ranges.iter().any(|(from, to)| from <= first && last <= to))
    }
}

impl FromIterator<IpNet> for AddressSet {
    fn from_iter<I: IntoIterator<Item = IpNet>>(nets: I) -> Self {
        Self::of_ranges(nets.into_iter().map(|net| (number_of(net.network()), number_of(net.broadcast()))).collect())
    }
}

fn number_of(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    }
    .to_bits()
}

/// Converts an IPv4-mapped IPv6 address to IPv4.
pub(super) fn canonical(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(mapped) => mapped.to_ipv4_mapped().map_or(address, IpAddr::V4),
        IpAddr::V4(_) => address,
    }
}

/// Parses an address from `X-Forwarded-For` or `Forwarded`. The port and IPv6 brackets are optional.
pub(super) fn parse_hop(text: &str) -> Option<IpAddr> {
    let text = text.trim().trim_matches('"');
    let bracketed = text.strip_prefix('[').and_then(|rest| rest.split_once(']')).and_then(|(address, _)| address.parse::<Ipv6Addr>().ok());
    let address = text.parse().ok().or(bracketed.map(IpAddr::V6)).or_else(|| text.rsplit_once(':')?.0.parse().ok())?;
    Some(canonical(address))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ranges(texts: &[&str]) -> AddressSet {
        let texts: Vec<String> = texts.iter().map(|text| (*text).to_owned()).collect();
        AddressSet::parse(&texts, &mut |error| panic!("{error}"))
    }

    #[test]
    fn hops_are_read_as_proxies_write_them() {
        let cases = [
            ("192.0.2.1", Some("192.0.2.1")),
            (" 192.0.2.1:4711 ", Some("192.0.2.1")),
            ("2001:db8::1", Some("2001:db8::1")),
            ("\"[2001:db8::1]:80\"", Some("2001:db8::1")),
            ("::ffff:192.0.2.1", Some("192.0.2.1")),
            ("unknown", None),
            ("_hidden", None),
            ("", None),
            ("192.0.2.1, 192.0.2.2", None),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_hop(text), expected.map(|address| address.parse().expect("an address")), "{text}");
        }
    }

    #[test]
    fn private_is_a_known_set_and_unknown_sets_are_errors() {
        let private = ranges(&["@private"]);
        assert!(private.contains("192.168.3.4".parse().expect("v4")) && private.contains("::ffff:10.1.1.1".parse().expect("v6")));
        assert!(!private.contains("192.0.2.1".parse().expect("v4")));
        let mut errors = Vec::new();
        AddressSet::parse(&["@nobody".to_owned(), "10.0.0.0/33".to_owned()], &mut |error| errors.push(error));
        assert_eq!(errors.len(), 2);
    }

    proptest! {
        #[test]
        fn the_search_agrees_with_a_linear_scan(nets in prop::collection::vec((any::<u32>(), 0_u8..=32), 0..20), address in any::<u32>(), near in any::<prop::sample::Index>()) {
            let nets: Vec<IpNet> = nets.into_iter().map(|(bits, length)| IpNet::new(IpAddr::V4(bits.into()), length).expect("a length").trunc()).collect();
            let set: AddressSet = nets.iter().copied().collect();
            let edge = if nets.is_empty() { IpAddr::V4(address.into()) } else { near.get(&nets).broadcast() };
            for address in [IpAddr::V4(address.into()), edge] {
                prop_assert_eq!(set.contains(address), nets.iter().any(|net| net.contains(&address)));
            }
        }
    }
}
