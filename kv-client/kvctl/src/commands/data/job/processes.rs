//! Finds the processes of a job (a command that runs under a lock, and its descendants) in /proc, and signals them.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use rustix::process::{Pid, Signal, kill_process};

/// The fields of /proc/PID/stat that place a process in a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Process {
    pid: i32,
    parent: i32,
    session: i32,
}

impl Process {
    /// Parses `PID (NAME) STATE PARENT GROUP SESSION ...`, where the name may hold any bytes.
    fn parse(stat: &[u8]) -> Option<Self> {
        let stat = String::from_utf8_lossy(stat);
        let (pid, _) = stat.split_once(' ')?;
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');
        let parent = fields.nth(1)?.parse().ok()?;
        let session = fields.nth(1)?.parse().ok()?;
        Some(Self { pid: pid.parse().ok()?, parent, session })
    }
}

/// Returns the session of this process. Fails if /proc belongs to another PID namespace, whose numbers would name the
/// wrong processes.
pub(super) fn own_session() -> io::Result<i32> {
    let own = read(Path::new("/proc/self")).filter(|own| own.pid.cast_unsigned() == std::process::id());
    own.map(|own| own.session).ok_or_else(|| io::Error::other("/proc does not show this PID namespace: mount it"))
}

/// Returns all descendants of `root`, parents first, so that a script is signalled before it can react to the death of
/// its child.
///
/// With a session, children of `root` that have left it are omitted, and so are their descendants.
pub(super) fn descendants(root: Pid, session: Option<i32>) -> Vec<Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let numbered = entries.filter(|entry| entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit));
    let all: Vec<Process> = numbered.filter_map(|entry| read(&entry.path())).collect();
    select(&all, root.as_raw_nonzero().get(), session).into_iter().filter_map(Pid::from_raw).collect()
}

/// Sends a signal to each process, skipping those that have exited or belong to another user.
pub(super) fn signal(processes: &[Pid], signal: Signal) {
    for process in processes {
        let _ = kill_process(*process, signal);
    }
}

fn read(directory: &Path) -> Option<Process> {
    Process::parse(&fs::read(directory.join("stat")).ok()?)
}

fn select(all: &[Process], root: i32, session: Option<i32>) -> Vec<i32> {
    let is_daemon = |process: &Process| process.parent == root && session.is_some_and(|own| process.session != own);
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for process in all.iter().filter(|process| !is_daemon(process)) {
        children.entry(process.parent).or_default().push(process.pid);
    }
    let mut found = children.remove(&root).unwrap_or_default();
    let mut next = 0;
    while let Some(parent) = found.get(next).copied() {
        found.extend(children.remove(&parent).unwrap_or_default());
        next += 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_name_cannot_forge_its_parent() {
        let stat = b"42 (a) S 1 1 1 \xff) R 7 8 9 0 -1 4194560";
        assert_eq!(Process::parse(stat), Some(Process { pid: 42, parent: 7, session: 9 }));
        assert_eq!(Process::parse(b""), None);
    }

    #[test]
    fn descendants_come_parents_first_and_daemons_can_be_left_out() {
        let all = [(3, 20, 5), (10, 1, 10), (20, 10, 5), (30, 10, 30), (31, 30, 30), (40, 1, 5)];
        let all = all.map(|(pid, parent, session)| Process { pid, parent, session });
        assert_eq!(select(&all, 10, None), [20, 30, 3, 31]);
        assert_eq!(select(&all, 10, Some(5)), [20, 3]);
    }
}
