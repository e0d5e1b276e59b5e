//! Finds the directories of this process's cgroups, in cgroup v1 and v2.
//!
//! Invariants: a missing or malformed file is never an error.
//!
//! Not here: the limits in these directories (`memory_limit`, `cpu_quota`).

use std::path::{Component, Path, PathBuf};

/// The process's place in one mounted hierarchy.
pub(super) struct Cgroup {
    pub(super) is_v2: bool,
    /// The directory of the process's cgroup, followed by those of its visible ancestors.
    pub(super) directories: Vec<PathBuf>,
}

/// Returns the process's cgroups that can have this controller, from the file system at `root`.
pub(super) fn of_process(root: &Path, controller: &str) -> Vec<Cgroup> {
    let memberships = text_of(&root.join("proc/self/cgroup"));
    let mounts = text_of(&root.join("proc/self/mountinfo"));
    let cgroup = |line: &str| {
        let mount = CgroupMount::parse(line, controller)?;
        let own = mount.own_cgroup(&memberships, controller)?;
        let directories = own.ancestors().map(|cgroup| root.join(&mount.directory).join(cgroup)).collect();
        Some(Cgroup { is_v2: mount.is_v2, directories })
    };
    mounts.lines().filter_map(cgroup).collect()
}

/// A mounted cgroup hierarchy.
struct CgroupMount {
    is_v2: bool,
    /// The cgroup at the mount point. A container often sees only its own subtree.
    cgroup: PathBuf,
    /// The mount point, relative to the root directory.
    directory: PathBuf,
}

impl CgroupMount {
    /// Parses a line of `mountinfo`: `ID PARENT DEVICE ROOT MOUNT-POINT ... - TYPE SOURCE OPTIONS`.
    fn parse(line: &str, controller: &str) -> Option<Self> {
        let (mount, file_system) = line.split_once(" - ")?;
        let mut file_system = file_system.split(' ');
        let is_v2 = match (file_system.next()?, file_system.nth(1)?) {
            ("cgroup2", _) => true,
            ("cgroup", options) if lists(options, controller) => false,
            _ => return None,
        };
        let mut paths = mount.split(' ').skip(3);
        let cgroup = unescape(paths.next()?);
        let directory = unescape(paths.next()?.trim_start_matches('/'));
        Some(Self { is_v2, cgroup, directory })
    }

    /// Returns the process's cgroup relative to the mount point, or `None` if it is outside the mounted subtree.
    /// `memberships` has lines of the form `ID:CONTROLLERS:PATH`.
    fn own_cgroup<'a>(&self, memberships: &'a str, controller: &str) -> Option<&'a Path> {
        let mut hierarchies = memberships.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let (_, path) =
            hierarchies.find(|(names, _)| if self.is_v2 { names.is_empty() } else { lists(names, controller) })?;
        let path = Path::new(path).strip_prefix(&self.cgroup).ok()?;
        path.components().all(|part| matches!(part, Component::Normal(_))).then_some(path)
    }
}

fn lists(controllers: &str, wanted: &str) -> bool {
    controllers.split(',').any(|controller| controller == wanted)
}

/// Decodes the octal escapes of a path in `mountinfo`.
fn unescape(path: &str) -> PathBuf {
    path.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\012", "\n").replace(r"\134", r"\").into()
}

/// Reads a file lossily, because the path of an unrelated mount need not be UTF-8.
pub(super) fn text_of(file: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(file).unwrap_or_default()).into_owned()
}
