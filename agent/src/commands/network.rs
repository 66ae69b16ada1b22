//! `networkdb network`: creates, lists, shows and removes networks.

use std::process::ExitCode;

use agent::api::definitions::{NetworkDefinition, NewNetwork};
use agent::api::networks::{NetworkDetails, NetworkList, NetworkRequest};
use anyhow::{Context as _, Result};
use clap::CommandFactory as _;
use clap::error::ErrorKind;
use diagnostic::{Client, ClientError};
use libnetwork::Subnets;
use serde::Serialize;

use crate::commands::args::{Args, CreateNetworkArgs, NetworkAction, OutputFormat};
use crate::names::line;
use crate::{print_error, print_line};

/// Exit code if the agent did not answer.
const EXIT_NO_ANSWER: u8 = 3;

/// Runs the command.
pub(crate) async fn run(action: &NetworkAction) -> Result<ExitCode> {
    let server = match action {
        NetworkAction::Create(args) => &args.server,
        NetworkAction::Ls(args) => &args.server,
        NetworkAction::Inspect(args) | NetworkAction::Rm(args) => &args.server,
    };
    let client = server.client()?;
    let done = match action {
        NetworkAction::Create(args) => create(&client, args).await,
        NetworkAction::Ls(args) => list(&client, args.output).await,
        NetworkAction::Inspect(args) => inspect(&client, &args.networks, args.output).await,
        NetworkAction::Rm(args) => remove(&client, &args.networks, args.output).await,
    };
    let Err(error) = done else {
        return Ok(ExitCode::SUCCESS);
    };
    match error.downcast_ref() {
        Some(ClientError::Refused(problem)) => {
            print_error(&problem.to_string());
            Ok(ExitCode::FAILURE)
        }
        _ => {
            print_error(&agent::describe(&client, &error));
            Ok(ExitCode::from(EXIT_NO_ANSWER))
        }
    }
}

async fn create(client: &Client, args: &CreateNetworkArgs) -> Result<()> {
    let subnets = (!args.subnets.is_empty()).then(|| Subnets::new(args.subnets.iter().copied()));
    let subnets = subnets
        .transpose()
        .unwrap_or_else(|error| exit_with_usage(format!("--subnet: {error}")));
    let new = NewNetwork {
        name: args.name.clone(),
        driver: args.driver.clone(),
        vni: args.vni,
        subnets,
        mtu: args.mtu,
        internal: args.internal,
        icc: args.icc,
        labels: args.labels.iter().cloned().collect(),
    };
    let mut new = NetworkRequest::from(new);
    (new.ip_ranges, new.gateways) = (args.ip_ranges.clone(), args.gateways.clone());
    for (name, ip) in &args.aux_addresses {
        if new.aux_addresses.insert(name.clone(), *ip).is_some() {
            exit_with_usage(format!("--aux-address: the name {name:?} is given twice"));
        }
    }
    let network = agent::call(client, &new.create()).await?;
    match args.output {
        OutputFormat::Text => print_line(network.definition.id.as_str()),
        OutputFormat::Json => print_json(&network)?,
    }
    Ok(())
}

fn exit_with_usage(text: String) -> ! {
    Args::command()
        .error(ErrorKind::ValueValidation, text)
        .exit()
}

async fn list(client: &Client, output: OutputFormat) -> Result<()> {
    let networks = agent::call(client, &NetworkList::get()).await?.networks;
    if output == OutputFormat::Json {
        return print_json(&networks);
    }
    let row = |network: &NetworkDefinition| {
        let (name, driver) = (network.name.to_string(), network.driver.clone());
        [network.id.to_string(), name, driver, subnets(network)]
    };
    let mut rows = vec![["NETWORK ID", "NAME", "DRIVER", "SUBNETS"].map(str::to_owned)];
    rows.extend(networks.iter().map(|it| row(&it.definition)));
    let widths = [0, 1, 2].map(|column| {
        let widths = rows.iter().map(|row: &[String; 4]| row[column].len());
        widths.max().unwrap_or_default()
    });
    for [id, name, driver, subnets] in &rows {
        let [first, second, third] = widths;
        print_line(&format!(
            "{id:first$}  {name:second$}  {driver:third$}  {subnets}"
        ));
    }
    Ok(())
}

async fn inspect(client: &Client, networks: &[String], output: OutputFormat) -> Result<()> {
    let mut found = Vec::new();
    for network in networks {
        found.push(agent::call(client, &NetworkDetails::get(network)).await?);
    }
    if output == OutputFormat::Json {
        return print_json(&found);
    }
    for details in &found {
        let network = &details.definition;
        print_line(&format!("{}:", network.name));
        print_line(&format!("  id:       {}", network.id));
        print_line(&format!("  driver:   {}", network.driver));
        if let Some(vni) = network.vni {
            print_line(&format!("  VNI:      {}", vni.number()));
        }
        print_line(&format!("  subnets:  {}", subnets(network)));
        for range in &details.ip_ranges {
            print_line(&format!("  IP range: {range}"));
        }
        for gateway in &details.gateways {
            print_line(&format!("  gateway:  {gateway}"));
        }
        for (name, ip) in &details.aux_addresses {
            print_line(&format!("  aux:      {}={ip}", line(name)));
        }
        for (name, value) in &details.driver_options {
            print_line(&format!("  option:   {}={}", line(name), line(value)));
        }
        if let Some(mtu) = network.mtu {
            print_line(&format!("  MTU:      {mtu}"));
        }
        print_line(&format!("  internal: {}", network.internal));
        if !network.icc {
            print_line("  icc:      false");
        }
        for (name, value) in &network.labels {
            print_line(&format!("  label:    {name}={value}"));
        }
    }
    Ok(())
}

async fn remove(client: &Client, networks: &[String], output: OutputFormat) -> Result<()> {
    for network in networks {
        agent::call(client, &NetworkDefinition::remove(network)).await?;
        if output == OutputFormat::Text {
            print_line(network);
        }
    }
    match output {
        OutputFormat::Text => Ok(()),
        OutputFormat::Json => print_json(&networks),
    }
}

fn subnets(network: &NetworkDefinition) -> String {
    let subnets = network.subnets.iter().map(|subnet| subnet.to_string());
    subnets.collect::<Vec<_>>().join(",")
}

fn print_json(value: &impl Serialize) -> Result<()> {
    let text = serde_json::to_string_pretty(value).context("cannot format the result")?;
    print_line(&text);
    Ok(())
}
