//! Turns facts into causes and notes. Does no I/O, and keeps no state.
//!
//! Each code declares the codes that explain it, and [`explain`] hides it if one of those exists. A host that gets too little CPU time
//! reports that in place of each code with `unless starved`. An unmet outcome ("Meaning of good" in `docs/troubleshooting.md`) is a cause by
//! itself, so a fault without a code of its own is still a finding.

mod address;
mod cluster;
mod datapath;
mod encryption;
mod firewall;
mod machine;
mod peers;
mod remedy;
mod services;
mod verdict;
mod ways;

use libnetwork::fault::Coded;

pub(super) use self::datapath::RECORDS_MAX;
use super::codes;
use super::facts::Facts;
use super::tracker::Cause;

/// The result of a reading.
#[derive(Debug)]
pub(super) struct Verdict {
    /// Everything that is not well at the moment.
    pub(super) causes: Vec<Cause>,
    /// Facts that are worth knowing, but are not faults.
    pub(super) notes: Vec<Coded>,
}

/// Turns the facts into causes and notes. The result is final: no caller adds to it or changes it.
pub(super) fn judge(facts: &Facts) -> Verdict {
    let mut causes = of_cluster(facts);
    machine::causes(facts, &mut causes);
    ways::causes(facts, &mut causes);
    let new = || Cause::new("new", codes::only_new_members());
    causes.extend(facts.has_only_new_members.then(new));
    cluster::drained(facts, &mut causes);
    explain(&mut causes);
    explain_by_starvation(facts, &mut causes);
    explain_by_users(facts, &mut causes);

    let noted = causes.extract_if(.., |it| it.coded.code.is_note());
    let faults = facts.machine.faults.iter().map(|it| it.cause());
    let notes = faults.filter(|it| it.code.is_note()).cloned();
    let notes = notes
        .chain(datapath::notes(facts))
        .chain(ways::notes(facts))
        .chain(firewall::notes(facts))
        .chain(address::note(facts))
        .chain(noted.map(|it| it.coded))
        .chain(facts.address.is_hidden.then(codes::host_hidden))
        .collect();
    if facts.is_full && facts.is_searching {
        causes = causes.into_iter().map(without_wait_for_members).collect();
    }
    Verdict { causes, notes }
}

/// Returns the causes in the cluster, the node and the data path. A host that is cut off judges no other host.
fn of_cluster(facts: &Facts) -> Vec<Cause> {
    if facts.tables.revoked.is_final(facts.me.tag()) {
        return vec![Cause::new("revoked", codes::host_removed())];
    }
    if facts.awaits_invitation {
        return vec![Cause::new("removed", codes::host_removed_until_join())];
    }
    // A host with an outdated key knows nothing about the other hosts, so report no causes about them.
    if let Some(cause) = cluster::own_key(facts) {
        return vec![cause];
    }
    let mut causes = facts.tables.causes.clone();
    let rotation = || Cause::new("rotation", codes::rotation_unfinished());
    causes.extend(facts.is_rotation_unfinished.then(rotation));
    // A host that is cut off by its own address knows nothing about the other hosts, so report no causes about them.
    if address::causes(facts, &mut causes) == address::Reach::CutOff {
        cluster::database(facts, &mut causes);
        return causes;
    }
    firewall::causes(facts, &mut causes);
    if facts.is_cut_off && !facts.others().all(|it| facts.is_drained(it)) {
        causes.push(peers::no_member_reached(&Vec::from_iter(facts.others()), facts).after(3));
        cluster::database(facts, &mut causes);
        return causes;
    }
    cluster::members(facts, &mut causes);
    services::stranded(facts, &mut causes);
    cluster::database(facts, &mut causes);
    datapath::causes(facts, &mut causes);
    causes
}

/// Removes each cause that another one explains. A cause about one host explains only causes about that host.
fn explain(causes: &mut Vec<Cause>) {
    let explains = |one: &Cause, other: &Cause| {
        let is_same_node = one.node.is_some() && one.node == other.node;
        (other.coded.code.explained_by).contains(&one.coded.code.function)
            && (one.place.host.is_none() && one.node.is_none()
                || one.place.host == other.place.host
                || is_same_node)
    };
    let is_explained = |it: &Cause| {
        !it.coded.code.explained_by.is_empty() && causes.iter().any(|one| explains(one, it))
    };
    let mut explained = Vec::from_iter(causes.iter().map(is_explained)).into_iter();
    causes.retain(|_| explained.next() == Some(false));
}

/// Keeps this host from blaming other hosts while it gets too little CPU time. Removes the causes that a lack of CPU
/// time may explain, and adds the cause `node_late` instead. `node_late` becomes a finding as early as the first of the
/// removed causes would have.
fn explain_by_starvation(facts: &Facts, causes: &mut Vec<Cause>) {
    let Some(score) = facts.starved else {
        return;
    };
    let doubtful = causes.extract_if(.., |it| it.coded.code.is_doubtful_if_starved);
    if let Some(after) = doubtful.map(|it| it.coded.code.after).min() {
        let late = codes::node_late(score);
        causes.retain(|it| it.coded.code != late.code);
        causes.push(Cause::new("", late).after(after));
    }
}

/// Turns a cause about a single endpoint into a note if that is a rootless container. Its user can, for example, change
/// its MAC address.
fn explain_by_users(facts: &Facts, causes: &mut [Cause]) {
    let of_endpoint = [codes::Name::not_repairable, codes::Name::address_taken_over];
    let of_endpoint = of_endpoint.map(codes::Name::code);
    for cause in causes
        .iter_mut()
        .filter(|it| of_endpoint.contains(&it.coded.code))
    {
        let endpoint = cause.coded.argument("endpoint");
        let user = endpoint.and_then(|it| facts.machine.users.get(&it.1));
        cause.coded = cause.coded.clone().caused_by(user.map(String::as_str));
    }
}

/// Removes the delay of a cause about missing members, so that a host that has not met its cluster never appears
/// healthy.
fn without_wait_for_members(cause: Cause) -> Cause {
    match ["alone", "down"].contains(&cause.coded.code.kind) {
        true => cause.after(0),
        false => cause,
    }
}
