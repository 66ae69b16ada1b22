//! Notes about drained hosts. An operator works on such a host, so its outages are no faults.

use networkdb::internal::engine::{MemberState, MemberStatus};

use crate::findings::codes;
use crate::findings::facts::{Facts, is_silent};
use crate::findings::tracker::Cause;

/// Adds a note for each drained host, and removes the causes that its outages explain.
pub(super) fn explain(facts: &Facts, causes: &mut Vec<Cause>) {
    let members = facts
        .members
        .iter()
        .filter(|it| it.state != MemberState::Left);
    for host in members.filter(|it| is_drained(it, facts)) {
        let id = host.id.as_str();
        let address = host.addr.map(|it| it.ip());
        causes.retain(|it| {
            let is_named = it.coded.argument("host").is_some_and(|it| it.1 == id);
            let is_about = is_named || address.is_some() && it.place.host == address;
            !is_about || !is_silent(host) && it.coded.code.kind != "flapping"
        });
        let note = match is_silent(host) {
            true => codes::drained_host_down(id, id),
            false => codes::host_drained(id, id),
        };
        causes.push(Cause::new(id, note));
    }
}

pub(super) fn is_drained(host: &MemberStatus, facts: &Facts) -> bool {
    facts.drained.contains(&host.id.tag())
}
