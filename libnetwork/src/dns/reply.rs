//! Decides how to answer a query. Does no I/O.
//!
//! The answers are those of Docker's name server:
//!
//! | type | answer for a name of our networks |
//! |---|---|
//! | A, AAAA | the addresses of that family, which may be none |
//! | MX | no record, so that mail goes to the address (RFC 5321, section 5.1) |
//! | PTR | `NAME.NETWORK` |
//! | SRV | the port of a service |
//! | others | the answer of the name server to which the query is forwarded |

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::Zone;
use super::lookup::{Found, INTERNAL_DOMAIN, Networks};
use super::message::{A, AAAA, Code, MX, PTR, Query, Record, SRV, Transport};

/// Returns the reply to a query, `None` if another name server has to answer it.
pub(super) fn reply(
    query: &Query<'_>,
    networks: &Networks<'_>,
    transport: Transport,
) -> Option<Vec<u8>> {
    if query.has_unknown_version() {
        return Some(query.empty_reply(Code::BadVersion));
    }
    let (name, kind) = query.subject()?;
    let reply = query.reply(&records(networks, &name, kind)?, transport);
    Some(reply.unwrap_or_else(|| query.empty_reply(Code::ServerFailure)))
}

/// Returns the address that a reverse (PTR) query asks about.
pub(super) fn reversed(query: &Query<'_>) -> Option<IpAddr> {
    let (name, _) = query.subject().filter(|(_, kind)| *kind == PTR)?;
    reversed_address(&name)
}

/// Returns true if an address has a temporary name, because Docker has not reported its container yet.
pub(super) fn is_unnamed(address: IpAddr, networks: &Networks<'_>) -> bool {
    let name = networks.zones().find_map(|it| it.name(address));
    name.is_some_and(crate::model::endpoint::is_temporary_name)
}

/// Returns true if a query is about a name in `NETWORK.internal`, or about an address of that network.
pub(super) fn is_in(query: &Query<'_>, zone: &Zone) -> bool {
    let ending = format!(".{}{INTERNAL_DOMAIN}", zone.name.to_ascii_lowercase());
    query.subject().is_some_and(|(name, _)| {
        name.ends_with(&ending) || reversed_address(&name).is_some_and(|it| zone.name(it).is_some())
    })
}

/// Returns the negative reply to a query that must not be forwarded. It avoids the code REFUSED, which would make some
/// programs wait.
pub(super) fn deny(query: &Query<'_>, networks: &Networks<'_>) -> Vec<u8> {
    let found = query.subject().and_then(|(name, _)| networks.find(&name));
    query.empty_reply(found.map_or(Code::NoSuchName, |_| Code::Success))
}

fn records(networks: &Networks<'_>, name: &str, kind: u16) -> Option<Vec<Record>> {
    match kind {
        A | AAAA | MX => {
            let Found::Addresses(addresses, near) = networks.find(name)? else {
                return None;
            };
            let is_wanted = |address: &IpAddr| kind == if address.is_ipv4() { A } else { AAAA };
            let addresses = addresses.iter().copied().filter(is_wanted);
            let record = |it| {
                if near.contains(&it) {
                    Record::Near(it)
                } else {
                    Record::Address(it)
                }
            };
            Some(addresses.map(record).collect())
        }
        PTR => {
            let address = reversed_address(name)?;
            let mut zones = networks.zones();
            let name = zones.find_map(|it| Some(format!("{}.{}", it.name(address)?, it.name)))?;
            Some(vec![Record::Name(name)])
        }
        SRV => {
            let port = networks.zones().find_map(|zone| zone.port(name))?;
            let target = name.splitn(3, '.').nth(2)?.to_owned();
            Some(vec![Record::Service { port, target }])
        }
        _ => None,
    }
}

/// Returns the address in a name such as `5.1.0.10.in-addr.arpa`.
fn reversed_address(name: &str) -> Option<IpAddr> {
    if let Some(octets) = name.strip_suffix(".in-addr.arpa") {
        let octets: Vec<&str> = octets.rsplit('.').collect();
        return octets.join(".").parse::<Ipv4Addr>().ok().map(IpAddr::V4);
    }
    let digits = name.strip_suffix(".ip6.arpa")?.rsplit('.');
    let digits: Vec<&str> = digits.collect();
    let is_digit = |digit: &&str| digit.len() == 1;
    if digits.len() != 32 || !digits.iter().all(is_digit) {
        return None;
    }
    let bits = u128::from_str_radix(&digits.concat(), 16).ok()?;
    Some(Ipv6Addr::from_bits(bits).into())
}

