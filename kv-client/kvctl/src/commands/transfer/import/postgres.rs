//! Tables and views of a running PostgreSQL server: the table of a mirror, or any table with chosen columns.
//!
//! Invariants: no message contains the URL, which may hold a password.
//!
//! Not here: the connection and the queries (kv-mirror, `postgres`), which columns make an entry (columns).

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kv_client::Keyspace;
use kv_mirror::postgres::{
    Cell, Column, Field, MirrorColumns, MirroredEntry, Recovery, Server, TableError, TableName, TableReader,
};
use kv_proto::limits::VALUE_BYTES_MAX;
use kv_proto::redis_rows::TYPED;
use kv_proto::reserved_keys::{self, Copied, Lifetime};
use rusqlite::types::ValueRef;
use tokio::time::timeout;

use super::columns::Columns;
use super::record::{Record, RuntimeBridge, Sink};
use super::selection::{ColumnArgs, UnusedNames};
use super::skipped::with_key;
use crate::context::Context;
use crate::io::batch_format::Encodings;
use crate::io::exit::{Exit, Explain as _, Failure};

/// How long the server may take to send the next row. A view may compute for minutes before its first row.
const ROW_TIMEOUT: Duration = Duration::from_secs(600);

/// The columns that a mirror writes.
const MIRROR_COLUMNS: [&str; 5] = ["key", "value", "raw", "version", "expires_at"];

/// Returns whether the argument of `import` names a PostgreSQL server.
pub(super) fn is_url(text: &str) -> bool {
    ["postgres://", "postgresql://"].iter().any(|scheme| text.starts_with(scheme))
}

/// A table to import. Clones share the recoveries that [`Table::read`] has begun.
#[derive(Clone)]
pub(super) struct Table {
    server: Server,
    name: TableName,
    is_for_redis: bool,
    /// The keyspace that is written; `None` in a dry run.
    destination: Option<Keyspace>,
    begun: Arc<OnceLock<Vec<Recovery>>>,
}

impl Table {
    /// Parses the URL and the table's name. As for `mirror`, the default table has the name of the keyspace.
    pub(super) fn new(url: &str, table: Option<&str>, keyspace: &str) -> Result<Self, Failure> {
        let name = match table {
            Some(table) => table.parse().map_err(|error| Failure::usage(format!("--table: {error}")))?,
            None => TableName::new(keyspace),
        };
        let server = Server::read(url, |name| std::env::var(name).ok()).map_err(|error| failure(&error))?;
        Ok(Self { server, name, is_for_redis: false, destination: None, begun: Arc::default() })
    }

    /// Sets whether the destination holds Redis rows.
    pub(super) fn for_redis(self, is_for_redis: bool) -> Self {
        Self { is_for_redis, ..self }
    }

    /// Sets the keyspace that is written. If the table is its mirror, the mirror waits until [`Table::finish`].
    pub(super) fn with_destination(self, destination: Option<Keyspace>) -> Self {
        Self { destination, ..self }
    }

    /// Marks the keyspace, after the first row has been read and before it is written.
    fn begin_recoveries(&self, recoveries: &[Recovery], sink: &mut Sink) -> Result<(), Failure> {
        for recovery in recoveries {
            match wait(&sink.bridge(), recovery.begin()) {
                Err(failure) if failure.is_access_denied() && !failure.is_unauthenticated() => {
                    sink.warn(
                        "the user may not write the whole keyspace, so a mirror of this keyspace does not \
                         wait for the import: stop it until the import has succeeded",
                    );
                    return Ok(());
                }
                result => result?,
            }
        }
        self.begun.get_or_init(|| recoveries.to_vec());
        Ok(())
    }

    /// Lets the mirror continue after an import that ended with `exit`, unless the table may have rows that it lacks.
    pub(super) async fn finish(&self, context: &Context, exit: Exit) -> Result<Exit, Failure> {
        for recovery in self.begun.get().into_iter().flatten() {
            let command = recovery.abandon_command();
            if exit == Exit::Ok && recovery.reads_all_rows() {
                let advice =
                    format!("all rows were imported, but a mirror of this keyspace waits until you run {command}");
                recovery.finish().await.map_err(|error| error.write("end the recovery").advise(advice))?;
            } else {
                let rows = if exit == Exit::Ok { "any rows that the view omits" } else { "the skipped rows" };
                context.output.note(&format!(
                    "a mirror of this keyspace leaves the table alone, so that you can save {rows}; then run {command}"
                ));
            }
        }
        Ok(exit)
    }

