//! `networkdb table ls` and `get`.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, IsTerminal as _, Write};

use base::quote::shell_word;
use bytes::Bytes;
use daemon::process::print_error;
use daemon::text::directory;
use diagnostic::api::{Entry, Networks, Page, Tables};
use diagnostic::{Client, Method};
use networkdb::{Key, TableName};
use serde::Serialize;
use serde_json::json;

use super::fold::Step;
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
    /// True if pages have the hidden entries instead of the visible ones.
    pub(super) reads_hidden: bool,
}

/// An entry. An entry from a snapshot has only a key and a value.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) key: String,
    value: Bytes,
    pub(super) owner: Option<String>,
    version: Option<String>,
    pub(super) is_lasting: bool,
}

#[derive(Debug, Serialize)]
struct JsonRow<'a> {
    key: &'a str,
    #[serde(flatten)]
    value: JsonValue<'a>,
    owner: Option<&'a str>,
    version: Option<&'a str>,
    lasting: bool,
}

/// Prints networks, tables or entries.
pub(super) async fn list(client: &Client, args: &LsArgs) -> Result<(), Failure> {
    let keys = Keys::prefix(args.start.as_deref())?;
    let Some(network) = &args.network else {
        return list_networks(client, args).await;
    };
    let network = Network::find(client, network).await?;
    let Some(name) = &args.table else {
        return list_tables(&network, args).await;
    };
    let table = Table::open(network, name, args.attach).await?;
    table.warn_of_hidden().await?;
    if args.common.output == OutputFormat::Json {
        return table.print_json(&keys).await;
    }
    let directory = directory::load(client).await;
    let mut columns = Columns::new(["KEY", "OWNER", "VALUE"], args.quiet);
    let cells = |row: &Row| {
        let owner = row.owner.as_deref().map_or("-", |it| directory.host(it));
        let owner = if row.is_lasting { "(cluster)" } else { owner };
        let record = show::record(name.as_str(), &row.value);
        let value = record.unwrap_or_else(|| shortened(&row.value));
        [show::text(&row.key), show::text(owner), value]
    };
    let print = async |rows: &[Row]| Ok(columns.print(rows.iter().map(cells))?);
    match args.quiet {
        true => table.for_each_without_owner(&keys, print).await,
        false => table.for_each_page(&keys, print).await,
    }
}