#[cfg(test)]
mod tests {
    use networkdb::NetworkId;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use simple_dns::rdata::RData;
    use simple_dns::{Packet, PacketFlag, RCODE, TYPE};

    use super::*;
    use crate::dns::View;
    use crate::dns::message::is_answer_to;
    use crate::dns::testing::{query_of, with_edns};

    /// Runs `work` with the networks of a container.
    fn with_networks<T>(work: impl FnOnce(&Networks<'_>) -> T) -> T {
        let long = "x".repeat(64);
        let app = format!(
            "10.0.1.5 Web www\n10.0.1.6 db _a+b\n10.0.1.7 db a@b\nfd00::5 Web\n_http._tcp.web 80\n10.0.1.8 {long}"
        );
        let many: Vec<String> = (1..=200).map(|it| format!("10.0.2.{it} many")).collect();
        let zones = [
            Zone::parse("App", &app),
            Zone::parse("other", &many.join("\n")),
        ];
        let ids = ["1", "2"].map(|id| NetworkId::new(id).unwrap());
        let zones: Vec<_> = ids.iter().zip(&zones).collect();
        work(&Networks::new(&View::default(), &zones))
    }

    fn answer(query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        with_networks(|networks| reply(&Query::parse(query)?, networks, transport))
    }

    #[test]
    fn near_addresses_take_turns_before_the_others() {
        let text = "10.0.1.1 web\n10.0.1.2 web\n10.0.1.3 web\nnear 10.0.1.2 Web\nnear 10.0.1.3 web\nnear 10.0.1.4 web";
        let id = NetworkId::new("1").unwrap();
        let zone = Zone::parse("app", text);
        let view = View::default();
        for (number, expected) in [(0, [2, 3, 1]), (1, [3, 2, 1]), (2, [2, 3, 1])] {
            let query = query_of(number, "web", TYPE::A);
            let networks = Networks::new(&view, &[(&id, &zone)]);
            let answer = reply(&Query::parse(&query).unwrap(), &networks, Transport::Udp).unwrap();
            let found = Packet::parse(&answer)
                .unwrap()
                .answers
                .into_iter()
                .map(|it| it.rdata);
            assert_eq!(
                Vec::from_iter(found),
                expected.map(|it| RData::A(Ipv4Addr::new(10, 0, 1, it).into()))
            );
        }
    }

    /// Returns the sorted data of the answers, `None` if the query is passed on.
    fn ask(name: &str, kind: TYPE) -> Option<Vec<String>> {
        let answer = answer(&query_of(7, name, kind), Transport::Udp)?;
        let answer = Packet::parse(&answer).unwrap();
        assert_eq!((answer.id(), answer.rcode()), (7, RCODE::NoError));
        assert_eq!(answer.questions[0].qname.to_string(), name);
        let mut data = Vec::new();
        for answer in &answer.answers {
            assert_eq!(answer.name.to_string(), name);
            if let RData::A(address) = &answer.rdata {
                data.push(Ipv4Addr::from_bits(address.address).to_string());
            } else if let RData::AAAA(address) = &answer.rdata {
                data.push(Ipv6Addr::from_bits(address.address).to_string());
            } else if let RData::PTR(name) = &answer.rdata {
                data.push(name.0.to_string());
            } else if let RData::SRV(port) = &answer.rdata {
                data.push(format!("{}:{}", port.target, port.port));
            }
        }
        assert_eq!(data.len(), answer.answers.len());
        data.sort();
        Some(data)
    }

    #[test]
    fn names_of_the_networks_are_answered_and_others_passed_on() {
        let v6_name = format!("5.{}0.0.d.f.ip6.arpa", "0.".repeat(27));
        let cases: [(&str, TYPE, Option<&[&str]>); 19] = [
            ("web", TYPE::A, Some(&["10.0.1.5"])),
            ("WEB.App", TYPE::A, Some(&["10.0.1.5"])),
            ("www", TYPE::AAAA, Some(&[])),
            ("web", TYPE::AAAA, Some(&["fd00::5"])),
            ("db", TYPE::A, Some(&["10.0.1.6", "10.0.1.7"])),
            ("_A+b", TYPE::A, Some(&["10.0.1.6"])),
            ("db", TYPE::MX, Some(&[])),
            ("5.1.0.10.in-addr.arpa", TYPE::PTR, Some(&["Web.App"])),
            (&v6_name, TYPE::PTR, Some(&["Web.App"])),
            ("_http._tcp.web", TYPE::SRV, Some(&["web:80"])),
            ("_http._tcp.web.app", TYPE::SRV, Some(&["web.app:80"])),
            ("db", TYPE::TXT, None),
            ("db", TYPE::SRV, None),
            ("db", TYPE::PTR, None),
            ("a@b", TYPE::A, None),
            ("web.other", TYPE::A, None),
            ("example.com", TYPE::MX, None),
            ("5.1.0.10.in-addr.arpa", TYPE::A, None),
            ("9.1.0.10.in-addr.arpa", TYPE::PTR, None),
        ];
        for (name, kind, expected) in cases {
            let expected = expected.map(|data| data.iter().map(ToString::to_string).collect());
            assert_eq!(ask(name, kind), expected, "{name} {kind:?}");
        }
    }

    #[test]
    fn dot_within_a_label_does_not_end_it() {
        let mut query = query_of(7, "web-app", TYPE::A);
        query[16] = b'.';
        assert_eq!(answer(&query, Transport::Udp), None);
    }

    #[test]
    fn name_that_does_not_fit_into_a_label_is_a_failure() {
        let query = query_of(7, "8.1.0.10.in-addr.arpa", TYPE::PTR);
        let answer = answer(&query, Transport::Udp).unwrap();
        assert_eq!(
            Packet::parse(&answer).unwrap().rcode(),
            RCODE::ServerFailure
        );
    }

    #[test]
    fn long_answers_are_cut_to_the_size_that_the_program_accepts() {
        let query = query_of(7, "many", TYPE::A);
        for (query, transport, expected) in [
            (query.clone(), Transport::Udp, 30),
            (with_edns(&query, 100, 0), Transport::Udp, 29),
            (with_edns(&query, 1_232, 0), Transport::Udp, 74),
            (with_edns(&query, 4_096, 0), Transport::Udp, 200),
            (with_edns(&query, 512, 0), Transport::Tcp, 200),
        ] {
            let answer = answer(&query, transport).unwrap();
            let answer = Packet::parse(&answer).unwrap();
            assert_eq!(answer.answers.len(), expected);
            assert_eq!(answer.has_flags(PacketFlag::TRUNCATION), expected < 200);
        }
    }

    #[test]
    fn unknown_version_of_edns_gets_badvers() {
        for name in ["web", "example.com"] {
            let query = with_edns(&query_of(7, name, TYPE::A), 1_232, 1);
            let answer = answer(&query, Transport::Udp).unwrap();
            // Code 16 has its lower bits in the header. The record has the upper ones, version 0 and the bit DO.
            assert_eq!(answer[2..12], [0x81, 0x80, 0, 1, 0, 0, 0, 0, 0, 1]);
            assert!(answer.ends_with(&[0, 0, 41, 4, 208, 1, 0, 0x80, 0, 0, 0]));
        }
    }

    #[test]
    fn failure_repeats_the_question_the_flags_and_edns() {
        let query = with_edns(&query_of(7, "example.com", TYPE::A), 4_096, 0);
        let failure = Query::parse(&query)
            .unwrap()
            .empty_reply(Code::ServerFailure);
        assert!(is_answer_to(&query, &failure));
        let failure = Packet::parse(&failure).unwrap();
        assert_eq!(failure.rcode(), RCODE::ServerFailure);
        assert!(failure.has_flags(PacketFlag::RECURSION_DESIRED));
        assert!(failure.opt().is_some());
    }

    #[test]
    fn denial_says_whether_the_name_exists() {
        for (name, code) in [("db", RCODE::NoError), ("example.com", RCODE::NameError)] {
            let query = query_of(7, name, TYPE::TXT);
            let denial = with_networks(|it| deny(&Query::parse(&query).unwrap(), it));
            assert_eq!(Packet::parse(&denial).unwrap().rcode(), code);
        }
    }

    proptest! {
        #[test]
        fn damaged_queries_get_a_short_answer_or_none(
            mut query in vec(any::<u8>(), 0..64),
            name in "many|web|[a-z_.]{0,20}",
            changes in vec((0_usize..40, any::<u8>()), 0..4),
            is_random in any::<bool>(),
        ) {
            if !is_random {
                query = query_of(7, &name, TYPE::A);
                for (at, byte) in changes {
                    if let Some(old) = query.get_mut(at) {
                        *old = byte;
                    }
                }
            }
            let Some(parsed) = Query::parse(&query) else {
                prop_assert!(query.len() < 12 || query[2] & 0x80 != 0);
                return Ok(());
            };
            let answer = answer(&query, Transport::Udp);
            let answer = answer.unwrap_or_else(|| parsed.empty_reply(Code::ServerFailure));
            prop_assert!(is_answer_to(&query, &answer));
            prop_assert!(Query::parse(&answer).is_none());
            prop_assert!(is_random || answer.len() <= 512);
        }
    }
}