    /// Returns the name for messages.
    pub(super) fn name(&self) -> String {
        format!("table {}", self.name.quoted())
    }

    /// Reads all rows. Returns descriptions of the rows that were deliberately skipped.
    pub(super) fn read(
        &self,
        chosen: &ColumnArgs,
        encodings: Encodings,
        sink: &mut Sink,
    ) -> Result<Vec<String>, Failure> {
        for warning in self.server.warnings() {
            sink.warn(warning);
        }
        let reader = wait(&sink.bridge(), TableReader::open(&self.server, &self.name))?;
        for warning in reader.warnings() {
            sink.warn(warning);
        }
        let recoveries = match &self.destination {
            Some(keyspace) => wait(&sink.bridge(), reader.recoveries(keyspace))?,
            None => Vec::new(),
        };
        match MirrorColumns::find(reader.columns()).filter(|_| chosen.key_column.is_none()) {
            Some(_) if chosen.expiry_column.is_some() => {
                Err(Failure::usage("--expiry-column does not apply to the table of a mirror")
                    .advise("to read it like any other table, add --key-column key --value-column value"))
            }
            Some(columns) => {
                let others = reader.columns().iter().map(Column::name).filter(|name| !MIRROR_COLUMNS.contains(name));
                UnusedNames::new(chosen, "column").report(others, sink);
                self.read_mirror(&reader, &recoveries, columns, sink)
            }
            None => self.read_columns(&reader, &recoveries, chosen, encodings, sink).map(|()| Vec::new()),
        }
    }

    fn read_mirror(
        &self,
        reader: &TableReader,
        recoveries: &[Recovery],
        columns: MirrorColumns<'_>,
        sink: &mut Sink,
    ) -> Result<Vec<String>, Failure> {
        if columns.is_json() {
            sink.warn("the values are jsonb: each is imported as equal JSON, but not always as the original bytes");
        }
        let bridge = sink.bridge();
        let mut entries = pin!(wait(&bridge, reader.mirrored_entries(columns))?);
        let mut position = 0;
        let mut internal = 0_u64;
        while let Some(MirroredEntry { key, value, expires_ms }) = wait(&bridge, entries.try_next())? {
            position += 1;
            if position == 1 {
                self.begin_recoveries(recoveries, sink)?;
            }
            let record = match value_of(value) {
                Ok(value) => Ok(Record { position, key, value, expires_ms }),
                Err(why) => Err(with_key(&key, &why)),
            };
            if !self.is_for_redis && record.as_ref().is_ok_and(is_internal) {
                internal += 1;
            } else {
                sink.put(position, record.map(|record| self.escaped(record)))?;
            }
        }
        let left_out = format!("leases, lock claims and the position of a replication: {internal}");
        Ok(Vec::from_iter((internal > 0).then_some(left_out)))
    }

    fn read_columns(
        &self,
        reader: &TableReader,
        recoveries: &[Recovery],
        chosen: &ColumnArgs,
        encodings: Encodings,
        sink: &mut Sink,
    ) -> Result<(), Failure> {
        let names: Vec<&str> = reader.columns().iter().map(Column::name).collect();
        let columns = Columns::find(&names, chosen).map_err(|why| {
            Failure::usage(format!("{}: {why}", self.name()))
                .advise("choose the columns with --key-column NAME and --value-column NAME")
        })?;
        UnusedNames::new(chosen, "column").report(columns.unused(), sink);
        let selected: Vec<(usize, &Column)> =
            reader.columns().iter().enumerate().filter(|(at, _)| columns.reads(*at)).collect();
        let mut fields: Vec<Field<'_>> = selected.iter().map(|(_, column)| Field::Column(column)).collect();
        fields.extend(columns.takes_rows().then_some(Field::Json));
        let bridge = sink.bridge();
        let mut rows = pin!(wait(&bridge, reader.rows(&fields))?);
        let mut position = 0;
        while let Some(cells) = wait(&bridge, rows.try_next())? {
            position += 1;
            if position == 1 {
                self.begin_recoveries(recoveries, sink)?;
            }
            let row = Row { selected: &selected, cells };
            sink.put(position, row.record(position, &columns, encodings).map(|record| self.escaped(record)))?;
        }
        Ok(())
    }

