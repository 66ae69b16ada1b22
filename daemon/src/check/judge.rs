//! Turns the observations of a check into its steps. Does no I/O.

mod path;
mod port;
pub(super) mod remedy;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::IpAddr;

use base::quote::shell_word;
use base::quote::{abridged, one_line};
use libnetwork::fault::foreign;
use overlay_sync::model::record::Protocol;

use self::remedy::{Remedy, run};
use super::ends::Flow;
use crate::api::RemedyStep;
use crate::api::check::{CheckStep, Outcome, Step};
use crate::api::cluster::{Cluster, ClusterContainer, Health};
use crate::findings::Located;
use crate::rpc::packets::Received;
use crate::rpc::probe::{Connected, Frontend, Resolved, Side};

/// Largest number of items that a text lists.
const LISTED_MAX: usize = 8;

pub(super) const STATUS: &str = "networkdb status";
pub(super) const STATUS_ALL: &str = "networkdb status --all";

/// The observations of the hosts for one check. An `Err` holds the reason why a host could not make an observation.
#[derive(Clone, Debug)]
pub(super) struct Observed<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) flow: Flow<'a>,
    pub(super) resolved: Option<Result<Resolved, String>>,
    pub(super) paths: Vec<Path<'a>>,
    pub(super) balancer: Option<Result<Frontend, String>>,
    /// Result of several test connections to the virtual IP: the first failure, or else the last success.
    pub(super) through_vip: Option<Result<Connected, String>>,
    /// The findings of the [suspects](Self::suspects), each with its node.
    pub(super) findings: Vec<(&'a str, Located)>,
}

/// The observations on the path to one target container. Each array holds the source first and the target second.
#[derive(Clone, Debug)]
pub(super) struct Path<'a> {
    pub(super) to: &'a ClusterContainer,
    pub(super) addresses: [IpAddr; 2],
    pub(super) sides: [Result<Side, String>; 2],
    /// True if an isolated network would refuse the probes. No probes are sent in that case.
    pub(super) is_filtered: bool,
    /// The probes that each end has received. `None` if `is_filtered` is true, or if an end lacks its address.
    pub(super) received: Option<[Result<Received, String>; 2]>,
    pub(super) port: Option<(Protocol, u16)>,
    pub(super) connected: Option<Result<Connected, String>>,
}

/// Result of a step: `Ok` if the step passed or was skipped, `Err` if the check stops at this step.
type Judged = Result<CheckStep, Box<CheckStep>>;

/// Returns a step that has failed.
pub(super) fn failed(step: Step, text: String, host: Option<&str>, remedy: Remedy) -> CheckStep {
    let mut failed = CheckStep::new(step, Outcome::Failed, one_line(&text));
    failed.host = host.map(one_line);
    failed.remedy = Some(RemedyStep::in_one_line(&remedy.0, false));
    failed.steps = remedy.0;
    failed
}

/// Returns a step whose result is not known, because a host has not answered.
fn undecided(step: Step, text: String, host: &str, remedy: Remedy) -> Box<CheckStep> {
    let mut undecided = failed(step, text, Some(host), remedy);
    undecided.result = Outcome::Unknown;
    Box::new(undecided)
}

/// Lists the first items, and counts the others.
pub(super) fn listed(items: impl Iterator<Item = String>) -> String {
    abridged(items, LISTED_MAX)
}

fn ok(step: Step, text: &str) -> Judged {
    Ok(CheckStep::new(step, Outcome::Ok, one_line(text)))
}

fn skipped(step: Step, text: &str) -> Judged {
    Ok(CheckStep::new(step, Outcome::Skipped, one_line(text)))
}

impl<'a> Observed<'a> {
    /// Returns the steps up to the first one that fails.
    pub(super) fn steps(&self) -> Vec<CheckStep> {
        let mut steps = Vec::new();
        let all: [&dyn Fn() -> Judged; 9] = [
            &|| self.network(),
            &|| self.name(),
            &|| self.each_path(Step::Rules, Self::rules),
            &|| self.each_path(Step::Address, Self::address),
            &|| self.each_path(Step::Forwarding, Self::forwarding),
            &|| self.each_path(Step::Tunnel, |this, it| this.probed(it, Step::Tunnel)),
            &|| {
                self.each_path(Step::LargePackets, |this, it| {
                    this.probed(it, Step::LargePackets)
                })
            },
            &|| self.balancer(),
            &|| self.each_path(Step::Port, Self::port),
        ];
        let is_needed = |at: &usize| *at != 2 || !self.isolation().is_off();
        for step in (0..all.len()).filter(is_needed).map(|at| all[at]) {
            match step() {
                Ok(step) => steps.push(step),
                Err(last) => {
                    steps.push(*last);
                    break;
                }
            }
        }
        steps
    }

