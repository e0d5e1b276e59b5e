//! Stores and rotates the audit log's files. Each is named `NUMBER.jsonl` after its first line, and the oldest are
//! deleted beyond a fixed count.
//!
//! Invariants: files are append-only, except that a line torn by a crash is truncated before the next append.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read};

use kv_node_base::data_path::{DataFile, DataPath};
use kv_proto::pb::access::v1::AuditMark;

use super::chain::{Event, Line};

/// File size at which the log rotates.
const FILE_BYTES: u64 = 16 << 20;

/// File size at which the log of a memory node rotates.
const MEMORY_FILE_BYTES: u64 = 256 << 10;

/// Number of files that are retained: 256 MiB in total on disk.
const FILES: usize = 16;

const SUFFIX: &str = ".jsonl";

/// Appends to the newest file of the audit log.
pub struct AuditFiles {
    path: DataPath,
    node: u64,
    file: DataFile,
    bytes: u64,
    last: AuditMark,
}

/// A snapshot of the log's files, each with the number of bytes to read.
#[derive(Clone, Debug)]
pub struct Reader(Vec<(DataPath, u64)>);

impl AuditFiles {
    pub(super) fn open(path: impl Into<DataPath>, node: u64) -> io::Result<Self> {
        let path: DataPath = path.into();
        path.create_directory()?;
        let mut files: Vec<DataPath> = files(&path)?.into_values().collect();
        let newest = files.last().cloned().unwrap_or_else(|| name(&path, 1));
        let (bytes, mut last) = end(&newest)?;
        // A crash may have left the newest file empty.
        while last.number == 0 && files.pop().is_some() {
            last = files.last().map(end).transpose()?.map(|(_, last)| last).unwrap_or_default();
        }
        let file = newest.open()?;
        file.truncate(bytes)?;
        Ok(Self { path, node, file, bytes, last })
    }

    pub(super) fn append(&mut self, events: Vec<Event>, lost: u64) -> io::Result<()> {
        let file_bytes = if self.path.is_in_memory() { MEMORY_FILE_BYTES } else { FILE_BYTES };
        if self.bytes >= file_bytes {
            self.file = name(&self.path, self.last.number.saturating_add(1)).open()?;
            self.bytes = 0;
            let files = files(&self.path)?;
            let surplus = files.len().saturating_sub(FILES);
            files.into_values().take(surplus).for_each(|file| drop(file.remove()));
        }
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
            last = AuditMark { number, hash, time_ms };
        }
        if let Err(error) = self.file.append(text.as_bytes()) {
            // Remove a partial write, so that the next lines continue the chain.
            self.file.truncate(self.bytes)?;
            return Err(error);
        }
        self.bytes += text.len() as u64;
        self.last = last;
        Ok(())
    }

    pub(super) fn mark(&self) -> AuditMark {
        self.last.clone()
    }

    pub(super) fn reader(&self) -> Reader {
        let mut files: Vec<_> =
            files(&self.path).unwrap_or_default().into_values().map(|path| (path, u64::MAX)).collect();
        files.last_mut().iter_mut().for_each(|(_, bytes)| *bytes = self.bytes);
        Reader(files)
    }
}

impl Reader {
    /// Iterates over all lines, oldest first. Skips files that were deleted in the meantime.
    pub fn lines(&self) -> impl Iterator<Item = String> + '_ {
        let files = self.0.iter().filter_map(|(path, bytes)| Some(path.reader().ok()??.take(*bytes)));
        let lines = files.flat_map(|file| lines(file).map_while(Result::ok));
        lines.map(|line| String::from_utf8_lossy(&line).trim_end_matches('\n').to_owned())
    }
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
            last = AuditMark { number: line.number, hash, time_ms: line.event.time_ms };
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

fn name(directory: &DataPath, first: u64) -> DataPath {
    directory.join(format!("{first:020}{SUFFIX}"))
}

