#include "kv-env/src/directory_sync.h"

#include <mutex>
#include <set>
#include <string>
#include <utility>

#include "kv-env/src/bridge.rs.h"

namespace kv {
namespace {

using rocksdb::DirFsyncOptions;
using rocksdb::FileOptions;
using rocksdb::IODebugContext;
using rocksdb::IOOptions;
using rocksdb::IOStatus;

// The directories whose sync is outstanding.
class PendingSyncs {
 public:
  explicit PendingSyncs(std::shared_ptr<rocksdb::FileSystem> base) : base_(std::move(base)) {}

  void add(const std::string& path) {
    const std::lock_guard lock(mutex_);
    paths_.insert(path);
  }

  // Syncs without the lock, because `add` runs under the database mutex. After a failure, all remain outstanding.
  IOStatus sync() {
    std::set<std::string> paths;
    {
      const std::lock_guard lock(mutex_);
      paths.swap(paths_);
    }
    for (const auto& path : paths) {
      std::unique_ptr<rocksdb::FSDirectory> directory;
      IOStatus status = base_->NewDirectory(path, {}, &directory, nullptr);
      if (status.ok()) {
        status = directory->FsyncWithDirOptions({}, nullptr, DirFsyncOptions(DirFsyncOptions::kNewFileSynced));
      }
      if (!status.ok()) {
        const std::lock_guard lock(mutex_);
        paths_.merge(paths);
        return status;
      }
    }
    return IOStatus::OK();
  }

 private:
  std::shared_ptr<rocksdb::FileSystem> base_;
  std::mutex mutex_;
  std::set<std::string> paths_;
};

class DeferringDirectory final : public rocksdb::FSDirectoryWrapper {
 public:
  DeferringDirectory(std::unique_ptr<rocksdb::FSDirectory> directory, std::string path,
                     std::shared_ptr<PendingSyncs> pending)
      : FSDirectoryWrapper(std::move(directory)), path_(std::move(path)), pending_(std::move(pending)) {}

  IOStatus FsyncWithDirOptions(const IOOptions& options, IODebugContext* debug, const DirFsyncOptions& sync) override {
    if (sync.reason != DirFsyncOptions::kNewFileSynced) {
      return FSDirectoryWrapper::FsyncWithDirOptions(options, debug, sync);
    }
    pending_->add(path_);
    return IOStatus::OK();
  }

 private:
  std::string path_;
  std::shared_ptr<PendingSyncs> pending_;
};

// RocksDB writes a manifest only with Append, never with direct I/O.
class Manifest final : public rocksdb::FSWritableFileOwnerWrapper {
 public:
  Manifest(std::unique_ptr<rocksdb::FSWritableFile> file, std::shared_ptr<PendingSyncs> pending)
      : FSWritableFileOwnerWrapper(std::move(file)), pending_(std::move(pending)) {}

  IOStatus Append(const rocksdb::Slice& data, const IOOptions& options, IODebugContext* debug) override {
    const IOStatus status = pending_->sync();
    return status.ok() ? target()->Append(data, options, debug) : status;
  }

  IOStatus Append(const rocksdb::Slice& data, const IOOptions& options, const rocksdb::DataVerificationInfo& checksum,
                  IODebugContext* debug) override {
    const IOStatus status = pending_->sync();
    return status.ok() ? target()->Append(data, options, checksum, debug) : status;
  }

 private:
  std::shared_ptr<PendingSyncs> pending_;
};

class DeferringFileSystem final : public rocksdb::FileSystemWrapper {
 public:
  explicit DeferringFileSystem(const std::shared_ptr<rocksdb::FileSystem>& base)
      : FileSystemWrapper(base), pending_(std::make_shared<PendingSyncs>(base)) {}

  const char* Name() const override { return "DeferringFileSystem"; }

  IOStatus NewDirectory(const std::string& path, const IOOptions& options,
                        std::unique_ptr<rocksdb::FSDirectory>* directory, IODebugContext* debug) override {
    IOStatus status = target()->NewDirectory(path, options, directory, debug);
    if (status.ok()) *directory = std::make_unique<DeferringDirectory>(std::move(*directory), path, pending_);
    return status;
  }

  IOStatus NewWritableFile(const std::string& path, const FileOptions& options,
                           std::unique_ptr<rocksdb::FSWritableFile>* file, IODebugContext* debug) override {
    IOStatus status = target()->NewWritableFile(path, options, file, debug);
    if (status.ok()) wrap_manifest(path, file);
    return status;
  }

  IOStatus ReopenWritableFile(const std::string& path, const FileOptions& options,
                              std::unique_ptr<rocksdb::FSWritableFile>* file, IODebugContext* debug) override {
    IOStatus status = target()->ReopenWritableFile(path, options, file, debug);
    if (status.ok()) wrap_manifest(path, file);
    return status;
  }

 private:
  void wrap_manifest(const std::string& path, std::unique_ptr<rocksdb::FSWritableFile>* file) const {
    if (names_manifest(bytes(path))) *file = std::make_unique<Manifest>(std::move(*file), pending_);
  }

  std::shared_ptr<PendingSyncs> pending_;
};

}  // namespace

std::shared_ptr<rocksdb::FileSystem> with_deferred_directory_syncs(const std::shared_ptr<rocksdb::FileSystem>& base) {
  return std::make_shared<DeferringFileSystem>(base);
}

}  // namespace kv