    /// Returns the nodes whose findings can explain a step that has failed.
    pub(super) fn suspects(&self) -> BTreeSet<&'a str> {
        let is_of_hosts = |it: &CheckStep| {
            it.result == Outcome::Failed
                && ![Step::Rules, Step::Address, Step::Port].contains(&it.step)
        };
        let is_needed = self.steps().last().is_some_and(is_of_hosts);
        let ends = self.paths.iter().map(|it| it.to).chain([self.flow.from]);
        ends.map(|it| it.node.as_str())
            .filter(|_| is_needed)
            .collect()
    }

    /// Returns the TCP port that was tested, if it is the same for all target containers.
    pub(super) fn common_port(&self) -> Option<u16> {
        let (protocol, port) = self.paths.first()?.port?;
        let is_common = self.paths.iter().all(|it| {
            it.port == Some((protocol, port)) && (it.connected.is_some() || !it.is_filtered)
        });
        (is_common && protocol == Protocol::Tcp).then_some(port)
    }

    fn host(&self, container: &'a ClusterContainer) -> &'a str {
        self.cluster.host_name(&container.node)
    }

    fn network_name(&self) -> &'a str {
        self.cluster.network_name(&self.flow.from.network)
    }

    /// Fails a step, and names the host of the container `on` as the place of the cause.
    fn fail<T>(
        &self,
        step: Step,
        on: &'a ClusterContainer,
        text: String,
        remedy: impl Into<Remedy>,
    ) -> Result<T, Box<CheckStep>> {
        Err(Box::new(failed(
            step,
            text,
            Some(self.host(on)),
            remedy.into(),
        )))
    }

    /// Unwraps an observation. If the host of the container `by` could not make the observation, stops the check with
    /// an unknown result.
    fn made<'o, T>(
        &self,
        step: Step,
        by: &'a ClusterContainer,
        made: &'o Result<T, String>,
    ) -> Result<&'o T, Box<CheckStep>> {
        made.as_ref().map_err(|reason| {
            let name = &by.name;
            let host = self.host(by);
            let text = format!("{host} has not probed {name}: {reason}");
            let remedy = Remedy::from("try again").run("if this lasts", STATUS_ALL);
            undecided(step, text, host, remedy)
        })
    }

    /// Returns the first finding of a container's host that `is_cause` selects.
    fn finding(
        &self,
        of: &ClusterContainer,
        is_cause: impl Fn(&Located) -> bool,
    ) -> Option<&Located> {
        let own = self.findings.iter().filter(|(node, _)| *node == of.node);
        own.map(|(_, found)| found).find(|found| is_cause(found))
    }

    /// Judges one step for each target container, with the observations on the path to that container.
    fn each_path(&self, step: Step, judge: fn(&Self, &Path<'a>) -> Judged) -> Judged {
        let all = self.paths.iter().map(|path| judge(self, path));
        let all = all.collect::<Result<Vec<_>, _>>()?;
        let shown = all
            .iter()
            .find(|it| it.result == Outcome::Ok)
            .or(all.first());
        let Some(mut shown) = shown.cloned() else {
            return skipped(step, "the service has no containers");
        };
        let count = all.iter().filter(|it| it.result == shown.result).count();
        if count > 1 {
            let total = all.len();
            shown.text += &match count == total {
                true => format!("; the result is the same for all {total} containers"),
                false => format!("; the result is the same for {count} of the {total} containers"),
            };
        }
        Ok(shown)
    }

    fn network(&self) -> Judged {
        let Flow {
            from, to, service, ..
        } = &self.flow;
        let on = |it: &&'a ClusterContainer| format!("{} on {}", it.name, self.host(it));
        let to = match service {
            Some(service) => {
                let beside = self.flow.beside.iter().map(on);
                listed(
                    [format!("service {}", service.name)]
                        .into_iter()
                        .chain(beside),
                )
            }
            None => listed(to.iter().map(on)),
        };
        let text = format!(
            "{} and {to} are in network {}",
            on(from),
            self.network_name()
        );
        ok(Step::Network, &text)
    }

    fn name(&self) -> Judged {
        let from = self.flow.from;
        let step = Step::Name;
        let (Some(name), Some(resolved)) = (&self.flow.query, &self.resolved) else {
            return skipped(step, "an address was given");
        };
        let expected = self.flow.expected();
        let host = self.host(from);
        let addresses = |all: &[IpAddr]| listed(all.iter().map(IpAddr::to_string));
        let status = run(STATUS).on(host);
        let (text, remedy) = match self.made(step, from, resolved)? {
            Resolved::Truncated => {
                let count = self.paths.len();
                return ok(
                    step,
                    &format!("{name} has many addresses; {count} are tested"),
                );
            }
            Resolved::Addresses(found) if expected.iter().any(|it| found.contains(it)) => {
                if let Some(ip) = self.flow.stranger(found) {
                    let text = format!("{} also resolves {name} to {ip}", from.name);
                    return Err(self.stranger(step, &text, "no container with that name", status));
                }
                return ok(step, &format!("{name} is {}", addresses(found)));
            }
            Resolved::Addresses(_) if let Some(to) = self.flow.withheld_from() => {
                let text = format!(
                    "{} does not get the name {name}, because other data had it first",
                    to.name
                );
                return self.fail(step, to, text, run(STATUS).on(self.host(to)));
            }
            // Without a virtual IP, the name resolves to the addresses of the ready containers.
            _ if self.needs_ready(name) && self.flow.ready().is_empty() => {
                return self.none_ready(step);
            }
            Resolved::Addresses(found) if found.is_empty() => (
                format!(
                    "{} does not resolve {name}: its host lacks the record",
                    from.name
                ),
                run(STATUS_ALL),
            ),
            Resolved::Addresses(found) => (
                format!(
                    "{} resolves {name} to {}, not to {}: another container or network has the name",
                    from.name,
                    addresses(found),
                    addresses(&expected)
                ),
                format!(
                    "rename one of them, or use the name {name}.{}",
                    self.network_name()
                )
                .into(),
            ),
            Resolved::NoServer => (
                format!("{} has no name server of networkdb", from.name),
                status,
            ),
            Resolved::Failed(error) => (
                format!("{} does not resolve {name}: {}", from.name, foreign(error)),
                Remedy::from("allow DNS on the loopback device of the container")
                    .run("for the name server", STATUS)
                    .on(host),
            ),
        };
        self.fail(step, from, text, remedy)
    }

    /// Returns true if `name` belongs to a service and resolves to its ready containers instead of a virtual IP.
    fn needs_ready(&self, name: &str) -> bool {
        let is_tasks =
            name.starts_with("tasks.") && self.flow.to.iter().all(|it| it.service.is_some());
        self.flow.vip().is_none() && (self.flow.service.is_some() || is_tasks)
    }

    fn balancer(&self) -> Judged {
        let from = self.flow.from;
        let step = Step::Balancer;
        let (Some(vip), Some(balancer)) = (self.flow.vip(), &self.balancer) else {
            return skipped(step, "no virtual IP is involved");
        };
        let host = self.host(from);
        let ready = self.flow.ready();
        let repair = format!("ssd --repair {}", self.network_name());
        let fails_at_port = |targets: &[IpAddr]| {
            let mut failing = self.paths.iter().filter(|it| self.port(it).is_err());
            failing.any(|it| targets.contains(&self.flow.address(it.to)))
        };
        let targets = match self.made(step, from, balancer)? {
            // If no container is ready, the balancer keeps its last targets. The port step then explains the failure.
            Frontend::Targets(targets) if ready.is_empty() && fails_at_port(targets) => {
                return skipped(step, "no container of the service is ready");
            }
            Frontend::Targets(_) if ready.is_empty() => return self.none_ready(step),
            Frontend::Targets(targets) => targets,
            Frontend::Off => {
                let remedy = run("networkdb config unset load-balancer").on(host);
                let text = format!("load balancing is turned off on {host}");
                return self.fail(step, from, text, remedy);
            }
            Frontend::Unavailable(reason) => {
                let found = self.finding(from, |it| it.finding.kind == crate::api::Kind::Balancer);
                let remedy = found.map_or(run(STATUS).on(host), |it| remedy::of_finding(it, host));
                let text = format!("{host} cannot balance services: {}", foreign(reason));
                return self.fail(step, from, text, remedy);
            }
        };
        self.compare_targets(vip, targets, &run(&repair).on(host))?;
        let is_direct = |it: &Path<'_>| it.connected == Some(Ok(Connected::Yes));
        if let Some(connected) = &self.through_vip
            && *self.made(step, from, connected)? != Connected::Yes
            && self.paths.iter().all(is_direct)
        {
            let text = format!(
                "{} reaches the containers, but not their virtual IP {vip}",
                from.name
            );
            let remedy = format!("allow {vip} in the firewall of the container, if it has one");
            let remedy = Remedy::from(remedy).run("otherwise", &repair).on(host);
            return self.fail(step, from, text, remedy);
        }
        let on = |it: &&'a ClusterContainer| format!("{} on {}", it.name, self.host(it));
        let names = listed(ready.iter().map(on));
        let text = format!(
            "{vip} forwards to {} of {} containers: {names}",
            ready.len(),
            self.flow.to.len()
        );
        ok(step, &text)
    }

    /// Fails unless the balancer has the containers that are ready, and no others.
    fn compare_targets(
        &self,
        vip: IpAddr,
        targets: &[IpAddr],
        repair: &Remedy,
    ) -> Result<(), Box<CheckStep>> {
        let step = Step::Balancer;
        let from = self.flow.from;
        let ready = self.flow.ready();
        let host = self.host(from);
        if let Some(lost) = ready
            .iter()
            .find(|it| !targets.contains(&self.flow.address(it)))
        {
            let text = format!(
                "the kernel of {host} does not forward {vip} to {}, which is ready",
                lost.name
            );
            return self.fail(step, from, text, repair.clone());
        }
        let is_known = |ip: &&IpAddr| self.flow.to.iter().any(|it| it.addresses.contains(ip));
        if let Some(ip) = targets.iter().find(|ip| !is_known(ip)) {
            let text = format!("the kernel of {host} also forwards {vip} to {ip}");
            return Err(self.stranger(step, &text, "no container of the service", repair.clone()));
        }
        Ok(())
    }

    /// Returns the last step for an address that no target has. `text` ends with that address.
    fn stranger(&self, step: Step, text: &str, nobody: &str, repair: Remedy) -> Box<CheckStep> {
        let Some(silent) = self.cluster.hosts.iter().find(|it| it.reason.is_some()) else {
            let text = format!("{text}, which {nobody} has");
            return Box::new(failed(step, text, Some(self.host(self.flow.from)), repair));
        };
        let text = format!(
            "{text}, which may be on {}; that host does not answer",
            silent.name
        );
        undecided(step, text, &silent.name, run(STATUS_ALL))
    }

    /// Returns the failed step for a service that has no ready container.
    fn none_ready(&self, step: Step) -> Judged {
        let name = self.flow.service.map(|it| &it.name).or(self
            .flow
            .to
            .first()
            .and_then(|it| Some(&self.flow.membership(it)?.name)));
        let name = name.map_or("", String::as_str);
        let network = self.network_name();
        let mut crashing = self.cluster.crashing.iter();
        let is_member = |it: &&ClusterContainer| {
            it.network == self.flow.from.network && it.in_service(name).is_some()
        };
        if let Some(container) = crashing.find(is_member) {
            return Err(Box::new(super::ends::crashing(
                self.cluster,
                step,
                container,
            )));
        }
        let Some(path) = self.paths.first() else {
            let silent = self.cluster.hosts.iter().find(|it| it.reason.is_some());
            let (text, remedy) = match silent {
                Some(host) => (
                    format!(
                        "service {name} has no containers on the hosts that answer; {} does not answer",
                        host.name
                    ),
                    run(STATUS_ALL),
                ),
                None => (
                    format!("service {name} has no containers"),
                    Remedy::default().run("to start one", &format!("docker run -d --network {network} --label networkdb.service={name} IMAGE")),
                ),
            };
            return Err(Box::new(failed(
                step,
                text,
                silent.map(|it| it.name.as_str()),
                remedy,
            )));
        };
        let (state, remedy) = self.why_not_ready(path, name);
        let text = format!("no container of service {name} is ready: {state}");
        self.fail(step, path.to, text, remedy)
    }

    /// Returns why a container is not ready in the service `name`, and the remedy.
    fn why_not_ready(&self, path: &Path<'a>, name: &str) -> (String, Remedy) {
        let inspect = format!(
            "networkdb service inspect --network {} {name}",
            self.network_name()
        );
        let to = &path.to.name;
        let health = self.flow.membership(path.to).and_then(|it| it.detail());
        match (health, self.port(path)) {
            (Some(Health::Drained), _) => (
                format!("{to} is on a drained host"),
                Remedy::default().run(
                    "after the maintenance",
                    &format!("networkdb node resume {}", shell_word(&path.to.node)),
                ),
            ),
            (
                Some(Health::Starting | Health::NotReady | Health::Failing | Health::Paused),
                Err(cause),
            ) if cause.result == Outcome::Failed => (cause.text, Remedy(cause.steps)),
            (Some(Health::NotReady | Health::Failing), _)
                if let Some(target) = self.closed_target(path) =>
            {
                (
                    format!("{to} does not listen on {target}, the target of its published port"),
                    Remedy::from("correct the server or the target").run("for the ports", &inspect),
                )
            }
            (Some(Health::NotReady | Health::Failing), _) => (
                format!("{to} does not pass the check of the service"),
                Remedy::from("correct the server or the check").run("for the check", &inspect),
            ),
            (health, _) => (
                format!("{to} is {}", health.unwrap_or(Health::Starting)),
                remedy::by_engine(
                    path.to,
                    self.host(path.to),
                    "wait, or look at its health checks",
                    &format!("inspect --format '{{{{json .State.Health}}}}' {to}"),
                ),
            ),
        }
    }
}
