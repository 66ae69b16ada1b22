//! `networkdb table ls` and `get`.

use std::collections::BTreeSet;
use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::time::Duration;

use base::quote::shell_word;
use daemon::process::print_error;
use daemon::text::directory;
use diagnostic::api::{Entry, Holders, Networks, Page, Tables};
use diagnostic::{Client, Method};
use networkdb::{Key, NetworkId, TableName};
use serde::Serialize;
use serde_json::json;

use super::network::{Network, Replica};
use super::show::{self, Columns, JsonValue};
use super::{Failure, Keys, code};
use crate::commands::args::OutputFormat;
use crate::commands::args::tables::{GetArgs, LsArgs};

/// Number of entries in a page. This is the most that the agent allows.
const PAGE_ENTRIES: u16 = 1_000;
/// Number of characters of a value that `ls` shows. Decoded records are shown in full.
const SHOWN_CHARS: usize = 60;

/// A table that can be read, because the node has already waited for the entries of the table's network.
#[derive(Clone, Debug)]
pub(super) struct Table<'a> {
    pub(super) network: Network<'a>,
    pub(super) replica: Replica,
    pub(super) name: &'a TableName,
}

#[derive(Debug, Serialize)]
struct JsonRow<'a> {
    key: &'a str,
    #[serde(flatten)]
    value: JsonValue<'a>,
    owner: &'a str,
    version: &'a str,
    lasting: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<f64>,
}

/// Prints networks, tables or entries.
pub(super) async fn list(client: &Client, args: &LsArgs) -> Result<(), Failure> {
    let keys = Keys::prefix(args.start.as_deref())?.or_range(&args.range);
    let Some(network) = &args.network else {
        return list_networks(client, args).await;
    };
    let network = Network::find(client, network).await?;
    let Some(name) = &args.table else {
        return list_tables(&network, args).await;
    };
    let table = Table::open(network, name, args.attach).await?;
    if args.common.output == OutputFormat::Json {
        return table.print_json(&keys).await;
    }
    let directory = directory::load(client).await;
    let mut columns = Columns::new(["KEY", "OWNER", "VALUE"], args.quiet);
    let cells = |row: &Entry| {
        let owner = directory.host(row.owner.as_str());
        let owner = if row.is_lasting { "(cluster)" } else { owner };
        let record = show::record(name.as_str(), &row.value.0);
        let mut value = record.unwrap_or_else(|| shortened(&row.value.0));
        if let Some(ttl) = row.ttl {
            let ttl = humantime::format_duration(Duration::from_secs_f64(ttl.ceil()));
            value += &format!("  (expires in {ttl})");
        }
        [show::text(row.key.as_str()), show::text(owner), value]
    };
    let print = async |rows: &[Entry]| Ok(columns.print(rows.iter().map(cells))?);
    table.for_each_page(&keys, print).await
}

/// Prints one value, or many entries.
pub(super) async fn get(client: &Client, args: &GetArgs) -> Result<(), Failure> {
    let keys = Keys::of(&args.keys)?.or_range(&args.range);
    let name = args.table.as_str();
    let network = Network::find(client, &args.network).await?;
    let table = Table::open(network, &args.table, args.keys.attach).await?;
    let mut out = BufWriter::new(io::stdout());
    match (&keys, args.common.output) {
        (Keys::Prefix(_) | Keys::Range(_), OutputFormat::Json) => table.print_json(&keys).await?,
        (Keys::Prefix(_) | Keys::Range(_), OutputFormat::Text) => {
            let print = async |rows: &[Entry]| {
                for row in rows {
                    let key = show::text(row.key.as_str());
                    let value = show::value(name, &row.value.0);
                    writeln!(out, "{key}\t{value}")?;
                }
                Ok(out.flush()?)
            };
            table.for_each_page(&keys, print).await?;
        }
        (Keys::One(key), OutputFormat::Json) => {
            show::write_json(&mut out, &JsonRow::new(name, &table.get(key).await?))?;
        }
        (Keys::One(key), OutputFormat::Text) => {
            let value = table.get(key).await?.value.0;
            match show::record(name, &value) {
                Some(record) if !args.raw => writeln!(out, "{record}")?,
                None if !args.raw && io::stdout().is_terminal() => {
                    out.write_all(show::for_terminal(&value).as_bytes())?;
                }
                Some(_) | None => out.write_all(&value)?,
            }
        }
    }
    Ok(out.flush()?)
}

