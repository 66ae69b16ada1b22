//! `networkdb service`: creates, changes, lists, shows and removes services.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::Result;
use base::quote::{abridged, one_line, shell_word};
use daemon::api::cluster::{Cluster, ClusterContainer, Health};
use daemon::api::definitions::EndpointMode;
use daemon::api::networks::{NetworkDetails, NetworkList};
use daemon::api::services::{
    PreviousSettings, ServiceChange, ServiceContainer, ServiceDetails, ServiceList, ServiceRequest,
};
use daemon::process::{print_error, print_line};
use daemon::text::directory;
use diagnostic::Client;
use libnetwork::Name;
use libnetwork::fault::shown;
use libnetwork::model::services::{Port, Ports, Selection, ServiceDefinition};
use networkdb::NetworkId;

use super::args::{CreateServiceArgs, Mode, OutputFormat, Scope, ServiceAction, UpdateServiceArgs};
use super::report::{Refused, exit_code, print_columns, print_json};
use super::{closing, cluster};

/// Largest number of crashing containers that a line names.
pub(super) const CRASHING_MAX: usize = 3;

/// The services that a command operates on: all of them, or those of the network that `--network` selects.
struct Found {
    services: Vec<ServiceDetails>,
    /// Id of the selected network.
    selected: Option<String>,
    /// Names of the networks, by id.
    networks: BTreeMap<NetworkId, String>,
}

/// Runs the command.
pub(crate) async fn run(action: &ServiceAction) -> Result<ExitCode> {
    let server = match action {
        ServiceAction::Create(args) => &args.common.server,
        ServiceAction::Update(args) => &args.scope.common.server,
        ServiceAction::Ls(scope) => &scope.common.server,
        ServiceAction::Inspect(args) | ServiceAction::Rm(args) => &args.scope.common.server,
    };
    let client = server.client()?;
    let done = match action {
        ServiceAction::Create(args) => create(&client, args).await,
        ServiceAction::Update(args) => update(&client, args).await,
        ServiceAction::Ls(scope) => list(&client, scope).await,
        ServiceAction::Inspect(args) => inspect(&client, &args.services, &args.scope).await,
        ServiceAction::Rm(args) => remove(&client, &args.services, &args.scope).await,
    };
    Ok(exit_code(&client, done))
}

impl Found {
    async fn read(client: &Client, scope: &Scope) -> Result<Self> {
        let mut services = daemon::call(client, &ServiceList::get()).await?.services;
        if services.is_empty() {
            super::definitions::check_arrived(client).await?;
        }
        let mut selected = None;
        if let Some(network) = &scope.network {
            // Match the id against the services first, because a service can outlive its network.
            let is_id = services.iter().any(|it| it.network.as_str() == network);
            let id = match is_id {
                true => network.clone(),
                false => daemon::call(client, &NetworkDetails::get(network))
                    .await?
                    .id
                    .to_string(),
            };
            services.retain(|it| it.network.as_str() == id);
            selected = Some(id);
        }
        let networks = daemon::call(client, &NetworkList::get())
            .await?
            .networks
            .into_iter();
        let networks = networks.map(|it| (it.id, it.name.to_string()));
        Ok(Self {
            services,
            selected,
            networks: networks.collect(),
        })
    }

    /// Works like [`Found::read`], and also asks all hosts for the containers that the records of this host lack.
    async fn read_all(client: &Client, scope: &Scope) -> Result<Self> {
        let mut found = Self::read(client, scope).await?;
        let cluster = cluster::read(client, false).await?;
        found.add_undefined(&cluster.crashing);
        add_containers(&mut found.services, &cluster);
        Ok(found)
    }

    /// Adds the services in the labels of crashing containers. A container can exit before its labels have defined them.
    fn add_undefined(&mut self, crashing: &[ClusterContainer]) {
        let is_selected = |id: &String| self.selected.as_ref().is_none_or(|it| it == id);
        for container in crashing.iter().filter(|it| is_selected(&it.network)) {
            for name in container.services.iter().map(|it| &it.name) {
                let is_listed = self.services.iter().any(|it| {
                    it.network.as_str() == container.network
                        && it.name.as_str().eq_ignore_ascii_case(name)
                });
                if !is_listed
                    && let (Ok(network), Ok(name)) =
                        (container.network.parse(), Name::try_from(name.clone()))
                {
                    let mut service = ServiceDefinition::new(network, name);
                    service.is_from_labels = true;
                    self.services.push(service.into());
                }
            }
        }
    }

    fn network(&self, service: &ServiceDetails) -> String {
        let id = &service.network;
        self.networks
            .get(id)
            .cloned()
            .unwrap_or_else(|| one_line(id.as_str()))
    }