/// Prints one value, or many entries.
pub(super) async fn get(client: &Client, args: &GetArgs) -> Result<(), Failure> {
    let keys = Keys::of(&args.keys)?;
    let name = args.table.as_str();
    let network = Network::find(client, &args.network).await?;
    let table = Table::open(network, &args.table, args.keys.attach).await?;
    if let Keys::Prefix(_) = keys {
        table.warn_of_hidden().await?;
    }
    let mut out = BufWriter::new(io::stdout());
    match (&keys, args.common.output) {
        (Keys::Prefix(_), OutputFormat::Json) => table.print_json(&keys).await?,
        (Keys::Prefix(_), OutputFormat::Text) => {
            let print = async |rows: &[Row]| {
                for row in rows {
                    let key = show::text(&row.key);
                    let value = show::value(name, &row.value);
                    writeln!(out, "{key}\t{value}")?;
                }
                Ok(out.flush()?)
            };
            table.for_each_without_owner(&keys, print).await?;
        }
        (Keys::One(key), OutputFormat::Json) => {
            show::write_json(&mut out, &table.get(key).await?.json(name))?;
        }
        (Keys::One(key), OutputFormat::Text) => {
            let value = table.get(key).await?.value;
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
    let named = ids.iter().map(|id| (directory.network(id.as_str()), id));
    if args.common.output == OutputFormat::Json {
        let all = named.map(|(name, id)| json!({"name": name, "id": id}));
        return Ok(show::write_json(io::stdout(), &all.collect::<Vec<_>>())?);
    }
    let rows = named.map(|(name, id)| [name, id.as_str()].map(show::text));
    Ok(Columns::new(["NETWORK", "ID"], args.quiet).print(rows)?)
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
    let rows = tables.iter().map(|it| {
        let [entries, hidden, bytes] =
            [it.entries, it.hidden, it.value_bytes].map(|it| it.to_string());
        [show::text(it.table.as_str()), entries, hidden, bytes]
    });
    let head = ["TABLE", "ENTRIES", "HIDDEN", "BYTES"];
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
            reads_hidden: false,
        })
    }

    /// Returns a request for an entry.
    pub(super) fn entry<T>(&self, method: Method, key: &Key) -> diagnostic::Call<T> {
        let path = ["tables", self.name.as_str(), "entries", key.as_str()];
        self.network.call(method, &path)
    }

    /// Returns an entry, or fails with the reason why there is none.
    pub(super) async fn get(&self, key: &Key) -> Result<Row, Failure> {
        let call = self.entry::<Entry>(Method::GET, key);
        let reason = match self.network.client.call(&call).await {
            Ok(entry) => return Ok(entry.into()),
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
        mut each: impl AsyncFnMut(&[Row]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (mut rows, mut next) = self.first_page(keys).await?;
        loop {
            each(&rows).await?;
            if next.is_none() {
                return Ok(());
            }
            (rows, next) = self.page(keys, next).await?;
        }
    }

    /// Like [`Self::for_each_page`], for callers that need no owners. Reads a large table from a snapshot, because the
    /// agent walks the whole table for each page but only once for a snapshot.
    pub(super) async fn for_each_without_owner(
        &self,
        keys: &Keys,
        mut each: impl AsyncFnMut(&[Row]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (mut rows, next) = self.first_page(keys).await?;
        if next.is_some() {
            rows = self.snapshot(keys).await?;
        }
        if rows.is_empty() {
            return each(&[]).await;
        }
        for rows in rows.chunks(PAGE_ENTRIES.into()) {
            each(rows).await?;
        }
        Ok(())
    }

    async fn first_page(&self, keys: &Keys) -> Result<(Vec<Row>, Option<String>), Failure> {
        let (rows, next) = self.page(keys, None).await?;
        self.replica.check_list(rows.is_empty() && next.is_none())?;
        Ok((rows, next))
    }

    /// Returns the entries after a cursor, and the next cursor.
    pub(super) async fn page(
        &self,
        keys: &Keys,
        cursor: Option<String>,
    ) -> Result<(Vec<Row>, Option<String>), Failure> {
        let mut call = Page::get(self.network.id.as_str(), self.name.as_str(), PAGE_ENTRIES);
        if self.reads_hidden {
            call = call.with_query("hidden", true);
        }
        if let Keys::Prefix(start) = keys {
            call = call.with_query("prefix", start);
        }
        if let Some(cursor) = cursor {
            call = call.with_query("cursor", cursor);
        }
        let page = self.network.client.call(&call).await?;
        Ok((page.entries.into_iter().map(Row::from).collect(), page.next))
    }

    /// Reads entries from the snapshot of a watch.
    async fn snapshot(&self, keys: &Keys) -> Result<Vec<Row>, Failure> {
        let path = ["tables", self.name.as_str(), "watch"];
        let call = self
            .network
            .call(Method::GET, &path)
            .with_query("follow", false);
        let mut events = self.network.client.watch(&call).await?;
        let mut entries = BTreeMap::new();
        while let Some(events) = events.next().await? {
            for event in &events {
                match Step::parse(event)? {
                    Some(Step::Existing(it) | Step::Changed(it)) if keys.contains(&it.key) => {
                        entries.insert(it.key.clone(), it.value().cloned());
                    }
                    Some(Step::Resync) => entries.clear(),
                    Some(Step::Synced) => {
                        let entries = entries.into_iter();
                        let rows = entries.filter_map(|(key, value)| Some(Row::new(key, value?)));
                        return Ok(rows.collect());
                    }
                    Some(Step::Existing(_) | Step::Changed(_)) | None => {}
                }
            }
        }
        Err(Failure::Unknown("the agent has stopped".to_owned()))
    }

    async fn warn_of_hidden(&self) -> Result<(), Failure> {
        let call = Tables::get(self.network.id.as_str());
        let tables = self.network.client.call(&call).await?.tables;
        let same = tables.iter().filter(|it| it.table == *self.name);
        if let hidden @ 1.. = same.map(|it| it.hidden).sum::<usize>() {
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
        let print = async |rows: &[Row]| {
            for row in rows {
                out.write_all(if is_empty { b"[\n" } else { b",\n" })?;
                serde_json::to_writer(&mut out, &row.json(self.name.as_str()))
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

impl Row {
    fn new(key: String, value: Bytes) -> Self {
        Self {
            key,
            value,
            owner: None,
            version: None,
            is_lasting: false,
        }
    }

    fn json(&self, table: &str) -> JsonRow<'_> {
        JsonRow {
            key: &self.key,
            value: JsonValue::new(table, &self.value),
            owner: self.owner.as_deref(),
            version: self.version.as_deref(),
            lasting: self.is_lasting,
        }
    }
}

impl From<Entry> for Row {
    fn from(entry: Entry) -> Self {
        Self {
            owner: Some(entry.owner.into()),
            version: Some(entry.version),
            is_lasting: entry.is_lasting,
            ..Self::new(entry.key.into(), entry.value.0)
        }
    }
}
