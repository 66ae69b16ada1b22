//! Asks all hosts to confirm that the ports which a command has unpublished are really closed.

use std::collections::{BTreeMap, BTreeSet};

use base::quote::one_line;
use daemon::api::services::ClosedPorts;
use diagnostic::Client;
use ipnet::IpNet;
use libnetwork::fault::foreign;
use libnetwork::model::services::{Port, Ports};

/// Returns the warnings for a service whose ports have changed.
pub(super) async fn warnings(client: &Client, before: &Ports, after: &Ports) -> Vec<String> {
    let closed = closed(before, after);
    unconfirmed(client, &closed, closed.clone()).await
}

/// Returns the warnings that [`warnings`] would give about hosts that do not answer, if the ports changed from `before`
/// to `after`. Changes nothing.
pub(super) async fn preview(client: &Client, before: &Ports, after: &Ports) -> Vec<String> {
    unconfirmed(client, &closed(before, after), Ports::default()).await
}

async fn unconfirmed(client: &Client, closed: &Ports, asked: Ports) -> Vec<String> {
    if closed.is_empty() {
        return Vec::new();
    }
    let ports = closed.texts().collect::<Vec<_>>().join(", ");
    let unconfirmed = match client.call(&ClosedPorts::confirm(asked)).await {
        Ok(confirmation) => confirmation.unconfirmed,
        Err(error) => {
            return vec![format!(
                "no host has confirmed that {ports} is closed: {error}"
            )];
        }
    };
    let mut by_reason = BTreeMap::<_, BTreeSet<_>>::new();
    for it in unconfirmed {
        by_reason
            .entry(it.reason)
            .or_default()
            .insert(foreign(&it.host));
    }
    let warnings = by_reason.into_iter().map(|(reason, hosts)| {
        one_line(&format!(
            "{ports} may still be open on {}: {reason}",
            Vec::from_iter(hosts).join(", ")
        ))
    });
    warnings.collect()
}

/// Returns the ports that are no longer published on some of their addresses. If the exact result would split port
/// ranges into too many pieces, returns all of `before` instead.
fn closed(before: &Ports, after: &Ports) -> Ports {
    let mut open = BTreeMap::<_, Vec<Option<IpNet>>>::new();
    let number = |it: &Port| (it.config.protocol, it.config.published_port);
    after
        .published()
        .for_each(|it| open.entry(number(&it)).or_default().push(it.addresses));
    let is_closed = |port: &Port| {
        let mut scopes = open.get(&number(port)).into_iter().flatten();
        !scopes
            .any(|scope| scope.is_none_or(|all| port.addresses.is_some_and(|it| all.contains(&it))))
    };
    Ports::new(before.published().filter(is_closed)).unwrap_or_else(|_| before.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_closed_where_it_loses_addresses() {
        for (before, after, expected) in [
            ("80:80,81:81", "81:82", "80:80"),
            ("80:80", "127.0.0.1:80:80", "80:80"),
            ("80:80/udp", "80:80", "80:80/udp"),
            (
                "10.0.0.0/8:80:80,81:81",
                "10.1.0.0/16:80:80,81:81",
                "10.0.0.0/8:80:80",
            ),
            (
                "10.1.0.0/16:80:80,127.0.0.1:81:81,82:82",
                "10.0.0.0/8:80:80,81:81",
                "82:82",
            ),
        ] {
            let [before, after, expected] =
                [before, after, expected].map(|it| it.parse::<Ports>().unwrap());
            assert_eq!(closed(&before, &after), expected);
        }
    }
}