    /// Returns the service with a name, or an error if there is none or more than one.
    fn named(&self, name: &str) -> Result<&ServiceDetails, Refused> {
        let has_spelling = self.services.iter().any(|it| it.name.as_str() == name);
        let found = self.services.iter().filter(|it| {
            let own = it.name.as_str();
            own == name || !has_spelling && own.eq_ignore_ascii_case(name)
        });
        match found.collect::<Vec<_>>().as_slice() {
            [only] => Ok(only),
            [] => Err(Refused(format!("service {} is not defined", shown(name)))),
            several => {
                let networks: Vec<String> = several.iter().map(|it| self.network(it)).collect();
                let networks = networks.join(", ");
                Err(Refused(format!(
                    "several networks have a service {name}: {networks}; add --network"
                )))
            }
        }
    }
}

/// Adds the containers that are stopped or keep crashing, and all containers of the networks that this host is not attached to.
fn add_containers(services: &mut [ServiceDetails], cluster: &Cluster) {
    if services.iter().any(|it| it.containers.is_none()) {
        cluster::warn_of_silent(cluster.hosts.iter());
    }
    for service in services {
        let ServiceDetails { name, network, .. } = service;
        let member = |it: &ClusterContainer| {
            let own = it
                .in_service(name.as_str())
                .filter(|_| it.network == network.as_str())?;
            let mut container = ServiceContainer::default();
            container.name = it.name.clone();
            container.node = it.node.clone();
            container.addresses.clone_from(&it.addresses);
            container.ready = matches!(own.health, Some(Health::Ready | Health::Failing));
            container.health = own.health;
            container.trouble.clone_from(&own.trouble);
            container.exit_code = it.exit_code;
            container.other_services = it
                .services
                .iter()
                .filter(|it| *it != own)
                .cloned()
                .collect();
            Some(container)
        };
        let running = || cluster.containers.iter().filter_map(member).collect();
        let all = service.containers.get_or_insert_with(running);
        for found in cluster
            .crashing
            .iter()
            .chain(&cluster.stopped)
            .filter_map(member)
        {
            match all
                .iter_mut()
                .find(|it| (&it.name, &it.node) == (&found.name, &found.node))
            {
                Some(running) => {
                    (running.health, running.exit_code) = (found.health, found.exit_code)
                }
                None => all.push(found),
            }
        }
    }
}

/// Returns the words about the exit of a container that keeps crashing.
fn exit_of(container: &ServiceContainer) -> String {
    let code = container.exit_code.map(|it| it.to_string());
    format!("exit code {}", code.as_deref().unwrap_or("unknown"))
}

/// Describes the health of a container in a service, and in its other services.
fn state_of(container: &ServiceContainer) -> String {
    let word = |health: Option<Health>| health.unwrap_or(Health::NotReady);
    let mut state = word(container.health).to_string();
    match (container.health, &container.trouble) {
        (Some(Health::Crashing), _) => state += &format!(" with {}", exit_of(container)),
        (_, Some(cause)) => state += &format!(": it {cause}"),
        (Some(Health::Ready), None) if container.used == Some(true) => {
            state += ", used by this host"
        }
        _ => {}
    }
    for other in &container.other_services {
        state += &format!("; {} in {}", word(other.health), other.name);
    }
    one_line(&state)
}

fn checked(ports: impl IntoIterator<Item = Port>) -> Result<Ports, Refused> {
    Ports::new(ports).map_err(|error| Refused(error.to_string()))
}

fn all(flags: &[Ports]) -> impl Iterator<Item = Port> {
    flags.iter().flat_map(Ports::iter)
}

async fn create(client: &Client, args: &CreateServiceArgs) -> Result<()> {
    let mut new = ServiceRequest::new(args.network.clone(), args.name.clone());
    new.vip = args.vip;
    new.check = args.check.clone();
    let ports = checked(all(&args.publish))?;
    new.ports = ports.plain;
    new.port_rules = ports.rules;
    new.aliases.clone_from(&args.aliases);
    (new.scheduler, new.near) = args.scheduler.map(Selection::split).unwrap_or_default();
    if args.endpoint_mode == Mode::Dnsrr {
        new.endpoint_mode = EndpointMode::Dnsrr;
    }
    let mut service = daemon::call(client, &new.create()).await?;
    let wanted = new.definition(service.network.clone()).map_err(Refused)?;
    if service.from_labels {
        let change = ServiceChange::to(wanted.clone());
        let before = service.all_ports();
        service = daemon::call(client, &change.put(&args.network, args.name.as_str())).await?;
        let open = closing::warnings(client, &before, &service.all_ports()).await;
        service.warnings.extend(open);
        service.warnings.push(end_of_labels(client, &service).await);
    }
    if !service.definition().differences(&wanted).is_empty() {
        let name = &args.name;
        let reason = format!(
            "service {name} exists with other settings; `networkdb service update` changes them"
        );
        return Err(Refused(reason).into());
    }
    print_written(&service, args.common.output)
}

