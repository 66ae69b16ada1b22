//! `networkdb table export`.

use std::io::{self, BufWriter, Stdout, Write as _};
use std::time::{Duration, UNIX_EPOCH};

use base::quote::{abridged, shell_word};
use daemon::process::{print_error, unix_time};
use daemon::text::directory::{self, Directory};
use diagnostic::api::{Entry, Holders, Networks, Tables};
use diagnostic::{Client, Method};
use networkdb::{NetworkId, TableName};

use super::formats::{EXPORT_FIELD, ExportedEntry};
use super::network::Network;
use super::read::Table;
use super::write::has_endpoints;
use super::{Failure, Keys};
use crate::commands::args::tables::ExportArgs;

/// Maximum number of networks that a refusal names.
const NAMED_MAX: usize = 10;

/// Writes the file, with one entry on each line. After a failure it is left unclosed, so that `import` refuses it.
struct File {
    out: BufWriter<Stdout>,
    entries: usize,
    /// The reasons why entries may be missing.
    gaps: Vec<String>,
}

/// Prints the entries.
pub(super) async fn run(client: &Client, args: &ExportArgs) -> Result<(), Failure> {
    let networks = client.call(&Networks::get()).await?;
    let Some(is_complete) = networks.is_complete else {
        return Err(Failure::Refused(
            "the agent runs an earlier release, which does not report when entries expire; to restart it, run: sudo networkdb up".to_owned(),
        ));
    };
    let directory = directory::load(client).await;
    let ids = match &args.network {
        Some(only) => vec![only.clone()],
        None => all_networks(networks, &directory, args.attach)?,
    };
    let mut file = File {
        out: BufWriter::new(io::stdout()),
        entries: 0,
        gaps: Vec::new(),
    };
    if !is_complete && args.network.is_none() {
        let gap = "a host that is down may have further networks";
        file.gaps.push(gap.to_owned());
    }
    for id in &ids {
        let network = Network::find(client, id).await?;
        if network.is_internal() {
            return Err(Failure::Refused(format!(
                "network {} belongs to the agents; `networkdb export` prints the definitions",
                network.name
            )));
        }
        let was_attached = network.is_attached().await?;
        let holders = client.call(&Holders::get(network.id.as_str())).await?;
        if holders.nodes.is_empty() && !network.is_defined && is_complete {
            let reason = format!("no host has network {}", network.name);
            return Err(Failure::Refused(reason));
        }
        let written = file.write_network(&network, &directory, args).await;
        if !was_attached && args.attach {
            detach_if_unneeded(&network).await?;
        }
        written?;
    }
    file.begin_line()?;
    writeln!(file.out, "]}}")?;
    file.out.flush()?;
    print_error(&format!("exported entries: {}", file.entries));
    if file.gaps.is_empty() {
        return Ok(());
    }
    Err(Failure::Unknown(format!(
        "entries may be missing: {}; for the hosts that are down, run: networkdb status",
        abridged(file.gaps, NAMED_MAX)
    )))
}

/// Lists the networks of the cluster. Fails if this host lacks some, because a backup without them would look complete.
fn all_networks(
    listed: Networks,
    directory: &Directory,
    may_attach: bool,
) -> Result<Vec<NetworkId>, Failure> {
    if !listed.elsewhere.is_empty() && !may_attach {
        let names = listed.elsewhere.iter();
        let names = names.map(|it| shell_word(directory.network(it.as_str())));
        return Err(Failure::Unknown(format!(
            "this host is not attached to these networks: {}; add --attach, or name one network",
            abridged(names, NAMED_MAX)
        )));
    }
    let attached = listed.networks.into_iter().filter(|it| !it.is_of_agents());
    Ok(attached.chain(listed.elsewhere).collect())
}

/// Detaches from a network that has no lasting entries. Otherwise a backup would keep it from being removed.
async fn detach_if_unneeded(network: &Network<'_>) -> Result<(), Failure> {
    let client = network.client;
    let holders = client.call(&Holders::get(network.id.as_str())).await?;
    if !holders.has_lasting_entries && !has_endpoints(network).await? {
        let call = network.call::<()>(Method::DELETE, &[]);
        match client.call(&call).await {
            Ok(()) => print_error(&format!("detached again from network {}", network.name)),
            Err(error) => print_error(&format!("warning: this host stays attached: {error}")),
        }
    }
    Ok(())
}

impl File {
    /// Ends the previous line, or writes the head of the file.
    fn begin_line(&mut self) -> io::Result<()> {
        if self.entries == 0 {
            write!(self.out, "{{\"{EXPORT_FIELD}\":[")?;
        }
        writeln!(self.out)
    }

    async fn write_network(
        &mut self,
        network: &Network<'_>,
        directory: &Directory,
        args: &ExportArgs,
    ) -> Result<(), Failure> {
        let may_attach = args.attach && !network.is_attached().await?;
        let replica = network.open(may_attach).await?;
        let call = Tables::get(network.id.as_str());
        let tables = network.client.call(&call).await?.tables;
        let names = tables.iter().filter(|it| it.entries > 0);
        let mut names = Vec::from_iter(names.map(|it| &it.table));
        if let Some(only) = &args.table {
            names.retain(|it| *it == only);
            if names.is_empty() {
                let table = shell_word(only.as_str());
                return Err(replica.missing(format!("table {table} has no entries")));
            }
        }
        let gap = |doubt| format!("network {}: {doubt}", network.name);
        self.gaps.extend(replica.doubt.map(gap));
        let shown = match network.is_defined {
            true => directory.network(network.id.as_str()),
            false => network.id.as_str(),
        };
        for name in names {
            let table = Table {
                network: network.clone(),
                replica: Default::default(),
                name,
            };
            let write = async |rows: &[Entry]| {
                let mut rows = rows.iter().filter(|it| is_of_user(network, name, it));
                Ok(rows.try_for_each(|it| self.write(exported((network, shown), name, it)))?)
            };
            let all = Keys::Prefix(String::new());
            table.for_each_page(&all, write).await?;
        }
        Ok(())
    }

    fn write(&mut self, entry: ExportedEntry) -> io::Result<()> {
        if self.entries > 0 {
            write!(self.out, ",")?;
        }
        self.begin_line()?;
        self.entries += 1;
        Ok(serde_json::to_writer(&mut self.out, &entry)?)
    }
}

fn is_of_user(network: &Network<'_>, table: &TableName, entry: &Entry) -> bool {
    !table.is_reserved(&network.id, entry.key.as_str())
        && (entry.is_lasting || !table.is_read_by_agents(&network.id))
}

fn exported(
    (network, name): (&Network<'_>, &str),
    table: &TableName,
    entry: &Entry,
) -> ExportedEntry {
    let text = str::from_utf8(&entry.value.0).ok();
    let expires = |ttl| {
        let end = UNIX_EPOCH + unix_time() + Duration::from_secs_f64(ttl);
        humantime::format_rfc3339_millis(end).to_string()
    };
    ExportedEntry {
        network: name.to_owned(),
        network_id: network.is_defined.then(|| network.id.to_string()),
        table: table.to_string(),
        key: entry.key.to_string(),
        value: text.map(str::to_owned),
        base64: text.is_none().then(|| entry.value.clone()),
        lasting: entry.is_lasting,
        expires: entry.ttl.map(expires),
    }
}
