//! Where schedules may write to: into a folder only if whoever runs the nodes has said so, since a caller chooses the target.

use std::path::{Component, Path};

use kv_backup::target::Target;

const ADVICE: &str = "or name a bucket: s3://BUCKET/PREFIX";

/// Whether the folder is there: a share that is not mounted must not become a folder of the node's own disk.
///
/// # Errors
/// With what to do.
pub fn check_mounted(target: &str, folder: &Path) -> Result<(), String> {
    if target.starts_with("s3://") || folder.is_dir() {
        return Ok(());
    }
    Err(format!("{} (backup_folder) is not there on this node: mount it, or make it", folder.display()))
}

/// Checks a target and, for a bucket, this node's `AWS_` variables. `folder` is the one that nodes may write backups to, and is empty without one.
///
/// # Errors
/// With what to do.
pub fn check(target: &str, folder: &Path) -> Result<(), String> {
    Target::check(target).map_err(|error| error.to_string())?;
    if target.starts_with("s3://") {
        return Ok(());
    }
    if folder.as_os_str().is_empty() {
        return Err(format!(
            "backup_folder is not set on the nodes: have it name a folder that all of them share, restart them one by one and repeat this, {ADVICE}"
        ));
    }
    let path = Path::new(target.strip_prefix("file://").unwrap_or(target));
    let is_plain = path.components().all(|part| matches!(part, Component::RootDir | Component::Normal(_)));
    if !is_plain || !path.starts_with(folder) {
        return Err(format!(
            "nodes write backups only below {} (backup_folder): name a folder there, {ADVICE}",
            folder.display()
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_that_is_not_mounted_is_not_made() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("missing");
        assert!(check_mounted("/x/y", dir.path()).is_ok() && check_mounted("s3://b", &missing).is_ok());
        assert!(check_mounted("/x/y", &missing).unwrap_err().contains("not there"));
    }

    #[test]
    fn a_malformed_target_is_refused() {
        for target in ["s3://<bucket>/p", "s3://my backups", "s3://", "s3://b/../p", "/mnt/b/a\0b"] {
            assert!(check(target, Path::new("/mnt/b")).is_err(), "{target}");
        }
    }

    #[test]
    fn only_buckets_and_what_is_below_the_folder_are_written_to() {
        let is_allowed = |target, folder| check(target, Path::new(folder)).is_ok();
        assert!(is_allowed("s3://b/x", "") && is_allowed("/mnt/b", "/mnt/b") && is_allowed("/mnt/b/daily", "/mnt/b"));
        assert!(is_allowed("file:///mnt/b/daily", "/mnt/b"));
        for target in ["/mnt/b", "b", ""] {
            assert!(!is_allowed(target, ""), "{target}");
        }
        for target in ["/mnt/bb", "/etc", "/mnt/b/../x", "b", "", "S3://b", "./mnt/b"] {
            assert!(!is_allowed(target, "/mnt/b"), "{target}");
        }
    }
}
