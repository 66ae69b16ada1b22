//! Messages for tests. Another implementation of DNS encodes them.

use std::net::Ipv4Addr;
use std::time::Duration;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, ResourceRecord, TYPE};

/// Longest wait for a message that must arrive.
pub(super) const SOON: Duration = Duration::from_secs(30);

/// Returns a query that requests recursion.
pub(super) fn query_of(id: u16, name: &str, kind: TYPE) -> Vec<u8> {
    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new_unchecked(name);
    let question = Question::new(name, kind.into(), CLASS::IN.into(), false);
    query.questions.push(question);
    query.build_bytes_vec().unwrap()
}

/// Adds an EDNS record with the bit DO to a query.
pub(super) fn with_edns(query: &[u8], size: u16, version: u8) -> Vec<u8> {
    let [high, low] = size.to_be_bytes();
    let mut query = [query, &[0, 0, 41, high, low, 0, version, 0x80, 0, 0, 0]].concat();
    query[11] = 1;
    query
}

/// Returns an answer to a query, with the address 192.0.2.`last`.
pub(super) fn answer_to(query: &[u8], last: u8) -> Vec<u8> {
    let mut answer = Packet::parse(query).unwrap().into_reply();
    let name = answer.questions[0].qname.clone();
    let address = RData::A(Ipv4Addr::new(192, 0, 2, last).into());
    let record = ResourceRecord::new(name, CLASS::IN, 1, address);
    answer.answers.push(record);
    answer.build_bytes_vec().unwrap()
}

/// Returns the id of an answer, and its addresses or its error.
pub(super) fn summary(answer: &[u8]) -> String {
    let answer = Packet::parse(answer).unwrap();
    let mut words = vec![answer.id().to_string()];
    if answer.rcode() != RCODE::NoError {
        words.push(format!("{:?}", answer.rcode()));
    }
    for record in &answer.answers {
        if let RData::A(address) = &record.rdata {
            words.push(Ipv4Addr::from_bits(address.address).to_string());
        }
    }
    words.join(" ")
}
