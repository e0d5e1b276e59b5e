//! Stores and rotates the files of a trail. Each is named after its trail and its first line, and the oldest are
//! deleted beyond a fixed count.
//!
//! Invariants: files are append-only, except that a line torn by a crash is truncated before the next append.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead as _, BufReader, Read};

use kv_node_base::data_path::{DataFile, DataPath};
use kv_proto::pb::access::v1::AuditMark;

use super::chain::{Event, Line};
use super::trail::Trail;

/// The trails of a memory node are smaller than those on disk by this factor.
const MEMORY_DIVISOR: u64 = 64;

/// Number of files that a trail retains.
pub(super) const FILES: usize = 16;

/// Appends to the newest file of a trail.
pub(super) struct AuditFiles {
    path: DataPath,
    trail: Trail,
    node: u64,
    newest: DataPath,
    /// A tenant's file is closed between writes, because a node may have more tenants than spare file descriptors.
    file: Option<DataFile>,
    bytes: u64,
    last: AuditMark,
}

/// Reads the directory of one node's log, which may be growing. All methods block.
#[derive(Clone, Debug)]
pub struct Reader(pub(super) DataPath);

/// A snapshot of an audit log's file list. All tenants share the directory, so a query lists it once for all trails.
#[derive(Debug)]
pub struct Listing {
    directory: DataPath,
    trails: BTreeMap<Trail, Vec<DataPath>>,
}

/// Returns the file size at which a trail with this size limit rotates.
pub(super) fn file_bytes(path: &DataPath, trail_bytes: u64) -> u64 {
    trail_bytes / FILES as u64 / if path.is_in_memory() { MEMORY_DIVISOR } else { 1 }
}

impl AuditFiles {
    pub(super) fn open(path: impl Into<DataPath>, trail: Trail, node: u64) -> io::Result<Self> {
        let path: DataPath = path.into();
        path.create_directory()?;
        let mut files = trail_files(&path, trail)?;
        let newest = files.last().cloned().unwrap_or_else(|| path.join(trail.file_name(1)));
        let (bytes, mut last) = end(&newest)?;
        // A crash may have left the newest file empty.
        while last.number == 0 && files.pop().is_some() {
            last = files.last().map(end).transpose()?.map(|(_, last)| last).unwrap_or_default();
        }
        let file = newest.open()?;
        file.truncate(bytes)?;
        Ok(Self { path, trail, node, newest, file: Some(file), bytes, last })
    }

    /// Begins a new file if the newest has reached `file_bytes`, and deletes the oldest.
    pub(super) fn rotate_at(&mut self, file_bytes: u64) -> io::Result<()> {
        if self.bytes >= file_bytes {
            let next = self.path.join(self.trail.file_name(self.last.number.saturating_add(1)));
            self.file = Some(next.open()?);
            (self.newest, self.bytes) = (next, 0);
            let files = trail_files(&self.path, self.trail)?;
            let surplus = files.len().saturating_sub(FILES);
            files.into_iter().take(surplus).for_each(|file| drop(file.remove()));
        }
        Ok(())
    }

    pub(super) fn append(&mut self, events: Vec<Event>, lost: u64) -> io::Result<()> {
        let mut file = self.file.take().map_or_else(|| self.newest.open(), Ok)?;
        let mut text = String::new();
        let mut last = self.last.clone();
        let mut lost = lost;
        for event in events {
            let time_ms = event.time_ms;
            let number = last.number.saturating_add(1);
            let line = Line { number, node: self.node, lost: std::mem::take(&mut lost), event, before: last.hash };
            let (line, hash) = line.text();
            text.push_str(&line);
            text.push('\n');
            last = AuditMark { number, hash, time_ms, ..AuditMark::default() };
        }
        if let Err(error) = file.append(text.as_bytes()) {
            // Remove a partial write, so that the next lines continue the chain.
            file.truncate(self.bytes)?;
            return Err(error);
        }
        self.file = (!matches!(self.trail, Trail::Tenant(_))).then_some(file);
        self.bytes += text.len() as u64;
        self.last = last;
        Ok(())
    }