async fn list_networks(client: &Client, args: &LsArgs) -> Result<(), Failure> {
    let ids = client.call(&Networks::get()).await?.networks;
    let directory = directory::load(client).await;
    let mut all = Vec::new();
    for id in &ids {
        let holders = match args.quiet {
            true => None,
            false => lasting_holders(client, id).await?,
        };
        all.push((directory.network(id.as_str()), id, holders));
    }
    if args.common.output == OutputFormat::Json {
        let all = all.iter().map(|(name, id, holders)| {
            let holders = holders.as_ref();
            let (copies, wanted) = holders.map(|it| (&it.copies, it.copies_wanted)).unzip();
            json!({"name": name, "id": id, "copies": copies, "copies_wanted": wanted})
        });
        return Ok(show::write_json(io::stdout(), &all.collect::<Vec<_>>())?);
    }
    let rows = all.iter().map(|(name, id, holders)| {
        let copies = shown_copies(holders.as_ref());
        [show::text(name), show::text(id.as_str()), copies]
    });
    Ok(Columns::new(["NETWORK", "ID", "COPIES"], args.quiet).print(rows)?)
}

/// Returns the holders of a network if it has lasting entries of users.
async fn lasting_holders(client: &Client, id: &NetworkId) -> Result<Option<Holders>, Failure> {
    let holders = client.call(&Holders::get(id.as_str())).await?;
    Ok(Some(holders).filter(|it| it.has_lasting_entries))
}

/// Returns the number of copies that are up and the wanted one, or a dash without lasting entries.
fn shown_copies(holders: Option<&Holders>) -> String {
    let holders = holders.filter(|it| it.has_lasting_entries);
    holders.map_or("-".to_owned(), |it| {
        format!("{}/{}", it.copies.len(), it.copies_wanted)
    })
}

async fn list_tables(network: &Network<'_>, args: &LsArgs) -> Result<(), Failure> {
    let replica = network.open(args.attach).await?;
    let call = Tables::get(network.id.as_str());
    let mut tables = network.client.call(&call).await?.tables;
    tables.sort_by(|a, b| a.table.as_str().cmp(b.table.as_str()));
    replica.check_list(tables.is_empty())?;
    if args.common.output == OutputFormat::Json {
        return Ok(show::write_json(io::stdout(), &tables)?);
    }
    let holders = Holders::get(network.id.as_str());
    let holders = network.client.call(&holders).await?;
    let rows = tables.iter().map(|it| {
        let [entries, hidden, bytes, memory] =
            [it.entries, it.hidden, it.value_bytes, it.memory_bytes].map(|it| it.to_string());
        let copies = shown_copies((it.lasting > 0).then_some(&holders));
        [
            show::text(it.table.as_str()),
            entries,
            hidden,
            bytes,
            memory,
            copies,
        ]
    });
    let head = ["TABLE", "ENTRIES", "HIDDEN", "BYTES", "MEMORY", "COPIES"];
    Ok(Columns::new(head, args.quiet).print(rows)?)
}

fn shortened(value: &[u8]) -> String {
    let text = show::text(value);
    match text.char_indices().nth(SHOWN_CHARS) {
        Some((end, _)) => format!("{}... ({} bytes)", &text[..end], value.len()),
        None => text,
    }
}

impl<'a> Table<'a> {
    pub(super) async fn open(
        network: Network<'a>,
        name: &'a TableName,
        may_attach: bool,
    ) -> Result<Self, Failure> {
        Ok(Self {
            replica: network.open(may_attach).await?,
            network,
            name,
        })
    }