/// Returns a warning that a service no longer follows the container labels that defined it. That happens when a command
/// changes the service.
async fn end_of_labels(client: &Client, service: &ServiceDetails) -> String {
    let ServiceDetails { name, network, .. } = service;
    let network = shell_word(directory::load(client).await.network(network.as_str()));
    format!(
        "service {name} no longer follows the labels of its containers, and is no longer removed with them. To let the labels define it again, run: \
         networkdb service rm --network {network} {name}"
    )
}

/// Returns the ports of a service with the flags of `service update` applied.
fn updated_ports(service: &ServiceDetails, args: &UpdateServiceArgs) -> Result<Ports, Refused> {
    let mut ports: Vec<Port> = match args.publish.is_empty() {
        true => service.all_ports().iter().collect(),
        false => all(&args.publish).collect(),
    };
    // A port that is given without an address matches that port on any address.
    let names = |it: &Port| {
        [None, it.addresses].map(|at| (it.config.published_port, it.config.protocol, at))
    };
    let held: BTreeSet<_> = ports.iter().flat_map(names).collect();
    let removed: BTreeSet<_> = all(&args.publish_rm).map(|it| names(&it)[1]).collect();
    if let Some((port, protocol, at)) = removed.difference(&held).next() {
        let name = &service.name;
        let at = at.map(|it| format!(" on {it}")).unwrap_or_default();
        return Err(Refused(format!(
            "service {name} does not publish port {port}/{}{at}",
            protocol.name()
        )));
    }
    let replaced: BTreeSet<_> = all(&args.publish_add)
        .map(|it| names(&it)[0])
        .chain(removed)
        .collect();
    ports.retain(|port| !names(port).iter().any(|it| replaced.contains(it)));
    checked(ports.into_iter().chain(all(&args.publish_add)))
}

async fn update(client: &Client, args: &UpdateServiceArgs) -> Result<()> {
    let found = Found::read(client, &args.scope).await?;
    let service = found.named(&args.name)?;
    let mut change = ServiceChange::default();
    change.set_ports(updated_ports(service, args)?);
    (change.scheduler, change.near) = args.scheduler.map(Selection::split).unwrap_or_default();
    if let Some(alias) = args
        .alias_rm
        .iter()
        .find(|it| !service.aliases.contains(it))
    {
        return Err(Refused(format!("service {} has no alias {alias}", service.name)).into());
    }
    let aliases = service
        .aliases
        .iter()
        .filter(|it| !args.alias_rm.contains(it));
    let aliases: BTreeSet<_> = aliases.chain(&args.alias_add).cloned().collect();
    change.aliases = aliases.into_iter().collect();
    change.check = (args.no_check || args.check.is_some()).then(|| args.check.clone());
    let previous = change.previous.insert(PreviousSettings::default());
    previous.aliases = service.aliases.clone();
    previous.ports = service.ports.clone();
    previous.port_rules.clone_from(&service.port_rules);
    let changed = change.put(service.network.as_str(), service.name.as_str());
    let mut changed = daemon::call(client, &changed).await?;
    let open = closing::warnings(client, &service.all_ports(), &changed.all_ports()).await;
    changed.warnings.extend(open);
    if service.from_labels {
        changed.warnings.push(end_of_labels(client, service).await);
    }
    print_written(&changed, args.scope.common.output)
}

/// Prints a service that was created or changed, and its warnings.
fn print_written(service: &ServiceDetails, output: OutputFormat) -> Result<()> {
    for warning in &service.warnings {
        print_error(&format!("warning: {}", one_line(warning)));
    }
    let ServiceDetails { vip, name, .. } = service;
    match output {
        OutputFormat::Text => print_line(&vip.map_or(name.to_string(), |vip| vip.to_string())),
        OutputFormat::Json => print_json(service)?,
    }
    Ok(())
}

async fn list(client: &Client, scope: &Scope) -> Result<()> {
    let found = Found::read_all(client, scope).await?;
    if scope.common.output == OutputFormat::Json {
        return print_json(&found.services);
    }
    let rows = found.services.iter().map(|service| {
        let ServiceDetails { name, vip, .. } = service;
        let all = service.containers.as_deref().unwrap_or_default();
        let with = |health| all.iter().filter(move |it| it.health == Some(health));
        let ready = format!("{}/{}", with(Health::Ready).count(), all.len());
        let crashing = with(Health::Crashing).map(|it| format!("{} ({})", it.name, exit_of(it)));
        let vip = vip.map_or("-".to_owned(), |vip| vip.to_string());
        [
            name.to_string(),
            found.network(service),
            vip,
            ready,
            service.all_ports().to_string(),
            abridged(crashing, CRASHING_MAX),
        ]
    });
    let mut rows: Vec<_> = rows.collect();
    rows.sort();
    let head = ["NAME", "NETWORK", "VIP", "READY", "PORTS", "CRASHING"];
    let is_calm = rows.iter().all(|[.., crashing]| crashing.is_empty());
    print_columns(head.len() - usize::from(is_calm), head, rows.into_iter());
    Ok(())
}