    pub(super) fn mark(&self) -> AuditMark {
        AuditMark { trail: self.trail.name(), ..self.last.clone() }
    }
}

impl Reader {
    /// Lists the files of all trails.
    #[must_use]
    pub fn list(&self) -> Listing {
        let mut trails = BTreeMap::<Trail, Vec<DataPath>>::new();
        for ((trail, _), path) in files(&self.0).unwrap_or_default() {
            trails.entry(trail).or_default().push(path);
        }
        Listing { directory: self.0.clone(), trails }
    }
}

impl Listing {
    /// Returns the trails that have files.
    #[must_use]
    pub fn trails(&self) -> BTreeSet<Trail> {
        self.trails.keys().copied().collect()
    }

    /// Iterates over the complete lines of a trail, oldest first. Skips files that were deleted in the meantime.
    pub fn lines(&self, trail: Trail) -> impl Iterator<Item = String> + use<> {
        let mut files = self.trails.get(&trail).cloned().unwrap_or_default();
        // A busy trail may have replaced all of its listed files.
        if files.first().is_some_and(|oldest| matches!(oldest.reader(), Ok(None))) {
            files = trail_files(&self.directory, trail).unwrap_or_default();
        }
        let files = files.into_iter().filter_map(|path| path.reader().ok()?);
        files.flat_map(|file| lines(file).map_while(Result::ok).map_while(|line| complete_line(&line)))
    }
}

fn complete_line(line: &[u8]) -> Option<String> {
    line.strip_suffix(b"\n").map(|text| String::from_utf8_lossy(text).into_owned())
}

/// Returns the length of a file's complete lines, and its last line with a valid hash.
fn end(path: &DataPath) -> io::Result<(u64, AuditMark)> {
    let mut bytes = 0;
    let mut last = AuditMark::default();
    let Some(file) = path.reader()? else { return Ok((bytes, last)) };
    for text in lines(file) {
        let text = text?;
        // A line without a newline was torn by a crash.
        let Some(line) = text.strip_suffix(b"\n") else { break };
        bytes += text.len() as u64;
        // Modified lines are left for verification to report.
        if let Some((line, hash)) = Line::read(&String::from_utf8_lossy(line)) {
            last = AuditMark { number: line.number, hash, time_ms: line.event.time_ms, ..AuditMark::default() };
        }
    }
    Ok((bytes, last))
}

/// Iterates over lines including their newlines, so that a torn line is recognizable.
fn lines(file: impl Read) -> impl Iterator<Item = io::Result<Vec<u8>>> {
    let mut reader = BufReader::new(file);
    std::iter::from_fn(move || {
        let mut line = Vec::new();
        match reader.read_until(b'\n', &mut line) {
            Ok(0) => None,
            Ok(_) => Some(Ok(line)),
            Err(error) => Some(Err(error)),
        }
    })
}

/// Lists a log's files by their trail and the number of their first line.
pub(super) fn files(directory: &DataPath) -> io::Result<BTreeMap<(Trail, u64), DataPath>> {
    let numbered = |name: String| Some((Trail::of_file(&name)?, directory.join(&name)));
    Ok(directory.list()?.into_iter().filter_map(numbered).collect())
}