    /// Marks a value as a string if a Redis database would take it for a collection.
    fn escaped(&self, mut record: Record) -> Record {
        if self.is_for_redis && record.value.starts_with(TYPED) {
            record.value = [TYPED, &[0], &record.value].concat().into();
        }
        record
    }
}

/// The cells of the selected columns, followed by the row as JSON if that is the value.
struct Row<'a> {
    /// The columns with their positions in the table.
    selected: &'a [(usize, &'a Column)],
    cells: Vec<Cell>,
}

impl Row<'_> {
    fn record(&self, position: u64, columns: &Columns, encodings: Encodings) -> Result<Record, String> {
        let too_large = self.selected.iter().zip(&self.cells).find_map(|((_, column), cell)| {
            let Cell::TooLarge(bytes) = cell else { return None };
            Some(format!("column {} is {bytes} bytes; a value is at most {VALUE_BYTES_MAX}", column.name()))
        });
        let key = columns.key(encodings, |at| self.cell(at)).map_err(|why| too_large.clone().unwrap_or(why))?;
        let record = match (too_large, self.cells.get(self.selected.len())) {
            (Some(why), _) => Err(why),
            (None, Some(json)) => value_of(json.clone()).and_then(|value| {
                Ok(Record { position, key: key.clone(), value, expires_ms: columns.expires_ms(|at| self.cell(at))? })
            }),
            (None, None) => columns.record(position, encodings, |at| self.cell(at)),
        };
        record.map_err(|why| with_key(&key, &why))
    }

    /// Returns the cell of the column at this position in the table.
    fn cell(&self, position: usize) -> ValueRef<'_> {
        match self.selected.iter().zip(&self.cells).find(|((at, _), _)| *at == position) {
            Some(((_, column), Cell::Bytes(bytes))) if column.is_binary() => ValueRef::Blob(bytes),
            Some((_, Cell::Bytes(text))) => ValueRef::Text(text),
            Some((_, Cell::Null | Cell::TooLarge(_))) | None => ValueRef::Null,
        }
    }
}

fn value_of(cell: Cell) -> Result<Bytes, String> {
    match cell {
        Cell::Bytes(value) => Ok(value),
        Cell::Null => Err("the value is NULL".to_owned()),
        Cell::TooLarge(bytes) => Err(format!("the value is {bytes} bytes; at most {VALUE_BYTES_MAX}")),
    }
}

/// Returns whether `export` omits this entry too. A copy of a lease or a lock claim would block other clients, and no
/// client would release it.
fn is_internal(record: &Record) -> bool {
    // The table does not distinguish a TTL from the expiry of a lease.
    let lifetime = if record.expires_ms.is_some() { Lifetime::Unknown } else { Lifetime::Permanent };
    let row = reserved_keys::Row { lifetime, ..reserved_keys::Row::with_value(&record.key, &record.value) };
    row.class(false).handling().copied == Copied::Never
}

/// Waits for the server, but not longer than [`ROW_TIMEOUT`] or until the import ends.
fn wait<T>(bridge: &RuntimeBridge, response: impl Future<Output = Result<T, TableError>>) -> Result<T, Failure> {
    match bridge.wait(async { timeout(ROW_TIMEOUT, response).await }) {
        Some(Ok(result)) => result.map_err(|error| failure(&error)),
        Some(Err(_)) => Err(Failure::unavailable(format!("PostgreSQL sent no row for {} s", ROW_TIMEOUT.as_secs()))),
        None => Err(Failure::interrupted("interrupted")),
    }
}

fn failure(error: &TableError) -> Failure {
    if let TableError::Cluster(error) = error {
        error.write("import")
    } else if error.is_transient() {
        Failure::unavailable(error.to_string())
    } else if let TableError::Refused { why, advice } = error {
        Failure::no("REFUSED", why).advise(advice)
    } else {
        Failure::no("DATABASE", error.to_string())
    }
}