/// Lists the log's files by the number of their first line.
fn files(directory: &DataPath) -> io::Result<BTreeMap<u64, DataPath>> {
    let numbered = |name: String| Some((name.strip_suffix(SUFFIX)?.parse::<u64>().ok()?, directory.join(&name)));
    Ok(directory.list()?.into_iter().filter_map(numbered).collect())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::chain::ChainVerifier;
    use super::*;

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
        let who = directory.reader().lines().filter_map(|line| Some(check.line(&line)?.event.who)).collect();
        (who, check.wrong)
    }

    #[test]
    fn the_log_continues_after_a_crash_in_the_middle_of_a_line() {
        let dir = tempfile::tempdir().unwrap();
        let mut directory = AuditFiles::open(dir.path(), 1).unwrap();
        directory.append(vec![event("a"), event("b")], 0).unwrap();
        drop(directory);
        let path = name(&dir.path().into(), 1);
        let whole = fs::read(path.name()).unwrap();
        fs::write(path.name(), &whole[..whole.len() - 9]).unwrap();
        let mut directory = AuditFiles::open(dir.path(), 1).unwrap();
        assert_eq!(directory.mark().number, 1);
        directory.append(vec![event("c")], 3).unwrap();
        assert_eq!(read(&directory), (vec!["a".to_owned(), "c".to_owned()], None));
    }

    #[test]
    fn zeros_that_a_power_loss_left_at_the_end_are_removed() {
        for (lost_bytes, expected) in [(0, &["a", "b", "c"][..]), (9, &["a", "c"][..])] {
            let dir = tempfile::tempdir().unwrap();
            AuditFiles::open(dir.path(), 1).unwrap().append(vec![event("a"), event("b")], 0).unwrap();
            let path = name(&dir.path().into(), 1);
            let whole = fs::read(path.name()).unwrap();
            fs::write(path.name(), [&whole[..whole.len() - lost_bytes], &[0; 5_000][..]].concat()).unwrap();
            let mut directory = AuditFiles::open(dir.path(), 1).unwrap();
            directory.append(vec![event("c")], 0).unwrap();
            let (who, wrong) = read(&directory);
            assert_eq!(who, expected);
            assert_eq!(wrong, None);
        }
    }

    #[tokio::test]
    async fn events_that_cannot_be_written_are_counted_in_the_next_line() {
        let dir = tempfile::tempdir().unwrap();
        let audit = super::super::Audit::open(dir.path().into(), 1).unwrap();
        let directory = &audit.0.as_ref().unwrap().directory;
        audit.record_durably(event("before")).await;
        // The next event needs a new file, and a directory has that file's name.
        directory.lock().bytes = FILE_BYTES;
        let next = name(&dir.path().into(), 2);
        fs::create_dir(next.name()).unwrap();
        audit.record_durably(event("lost")).await;
        audit.record_durably(event("lost too")).await;
        fs::remove_dir(next.name()).unwrap();
        audit.record_durably(event("after")).await;

        assert_eq!(read(&directory.lock()), (vec!["before".to_owned(), "after".to_owned()], None));
        let mut check = ChainVerifier::default();
        let lost: Vec<_> = audit.reader().unwrap().lines().map(|line| check.line(&line).unwrap().lost).collect();
        assert_eq!(lost, [0, 2]);
    }

    #[test]
    fn the_oldest_files_are_deleted_and_the_remaining_chain_verifies() {
        let dir = tempfile::tempdir().unwrap();
        let mut directory = AuditFiles::open(dir.path(), 1).unwrap();
        for number in 0..FILES + 3 {
            directory.append(vec![event(&number.to_string())], 0).unwrap();
            directory.bytes = FILE_BYTES;
        }
        let (who, wrong) = read(&directory);
        assert_eq!((who.len(), who[0].as_str(), wrong), (FILES, "3", None));
        let again = AuditFiles::open(dir.path(), 1).unwrap();
        assert_eq!(again.mark(), directory.mark());
        // A file that was begun, and nothing written to it.
        fs::write(name(&dir.path().into(), directory.mark().number + 1).name(), "{\"num").unwrap();
        let mut again = AuditFiles::open(dir.path(), 1).unwrap();
        assert_eq!(again.mark(), directory.mark());
        again.append(vec![event("next")], 0).unwrap();
        let (who, wrong) = read(&again);
        assert_eq!((who.last().map(String::as_str), wrong), (Some("next"), None));
    }
}