    /// Returns a request for an entry.
    pub(super) fn entry<T>(&self, method: Method, key: &Key) -> diagnostic::Call<T> {
        let path = ["tables", self.name.as_str(), "entries", key.as_str()];
        self.network.call(method, &path)
    }

    /// Returns an entry, or fails with the reason why there is none.
    pub(super) async fn get(&self, key: &Key) -> Result<Entry, Failure> {
        let call = self.entry::<Entry>(Method::GET, key);
        let reason = match self.network.client.call(&call).await {
            Ok(entry) => return Ok(entry),
            Err(error) => match code(&error) {
                "unknown-entry" => "does not exist",
                "deleted-entry" => "was deleted",
                "hidden-entry" => "is hidden, because its owner is down",
                _ => return Err(error.into()),
            },
        };
        let [key, table] = [key.as_str(), self.name.as_str()].map(shell_word);
        let text = format!("key {key} of table {table} {reason}");
        Err(self.replica.missing(text))
    }

    /// Calls `each` for every page of entries, and at least once. The entries are sorted by key. Warns if entries may
    /// be missing.
    pub(super) async fn for_each_page(
        &self,
        keys: &Keys,
        mut each: impl AsyncFnMut(&[Entry]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.warn_of_hidden(keys).await?;
        let mut page = self.page(keys, false, None).await?;
        (self.replica).check_list(page.entries.is_empty() && page.next.is_none())?;
        loop {
            each(&page.entries).await?;
            if page.next.is_none() {
                return Ok(());
            }
            page = self.page(keys, false, page.next).await?;
        }
    }

    /// Returns the visible or the hidden entries after a cursor.
    async fn page(
        &self,
        keys: &Keys,
        is_hidden: bool,
        cursor: Option<String>,
    ) -> Result<Page, Failure> {
        let call = Page::get(self.network.id.as_str(), self.name.as_str(), PAGE_ENTRIES);
        let call = keys
            .select(call)
            .with_optional("hidden", is_hidden.then_some(true))
            .with_optional("cursor", cursor);
        Ok(self.network.client.call(&call).await?)
    }

    pub(super) async fn hidden_keys(&self, keys: &Keys) -> Result<BTreeSet<Key>, Failure> {
        let (mut hidden, mut cursor) = (BTreeSet::new(), None);
        let mut has_more = self.replica.may_hide;
        while has_more {
            let page = self.page(keys, true, cursor).await?;
            hidden.extend(page.entries.into_iter().map(|it| it.key));
            cursor = page.next;
            has_more = cursor.is_some();
        }
        Ok(hidden)
    }

    async fn warn_of_hidden(&self, keys: &Keys) -> Result<(), Failure> {
        let hidden = self.hidden_keys(keys).await?.len();
        if hidden > 0 {
            print_error(&format!(
                "warning: entries of this table are hidden, because their owners are down: {hidden}"
            ));
        }
        Ok(())
    }

    /// Prints a JSON array with one entry on each line. After a failure the array is left unclosed, so that no program
    /// takes it for complete.
    async fn print_json(&self, keys: &Keys) -> Result<(), Failure> {
        let mut out = BufWriter::new(io::stdout());
        let mut is_empty = true;
        let print = async |rows: &[Entry]| {
            for row in rows {
                out.write_all(if is_empty { b"[\n" } else { b",\n" })?;
                serde_json::to_writer(&mut out, &JsonRow::new(self.name.as_str(), row))
                    .map_err(io::Error::from)?;
                is_empty = false;
            }
            Ok(())
        };
        self.for_each_page(keys, print).await?;
        writeln!(out, "{}]", if is_empty { "[" } else { "\n" })?;
        Ok(out.flush()?)
    }
}

impl<'a> JsonRow<'a> {
    fn new(table: &str, entry: &'a Entry) -> Self {
        Self {
            key: entry.key.as_str(),
            value: JsonValue::new(table, &entry.value.0),
            owner: entry.owner.as_str(),
            version: &entry.version,
            lasting: entry.is_lasting,
            ttl: entry.ttl,
        }
    }
}
