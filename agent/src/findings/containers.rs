//! Findings about the containers of this host, their networks and their engines.

use std::collections::BTreeMap;

use agent::api::Kind;
use libnetwork::{Fault, Subject};

use super::tracker::Cause;
use crate::names::line;

/// Time for which a fault must last. Some end with the next attempt.
const FAULT_SECONDS: u64 = 1;

/// Turns faults into causes.
pub(super) fn causes(faults: impl Iterator<Item = Fault>) -> Vec<Cause> {
    let mut counts: BTreeMap<Subject, usize> = BTreeMap::new();
    let cause = |fault: Fault| {
        let kind = match fault.subject {
            Subject::Network(_) => Kind::Definition,
            Subject::Service(_) => Kind::Service,
            Subject::Container(_) | Subject::Program(_) | _ => Kind::Endpoint,
        };
        // The text can change with each attempt.
        let count = counts.entry(fault.subject.clone()).or_default();
        *count += 1;
        let subject = format!("{:?}/{count}", fault.subject);
        Cause::new(kind, subject, line(&fault.text), line(&fault.remedy)).after(FAULT_SECONDS)
    };
    faults.map(cause).collect()
}
