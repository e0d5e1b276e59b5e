//! Validates the target of a backup schedule. API clients choose the target, so a directory is allowed only below the
//! `backup_folder` that the operator configured.

use std::path::{Component, Path};

use kv_backup::target::Target;

const ADVICE: &str = "or name a bucket: s3://BUCKET/PREFIX";

/// Checks that the backup directory exists. Creating it could put backups on the local disk when a network share is not
/// mounted.
///
/// # Errors
/// Returns a message that includes the remedy.
pub fn check_mounted(target: &str, directory: &Path) -> Result<(), String> {
    if target.starts_with("s3://") || directory.is_dir() {
        return Ok(());
    }
    Err(format!("{} (backup_folder) does not exist on this node: mount or create it", directory.display()))
}

/// Checks a target and, for a bucket, this node's `AWS_` variables. `directory` is the `backup_folder` setting, which
/// is empty if unset.
///
/// # Errors
/// Returns a message that includes the remedy.
pub fn check(target: &str, directory: &Path) -> Result<(), String> {
    Target::check(target).map_err(|error| error.to_string())?;
    if target.starts_with("s3://") {
        return Ok(());
    }
    if directory.as_os_str().is_empty() {
        return Err(format!(
            "backup_folder is not set on the nodes: set it to a directory that all nodes share, restart them \
             one by one and retry, {ADVICE}"
        ));
    }
    let path = Path::new(target.strip_prefix("file://").unwrap_or(target));
    let is_plain = path.components().all(|part| matches!(part, Component::RootDir | Component::Normal(_)));
    if !is_plain || !path.starts_with(directory) {
        return Err(format!(
            "nodes write backups only below {} (backup_folder): choose a directory there, {ADVICE}",
            directory.display()
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unmounted_target_directory_is_not_created() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("missing");
        assert!(check_mounted("/x/y", dir.path()).is_ok() && check_mounted("s3://b", &missing).is_ok());
        assert!(check_mounted("/x/y", &missing).unwrap_err().contains("does not exist"));
    }

    #[test]
    fn a_malformed_target_is_refused() {
        for target in ["s3://<bucket>/p", "s3://my backups", "s3://", "s3://b/../p", "/mnt/b/a\0b"] {
            assert!(check(target, Path::new("/mnt/b")).is_err(), "{target}");
        }
    }

    #[test]
    fn only_buckets_and_paths_under_the_backup_directory_are_allowed() {
        let is_allowed = |target, directory| check(target, Path::new(directory)).is_ok();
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