/// Lists the files of one trail, oldest first.
fn trail_files(directory: &DataPath, trail: Trail) -> io::Result<Vec<DataPath>> {
    Ok(files(directory)?.into_iter().filter(|((own, _), _)| *own == trail).map(|(_, path)| path).collect())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::chain::ChainVerifier;
    use super::*;

    fn name(directory: &DataPath, first_line: u64) -> DataPath {
        directory.join(Trail::Cluster.file_name(first_line))
    }

    fn event(who: &str) -> Event {
        Event { who: who.into(), ..Event::default() }
    }

    #[test]
    fn the_end_of_a_file_with_invalid_utf8_is_counted_in_stored_bytes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, b"\xff\xff\ntorn").unwrap();
        assert_eq!(end(&file.path().into()).unwrap().0, 3);
    }

    fn read(directory: &AuditFiles) -> (Vec<String>, Option<String>) {
        let mut check = ChainVerifier::default();
        let lines = Reader(directory.path.clone()).list().lines(Trail::Cluster);
        let who = lines.filter_map(|line| Some(check.line(&line)?.event.who)).collect();
        (who, check.wrong)
    }

    #[test]
    fn the_log_continues_after_a_crash_in_the_middle_of_a_line() {
        let dir = tempfile::tempdir().unwrap();
        let mut directory = AuditFiles::open(dir.path(), Trail::Cluster, 1).unwrap();
        directory.append(vec![event("a"), event("b")], 0).unwrap();
        drop(directory);
        let path = name(&dir.path().into(), 1);
        let whole = fs::read(path.name()).unwrap();
        fs::write(path.name(), &whole[..whole.len() - 9]).unwrap();
        let mut directory = AuditFiles::open(dir.path(), Trail::Cluster, 1).unwrap();
        assert_eq!(directory.mark().number, 1);
        directory.append(vec![event("c")], 3).unwrap();
        assert_eq!(read(&directory), (vec!["a".to_owned(), "c".to_owned()], None));
    }

    #[test]
    fn zeros_that_a_power_loss_left_at_the_end_are_removed() {
        for (lost_bytes, expected) in [(0, &["a", "b", "c"][..]), (9, &["a", "c"][..])] {
            let dir = tempfile::tempdir().unwrap();
            AuditFiles::open(dir.path(), Trail::Cluster, 1).unwrap().append(vec![event("a"), event("b")], 0).unwrap();
            let path = name(&dir.path().into(), 1);
            let whole = fs::read(path.name()).unwrap();
            fs::write(path.name(), [&whole[..whole.len() - lost_bytes], &[0; 5_000][..]].concat()).unwrap();
            let mut directory = AuditFiles::open(dir.path(), Trail::Cluster, 1).unwrap();
            directory.append(vec![event("c")], 0).unwrap();
            let (who, wrong) = read(&directory);
            assert_eq!(who, expected);
            assert_eq!(wrong, None);
        }
    }

    #[test]
    fn a_listing_finds_the_lines_of_a_trail_that_has_replaced_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let mut directory = AuditFiles::open(dir.path(), Trail::Cluster, 1).unwrap();
        let listing = Reader(directory.path.clone()).list();
        for _ in 0..2 * FILES {
            directory.rotate_at(1).unwrap();
            directory.append(vec![event("a")], 0).unwrap();
        }
        assert_eq!(listing.lines(Trail::Cluster).count(), FILES);
    }

    #[test]
    fn the_oldest_files_are_deleted_and_the_remaining_chain_verifies() {
        let dir = tempfile::tempdir().unwrap();
        let mut directory = AuditFiles::open(dir.path(), Trail::Cluster, 1).unwrap();
        for number in 0..FILES + 3 {
            directory.rotate_at(1).unwrap();
            directory.append(vec![event(&number.to_string())], 0).unwrap();
        }
        let (who, wrong) = read(&directory);
        assert_eq!((who.len(), who[0].as_str(), wrong), (FILES, "3", None));
        let again = AuditFiles::open(dir.path(), Trail::Cluster, 1).unwrap();
        assert_eq!(again.mark(), directory.mark());
        // A file that was begun, and nothing written to it.
        fs::write(name(&dir.path().into(), directory.mark().number + 1).name(), "{\"num").unwrap();
        let mut again = AuditFiles::open(dir.path(), Trail::Cluster, 1).unwrap();
        assert_eq!(again.mark(), directory.mark());
        again.append(vec![event("next")], 0).unwrap();
        let (who, wrong) = read(&again);
        assert_eq!((who.last().map(String::as_str), wrong), (Some("next"), None));
    }
}