async fn inspect(client: &Client, names: &[String], scope: &Scope) -> Result<()> {
    let found = Found::read_all(client, scope).await?;
    let directory = directory::load(client).await;
    let services = names.iter().map(|name| found.named(name));
    let services = services.collect::<Result<Vec<_>, _>>()?;
    if scope.common.output == OutputFormat::Json {
        return print_json(&services);
    }
    let print = |label: &str, value: &str| print_line(&format!("  {label:11}{value}"));
    for service in services {
        print_line(&format!("{}:", service.name));
        print("network:", &found.network(service));
        if let Some(vip) = service.vip {
            print("VIP:", &vip.to_string());
        }
        for alias in &service.aliases {
            print("alias:", alias.as_str());
        }
        for port in service.all_ports().texts() {
            print("port:", &port);
        }
        if let Some(scheduler) = service.selection() {
            print("scheduler:", scheduler.name());
        }
        if let Some(check) = &service.check {
            print("check:", &check.to_string());
        }
        if service.from_labels {
            print(
                "defined:",
                "by labels; it is removed with its last container",
            );
        }
        for container in service.containers.iter().flatten() {
            let name = one_line(&container.name);
            let node = one_line(directory.host(&container.node));
            let addresses = container.addresses.iter().map(|ip| format!("{ip}, "));
            let state = state_of(container);
            print(
                "container:",
                &format!("{name} on {node}, {}{state}", addresses.collect::<String>()),
            );
        }
        for warning in &service.warnings {
            print("warning:", &one_line(warning));
        }
    }
    Ok(())
}

async fn remove(client: &Client, names: &[String], scope: &Scope) -> Result<()> {
    let found = Found::read(client, scope).await?;
    if let ([name], Some(network)) = (names, &scope.network)
        && found.named(name).is_err()
    {
        // The service is unknown here, but send the request anyway. An earlier command may have removed the service on
        // this host, and another host may not have seen the removal yet. The agent confirms such a removal, and refuses
        // any other unknown name.
        daemon::call(client, &ServiceDetails::remove(network, name)).await?;
        match scope.common.output {
            OutputFormat::Text => print_line(name),
            OutputFormat::Json => print_json(&names)?,
        }
        return Ok(());
    }
    let services = BTreeSet::from_iter(names)
        .into_iter()
        .map(|name| found.named(name));
    for service in services.collect::<Result<Vec<_>, _>>()? {
        let ServiceDetails { network, name, .. } = service;
        daemon::call(
            client,
            &ServiceDetails::remove(network.as_str(), name.as_str()),
        )
        .await?;
        for warning in closing::warnings(client, &service.all_ports(), &Ports::default()).await {
            print_error(&format!("warning: {warning}"));
        }
        if service
            .containers
            .as_ref()
            .is_some_and(|all| !all.is_empty())
        {
            print_error(&format!(
                "warning: service {name} has containers; those with the label networkdb.service will create it again"
            ));
        }
        if scope.common.output == OutputFormat::Text {
            print_line(name.as_str());
        }
    }
    match scope.common.output {
        OutputFormat::Text => Ok(()),
        OutputFormat::Json => print_json(&names),
    }
}

#[cfg(test)]
mod tests {
    use daemon::api::cluster::ContainerService;

    use super::*;

    #[test]
    fn service_of_a_crashing_container_is_listed_once_even_without_a_definition() {
        let crashing =
            [("a", "WEB"), ("a", "db"), ("a", "db"), ("b", "web")].map(|(network, name)| {
                let mut service = ContainerService::default();
                service.name = name.to_owned();
                let mut container = ClusterContainer::default();
                container.network = network.to_owned();
                container.services = vec![service];
                container
            });
        for (selected, expected) in [(None, "a/web a/db b/web"), (Some("a"), "a/web a/db")] {
            let web = ServiceDefinition::new(
                "a".parse().unwrap(),
                Name::try_from("web".to_owned()).unwrap(),
            );
            let mut found = Found {
                services: vec![web.into()],
                selected: selected.map(str::to_owned),
                networks: BTreeMap::new(),
            };
            found.add_undefined(&crashing);
            let listed = found.services.iter();
            let listed = listed.map(|it| format!("{}/{}", it.network, it.name));
            assert_eq!(Vec::from_iter(listed).join(" "), expected);
        }
    }
}
